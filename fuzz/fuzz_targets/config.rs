//! Configuration files.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| match onemac_config::parse("fuzz.yaml", text) {
    Ok(config) => drop(config.to_yaml()),
    Err(problems) => drop(problems.to_string()),
});
