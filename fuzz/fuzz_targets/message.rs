//! Authenticated messages, processed by a running agent.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac::fuzz::message(data));
