//! Every script and binary in `test-env` answers `--help` and rejects unknown options, without
//! needing root, packages or a compiler. A wrapper script documents the same options as the binary
//! that it runs.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use onemac_test_env::built_program;

/// Scripts that pass `--help` on to `cargo run`.
const CARGO_WRAPPERS: [&str; 2] = ["sim", "explore-all"];

#[test]
fn empty_test_filter_is_rejected() {
    // If the filter were accepted, the invalid number of jobs would stop the script before it runs
    // these tests again.
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/test"));
    let output = script.arg("").env("TEST_JOBS", "0").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("empty filter"),
        "{output:?}"
    );
}

/// The package's test boots a machine, so it runs only before a release.
#[test]
fn package_test_types_every_command_of_the_guides() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/release-tests/package");
    let (output, text) = run(Path::new(script), &[], "--check-commands");
    assert!(output.status.success(), "{text}");
}

#[test]
#[ignore = "needs python3 and the benchmarks: cargo build --workspace"]
fn scripts_document_their_options() {
    let benchmarks = built_program("onemac-lab").unwrap();
    let mut wrappers = 0;
    for script in scripts() {
        let help = checked_help(&script, &[]);
        let text = fs::read_to_string(&script).unwrap();
        if text.contains("\nrun_lab ") {
            let subcommand = script.file_name().unwrap().to_str().unwrap();
            let expected = checked_help(&benchmarks, &[subcommand]);
            assert_eq!(options(&help), options(&expected), "{}", script.display());
            wrappers += 1;
        }
    }
    assert!(
        wrappers >= 15,
        "found only {wrappers} wrappers of onemac-lab"
    );
}

#[test]
#[ignore = "needs the binaries of the other crates: cargo build --workspace --all-targets"]
fn other_binaries_document_their_options() {
    let help = |name| checked_help(&built_program(name).unwrap(), &[]);
    help("onemac-sim");
    help("onemac-explore");
    let script = checked_help(&Path::new(env!("CARGO_MANIFEST_DIR")).join("demo"), &[]);
    assert_eq!(options(&script), options(&help("examples/demo")));
}

#[test]
fn alternatives_resolve_to_declared_programs() {
    let script = r#"
        . ./packages.sh
        root=$(mktemp -d) && cd "$root" && mkdir links state || exit
        update-alternatives() {
            command update-alternatives --altdir $root/links --admindir $root/state --log log "$@"
        }
        provide() {
            touch $1
            update-alternatives --quiet --install $root/awk awk $root/$1 $2 --slave $root/nawk nawk $root/$1
        }
        provide gawk 10; provide mawk 5; provide original-awk 0
        declared_alternatives "$(ls $root/mawk $root/original-awk)" | sed "s|$root/||"
        rm -r "$root"
    "#;
    let mut shell = Command::new("bash");
    shell.current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = shell.args(["-c", script]).output().unwrap();

    assert_eq!(output.stdout, b"mawk awk\nmawk nawk\n", "{output:?}");
}

/// Runs `without_servers` on an empty root, with a function in place of apt that enables a server
/// and then fails.
#[test]
fn installation_leaves_services_as_they_were() {
    let script = r#"
        . ./packages.sh
        DPKG_ROOT=$(mktemp -d) && cd "$DPKG_ROOT" || exit
        wants=etc/systemd/system/multi-user.target.wants
        mkdir -p usr/sbin etc/rc2.d $wants
        enable_server() { ln -s /unit $wants/$1.service; ln -s /script etc/rc2.d/S01$1; }
        install_servers() { sh usr/sbin/policy-rc.d; echo "policy $?"; enable_server new; return 7; }
        enable_server own
        echo 'exit 0' >usr/sbin/policy-rc.d
        without_servers install_servers
        echo "status $?"
        cat usr/sbin/*
        find etc -type l -printf '%f\n' | LC_ALL=C sort
        rm -r "$DPKG_ROOT"
    "#;
    let output = Command::new("bash")
        .args(["-c", script])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let expected = "policy 101\nstatus 7\nexit 0\nK01new\nS01own\nown.service\n";
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        expected,
        "{output:?}"
    );
}

/// Lists the executable files in `test-env`, its benchmarks and release tests, and `packaging`.
fn scripts() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let entries = [".", "bench", "release-tests", "../packaging"]
        .map(|dir| fs::read_dir(root.join(dir)).unwrap());
    let paths = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());
    paths
        .filter(|path| {
            path.is_file() && path.extension().is_none() && !path.ends_with("Containerfile")
        })
        .filter(|path| !CARGO_WRAPPERS.iter().any(|name| path.ends_with(name)))
        .inspect(|path| {
            let mode = path.metadata().unwrap().permissions().mode();
            assert!(mode & 0o100 != 0, "{} is not executable", path.display());
        })
        .collect()
}

/// Checks the responses to `--help` and to an unknown option, and returns the help text.
fn checked_help(program: &Path, subcommand: &[&str]) -> String {
    let (output, help) = run(program, subcommand, "--help");
    assert!(
        output.status.success() && output.stdout.len() > 40,
        "{} --help: {help}",
        program.display()
    );
    let (output, text) = run(program, subcommand, "--nonsense");
    assert_eq!(
        output.status.code(),
        Some(2),
        "{} --nonsense: {text}",
        program.display()
    );
    assert!(
        text.contains("--nonsense") || text.contains("Usage: "),
        "{}: {text}",
        program.display()
    );
    help
}

fn run(program: &Path, subcommand: &[&str], option: &str) -> (Output, String) {
    let mut command = Command::new(program);
    // Scripts must find the checkout from any working directory.
    command
        .args(subcommand)
        .arg(option)
        .env("RUST_BACKTRACE", "1")
        .current_dir("/");
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    let crashed = ["panicked", "backtrace", "Backtrace"]
        .iter()
        .any(|word| text.contains(word));
    assert!(!crashed, "{} {option}: {text}", program.display());
    (output, text)
}

/// Returns the long options in a text.
fn options(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'));
    words
        .filter(|word| word.starts_with("--") && !["--", "--help"].contains(word))
        .collect()
}
