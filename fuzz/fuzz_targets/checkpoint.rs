//! Checkpoints, from which an agent is then restarted.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac::fuzz::checkpoint(data));
