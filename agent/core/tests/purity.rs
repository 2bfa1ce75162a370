//! Checks that the core does not use clocks, sockets, files, threads, randomness, netlink or tokio.
//!
//! `no_std` keeps std out of the crate itself, and the allow-list below keeps it from being pulled
//! in through a dependency.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use std::collections::BTreeSet;
use std::process::Command;

/// All crates that the core may depend on, directly or transitively, including build dependencies.
const ALLOWED: &[&str] = &[
    "arrayref",
    "arrayvec",
    "blake3",
    "cc",
    "cfg-if",
    "constant_time_eq",
    "cpufeatures",
    "find-msvc-tools",
    "onemac-core",
    "proc-macro2",
    "quote",
    "rustversion",
    "serde",
    "serde_core",
    "serde_derive",
    "shlex",
    "syn",
    "unicode-ident",
    "libc",
];

#[test]
fn core_has_no_io_dependencies() {
    let out = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--offline",
            "-p",
            "onemac-core",
            "-e",
            "normal,build",
            "--prefix",
            "none",
            "-f",
            "{p}",
        ])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    let text = String::from_utf8(out.stdout).unwrap();
    let found: BTreeSet<&str> = text
        .lines()
        .filter_map(|l| l.split_whitespace().next())
        .collect();
    assert!(
        found.contains("blake3"),
        "cargo tree said nothing useful: {text}"
    );
    let strangers: Vec<_> = found
        .iter()
        .filter(|name| !ALLOWED.contains(name))
        .collect();
    assert!(
        strangers.is_empty(),
        "new in the core's dependencies: {strangers:?}"
    );
}

#[test]
fn core_is_no_std_without_std_features() {
    let lib = include_str!("../src/lib.rs");
    assert!(lib.contains("\n#![no_std]\n") && lib.contains("\n#![forbid(unsafe_code)]\n"));
    for (file, text) in sources(env!("CARGO_MANIFEST_DIR").as_ref()) {
        let tests = file.ends_with("tests.rs");
        assert!(
            tests || !text.contains("extern crate std"),
            "{file} brings std back"
        );
    }
    let manifest = include_str!("../Cargo.toml");
    let dependencies = manifest.split("[dev-dependencies]").next().unwrap();
    assert!(
        !dependencies.contains("\"std\""),
        "a dependency of the core is asked for its std feature"
    );
}

/// These crates use std for collections and addresses, so their sources and direct dependencies are
/// checked instead.
#[test]
fn decisions_and_director_use_no_io() {
    let libraries = [
        "blake3",
        "postcard",
        "serde",
        "onemac-config",
        "onemac-core",
        "onemac-decisions",
    ];
    let impure = [
        "std::{",
        "std::env",
        "std::fs",
        "std::io",
        "std::os",
        "std::process",
        "std::thread",
        "Instant",
        "SystemTime",
        "TcpListener",
        "TcpStream",
        "UdpSocket",
        "ToSocketAddrs",
        "RandomState",
        "println!",
    ];
    for name in ["decisions", "director"] {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("..")
            .join(name);
        let manifest = std::fs::read_to_string(root.join("Cargo.toml")).unwrap();
        let section = manifest.split_once("\n[dependencies]\n").unwrap().1.lines();
        for line in section
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.starts_with('#'))
        {
            let library = line.split(['.', ' ']).next().unwrap();
            assert!(
                library.is_empty() || libraries.contains(&library),
                "{name} depends on {library}"
            );
        }
        for (file, text) in sources(&root)
            .iter()
            .filter(|(file, _)| !file.ends_with("tests.rs") && !file.ends_with("tests/mod.rs"))
        {
            let found = impure.iter().find(|word| text.contains(*word));
            assert_eq!(found, None, "{file} may use I/O, a clock or randomness");
        }
    }
}

fn sources(root: &std::path::Path) -> Vec<(String, String)> {
    fn walk(dir: &std::path::Path, found: &mut Vec<(String, String)>) {
        for entry in std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()) {
            if entry.is_dir() {
                walk(&entry, found);
            } else {
                found.push((
                    entry.display().to_string(),
                    std::fs::read_to_string(&entry).unwrap(),
                ));
            }
        }
    }
    let mut found = Vec::new();
    walk(&root.join("src"), &mut found);
    assert!(found.len() > 8);
    found
}
