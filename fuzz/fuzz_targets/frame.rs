//! Heartbeat frames on the service link.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac::fuzz::frame(data));
