//! Programs and scripts for people explain themselves with `--help`, and report errors in a line or by their usage: no backtrace.
//! Scripts do so before they need root, packages or a compiler, and name the options of the program that they build.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Scripts, and the programs that they build and run.
const WITH_A_PROGRAM: [(&str, &str); 16] = [
    ("demo", "onemac-demo"),
    ("bench/connections", "onemac-connections"),
    ("bench/crowd", "onemac-crowd"),
    ("bench/failover", "onemac-failover"),
    ("bench/flood", "onemac-flood"),
    ("bench/forward", "onemac-forward"),
    ("bench/handover", "onemac-handover"),
    ("bench/healing", "onemac-healing"),
    ("bench/health", "onemac-health"),
    ("bench/hostile", "onemac-hostile"),
    ("bench/listing", "onemac-listing"),
    ("bench/queries", "onemac-queries"),
    ("bench/reject", "onemac-bench"),
    ("bench/size", "onemac-size"),
    ("bench/soak", "onemac-soak"),
    ("bench/takeover", "onemac-takeover"),
];
const ALONE: [&str; 7] = ["applications", "booted", "fresh", "package", "test", "upgrade", "vm"];
/// Scripts that only call `cargo run`.
const BY_CARGO: [(&str, &str); 2] = [("sim", "onemac-sim"), ("explore-all", "onemac-explore")];

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn program(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_onemac-demo")).with_file_name(name);
    assert!(path.is_file(), "no {}: build it (cargo build --workspace)", path.display());
    path
}

fn ask(program: &Path, argument: &str) -> (Output, String) {
    // From another directory than the project's: scripts must find it by themselves.
    let asked = Command::new(program).arg(argument).env("RUST_BACKTRACE", "1").current_dir("/").output();
    let output = asked.unwrap_or_else(|error| panic!("{}: {error}", program.display()));
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    let calm = !["panicked", "backtrace", "Backtrace"].iter().any(|word| text.contains(word));
    assert!(calm, "{} {argument}: {text}", program.display());
    (output, text)
}

/// Calls a program with `--help` and with a wrong option; returns the help.
fn answers(program: &Path) -> String {
    let (output, help) = ask(program, "--help");
    assert!(output.status.success() && output.stdout.len() > 40, "{} --help: {help}", program.display());
    let (output, text) = ask(program, "--nonsense");
    assert_eq!(output.status.code(), Some(2), "{} --nonsense: {text}", program.display());
    assert!(text.contains("--nonsense") || text.contains("Usage: "), "{}: {text}", program.display());
    help
}

/// Returns the long options in a text.
fn options(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'));
    words.filter(|word| word.starts_with("--") && !["--", "--help"].contains(word)).collect()
}

#[test]
#[ignore = "needs root"]
fn every_program_answers_for_its_options() {
    for (of, name) in WITH_A_PROGRAM {
        let said = answers(&program(name));
        let head = answers(&script(of));
        assert_eq!(options(&head), options(&said), "{of} beside {name}");
    }
    BY_CARGO.iter().for_each(|(_, name)| drop(answers(&program(name))));
    ALONE.iter().for_each(|name| drop(answers(&script(name))));
}

#[test]
#[ignore = "needs root"]
fn every_program_is_asked() {
    let known: BTreeSet<&str> =
        WITH_A_PROGRAM.iter().chain(&BY_CARGO).map(|(script, _)| *script).chain(ALONE).collect();
    for dir in ["", "bench/"] {
        for entry in std::fs::read_dir(script(dir)).unwrap() {
            let path = entry.unwrap().path();
            let name = format!("{dir}{}", path.file_name().unwrap().to_string_lossy());
            let typed = path.is_file() && !name.contains('.');
            assert!(!typed || known.contains(&name.as_str()), "{name} is not asked");
        }
    }
}
