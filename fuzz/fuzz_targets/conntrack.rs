//! Netlink replies from conntrack.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac_rules::netlink::fuzz_conntrack(data));
