//! Gossip datagrams and delivery probes.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| onemac::fuzz::datagram(data));
