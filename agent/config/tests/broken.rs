//! Golden tests for invalid configs. Each `broken/NNN-name.yaml` must produce exactly the errors in
//! `broken/NNN-name.txt`.
//!
//! Run `ONEMAC_BLESS=1 cargo test --workspace --test integration broken` to update the
//! expected output. Review every change carefully, because an operator may have to read that
//! message at three in the morning.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::fs;
use std::path::{Path, PathBuf};

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/broken")
}

/// Returns the sorted stems of the files with this extension.
fn stems(extension: &str) -> Vec<String> {
    let mut stems: Vec<String> = fs::read_dir(folder())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
        .collect();
    stems.sort();
    stems
}

fn messages(stem: &str) -> String {
    let name = format!("{stem}.yaml");
    let text = fs::read_to_string(folder().join(&name)).unwrap();
    match onemac_config::parse(&name, &text) {
        Ok(config) => panic!("{name} was accepted:\n{}", config.to_yaml()),
        Err(problems) => format!("{problems}\n"),
    }
}

#[test]
fn invalid_configs_produce_expected_errors() {
    let bless = std::env::var_os("ONEMAC_BLESS").is_some();
    let mut wrong = Vec::new();
    for stem in stems("yaml") {
        let got = messages(&stem);
        let golden = folder().join(format!("{stem}.txt"));
        if bless {
            fs::write(&golden, &got).unwrap();
        }
        let expected = fs::read_to_string(&golden).unwrap_or_default();
        if got != expected {
            wrong.push(format!("--- {stem}: expected\n{expected}--- got\n{got}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn golden_files_are_complete() {
    let broken = stems("yaml");
    assert_eq!(
        broken,
        stems("txt"),
        "a .yaml without .txt, or the other way round"
    );
    assert!(broken.len() >= 70, "{} broken definitions", broken.len());
}

#[test]
fn problem_positions_are_sorted_and_within_the_file() {
    for stem in stems("yaml") {
        let text = fs::read_to_string(folder().join(format!("{stem}.yaml"))).unwrap();
        let problems = onemac_config::parse(&stem, &text).unwrap_err();
        let places: Vec<(usize, usize)> = problems.iter().map(|p| (p.line, p.column)).collect();
        assert!(places.is_sorted(), "{stem}: {places:?}");
        for (line, column) in places {
            let width = text
                .lines()
                .nth(line - 1)
                .map_or(0, |line| line.chars().count());
            assert!(
                column <= width + 1,
                "{stem}: {line}:{column} is outside of the file"
            );
        }
    }
}
