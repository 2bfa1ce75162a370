//! Compiles the XDP program with clang. If clang is missing, the crate is built without the program
//! and prints a warning.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = "src/reject.bpf.c";
/// Directory into which a package would install clang.
const BIN_DIR: &str = "/usr/bin";

fn main() {
    println!("cargo::rustc-check-cfg=cfg(has_program)");
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rerun-if-env-changed=CLANG");

    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default()).join("reject.o");
    match clang() {
        Some(clang) if compiles(&clang, &out) => println!("cargo::rustc-cfg=has_program"),
        Some(_) => {}
        None => {
            println!(
                "cargo::warning=clang was not found, so `xdp` in the config file will have no \
                 effect (apt-get install clang)"
            );
            // Rerun if clang is installed later. Watch the directory, because watching a missing
            // path would trigger a full rebuild every time.
            if Path::new(BIN_DIR).is_dir() {
                println!("cargo::rerun-if-changed={BIN_DIR}");
            }
        }
    }
}

/// Returns `CLANG`, or else the first of the usual clang binary names that can be run.
fn clang() -> Option<String> {
    let versions = (14..=22).rev().map(|version| format!("clang-{version}"));
    let mut names = env::var("CLANG")
        .into_iter()
        .chain(["clang".to_owned()])
        .chain(versions);
    names.find(|name| can_run(name))
}

fn can_run(name: &str) -> bool {
    Command::new(name)
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success())
}

fn compiles(clang: &str, out: &Path) -> bool {
    // v3 provides the 32-bit arithmetic that the hash uses. Linux has supported it since 5.1.
    let flags = [
        "-O2", "-mcpu=v3", "-g", "-target", "bpf", "-Wall", "-Wextra", "-Werror", "-c", SOURCE,
        "-o",
    ];

    match Command::new(clang).args(flags).arg(out).output() {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            println!(
                "cargo::warning={clang} cannot compile {SOURCE}: {}",
                stderr.lines().next().unwrap_or_default()
            );
            false
        }
        Err(error) => {
            println!("cargo::warning=cannot run {clang}: {error}");
            false
        }
    }
}
