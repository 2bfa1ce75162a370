//! Golden tests with realistic input files. `tests/files/NAME.yaml` holds the expected config and
//! `NAME.notes` the expected notes. Run with `UPDATE=1` to regenerate them, and review the changes
//! before committing.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use onemac_import::{ipvsadm, keepalived};

#[test]
fn imports_match_golden_files() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files");
    let mut sources: Vec<PathBuf> = fs::read_dir(files)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    sources.retain(|path| {
        path.extension()
            .is_some_and(|e| e == "ipvsadm" || e == "keepalived")
    });
    assert!(sources.len() >= 5);
    for source in sources {
        let text = fs::read_to_string(&source).unwrap();
        let name = source.file_name().unwrap().to_string_lossy().into_owned();
        let imported = if name.ends_with(".ipvsadm") {
            ipvsadm(&text)
        } else {
            keepalived(&text)
        };
        let imported = imported.unwrap_or_else(|faults| panic!("{}", faults.at(&name)));
        let filled = imported.yaml.replace(
            &format!("{}director", onemac_config::GOSSIP_PLACEHOLDER),
            "203.0.113.",
        );
        let config = onemac_config::parse(&name, &filled);
        assert!(
            config.is_ok(),
            "{name}: {}\n{}",
            config.unwrap_err(),
            imported.yaml
        );
        let mut notes = String::new();
        for (label, list) in imported.notes() {
            writeln!(notes, "{label}:").unwrap();
            for note in list {
                writeln!(notes, "{}", note.at(&name)).unwrap();
            }
        }
        same(
            &source.with_file_name(format!("{name}.yaml")),
            &imported.yaml,
        );
        same(&source.with_file_name(format!("{name}.notes")), &notes);
    }
}

fn same(golden: &Path, found: &str) {
    if std::env::var_os("UPDATE").is_some() {
        return fs::write(golden, found).unwrap();
    }
    let wanted = fs::read_to_string(golden).unwrap_or_default();
    assert!(
        wanted == found,
        "{} is another one (UPDATE=1 writes it anew):\n{found}",
        golden.display()
    );
}
