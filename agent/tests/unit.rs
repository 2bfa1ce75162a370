//! The shipped systemd units, as far as systemd-analyze can judge them without a running systemd. `test-env/booted` tries it on
//! a machine that boots, stops and crashes.

#![allow(clippy::unwrap_used)] // clippy takes only functions marked #[test] for tests

use std::path::PathBuf;
use std::process::Command;

/// A copy of a unit in a directory of its own, with this program instead of the installed one.
fn unit(name: &str, shipped: &str) -> PathBuf {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/systemd/");
    let text = std::fs::read_to_string(format!("{directory}{shipped}")).unwrap();
    let installed = "/usr/sbin/onemac";
    assert!(text.contains(installed));
    let directory = std::env::temp_dir().join(format!("onemac-unit-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let file = directory.join(shipped);
    std::fs::write(&file, text.replace(installed, concat!('"', env!("CARGO_BIN_EXE_onemac"), '"'))).unwrap();
    file
}

fn analyze(name: &str, shipped: &str, arguments: &[&str]) -> String {
    let file = unit(name, shipped);
    let output = Command::new("systemd-analyze").args(arguments).arg(&file).output().unwrap();
    std::fs::remove_dir_all(file.parent().unwrap()).unwrap();
    let said = [output.stdout, output.stderr].map(|s| String::from_utf8_lossy(&s).into_owned()).concat();
    assert!(output.status.success(), "systemd-analyze {arguments:?}: {said}");
    said
}

#[test]
fn systemd_takes_every_line_of_them() {
    for shipped in ["onemac.service", "onemac@.service", "onemac-realserver@.service"] {
        assert_eq!(analyze("verify", shipped, &["verify", "--man=no"]).trim(), "", "{shipped}");
    }
}

#[test]
fn the_template_differs_by_its_instance_alone() {
    let settings = |text: &'static str| {
        let lines = text.lines().filter(|line| !line.starts_with('#') && !line.starts_with("Description="));
        lines.collect::<Vec<_>>().join("\n")
    };
    let template = settings(include_str!("../../examples/systemd/onemac@.service"))
        .replace("run --instance %i", "run --config /etc/onemac/cluster.yaml")
        .replace(" --instance %i", "")
        .replace("%i.yaml", "cluster.yaml")
        .replace("@%i", "");
    assert_eq!(template, settings(include_str!("../../examples/systemd/onemac.service")));
}

/// Exposure of the system to a compromised agent: 10 is everything, 3.0 the allowed maximum.
#[test]
fn its_exposure_is_small() {
    analyze("security", "onemac.service", &["security", "--no-pager", "--offline=true", "--threshold=30"]);
}
