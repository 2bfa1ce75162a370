//! The importer for keepalived.conf.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| drop(onemac_import::keepalived(text)));
