//! Replies to DNS health checks.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac_checks::fuzz_dns(data));
