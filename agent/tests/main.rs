//! Tests of the command line, the manual and the packages. They are modules of one executable,
//! which is linked once.

mod cli;
mod package_scripts;
mod pages;
mod release;
mod scripts_drop_in;
mod unit;

/// Cargo would silently leave out a file without a `mod` line.
#[test]
fn every_test_file_is_a_module() -> std::io::Result<()> {
    for folder in [
        "tests",
        "config/tests",
        "core/tests",
        "../test-env/tests/lab",
    ] {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
        let main = std::fs::read_to_string(folder.join("main.rs"))?;
        for entry in std::fs::read_dir(&folder)? {
            if let Some(name) = entry?.file_name().to_string_lossy().strip_suffix(".rs") {
                let line = format!("mod {name};");
                assert!(
                    name == "main" || main.contains(&line),
                    "{}/main.rs lacks `{line}`",
                    folder.display()
                );
            }
        }
    }
    Ok(())
}
