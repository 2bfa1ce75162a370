//! Netlink replies from IPVS.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac_ipvs::fuzz::reply(data));
