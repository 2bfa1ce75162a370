//! The shipped systemd units, as far as systemd-analyze can judge them without a running systemd. `test-env/booted` tries it on
//! a machine that boots, stops and crashes.

#![allow(clippy::unwrap_used)] // clippy takes only functions marked #[test] for tests

use std::process::Command;

/// Lets systemd judge a copy of a unit, with this program instead of the installed one.
fn analyze(shipped: &str, arguments: &[&str]) -> String {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/systemd/");
    let text = std::fs::read_to_string(format!("{directory}{shipped}")).unwrap();
    let installed = "/usr/sbin/onemac";
    assert!(text.contains(installed) || shipped == "onemac-boot-timeout.service");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join(shipped);
    std::fs::write(&file, text.replace(installed, concat!('"', env!("CARGO_BIN_EXE_onemac"), '"'))).unwrap();
    let output = Command::new("systemd-analyze").args(arguments).arg(&file).output().unwrap();
    let said = [output.stdout, output.stderr].map(|s| String::from_utf8_lossy(&s).into_owned()).concat();
    assert!(output.status.success(), "systemd-analyze {arguments:?}: {said}");
    said
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_takes_every_line_of_them() {
    for shipped in
        ["onemac.service", "onemac@.service", "onemac-realserver@.service", "onemac-boot-timeout.service"]
    {
        // systemd also reports faults of the machine's other units.
        let said = analyze(shipped, &["verify", "--man=no"]);
        assert!(!said.contains("onemac"), "{shipped}: {said}");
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
#[ignore = "needs systemd-analyze"]
fn its_exposure_is_small() {
    analyze("onemac.service", &["security", "--no-pager", "--offline=true", "--threshold=30"]);
}

/// `test-env/booted` runs such checks under the unit.
#[test]
fn exec_checks_can_see_and_signal_other_processes() {
    let settings =
        include_str!("../../examples/systemd/onemac.service").lines().filter(|line| !line.starts_with('#'));
    let value = |key: &str| settings.clone().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    assert_eq!(["ProtectProc", "ProcSubset", "PrivatePIDs", "PrivateUsers"].map(value), [None; 4]);
    assert!(value("CapabilityBoundingSet").is_some_and(|set| set.contains("CAP_KILL")));
}
