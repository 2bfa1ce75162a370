//! The importer for ipvsadm rules.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| drop(onemac_import::ipvsadm(text)));
