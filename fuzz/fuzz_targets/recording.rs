//! Files written by `onemac run --record`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac::fuzz::recording(data));
