//! Checks the shipped systemd units with `systemd-analyze`, which needs no running systemd.
//! `test-env/release-tests/booted` tests them on a machine that boots, shuts down and crashes.

#![allow(clippy::unwrap_used)] // clippy takes only functions marked #[test] for tests

use std::process::Command;

/// Runs `systemd-analyze` on a copy of a unit that points to the binary under test instead of the
/// installed one.
fn analyze(shipped: &str, arguments: &[&str]) -> String {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/systemd/");
    let text = std::fs::read_to_string(format!("{directory}{shipped}")).unwrap();
    let installed = "/usr/sbin/onemac";
    assert!(text.contains(installed) || shipped == "onemac-boot-timeout.service");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join(shipped);
    std::fs::write(
        &file,
        text.replace(installed, concat!('"', env!("CARGO_BIN_EXE_onemac"), '"')),
    )
    .unwrap();
    let output = Command::new("systemd-analyze")
        .args(arguments)
        .arg(&file)
        .output()
        .unwrap();
    let said = [output.stdout, output.stderr]
        .map(String::from_utf8_lossy_owned)
        .concat();
    assert!(
        output.status.success(),
        "systemd-analyze {arguments:?}: {said}"
    );
    said
}

#[test]
#[ignore = "needs systemd-analyze"]
fn units_pass_systemd_analyze_verify() {
    for shipped in [
        "onemac.service",
        "onemac@.service",
        "onemac-realserver@.service",
        "onemac-boot-timeout.service",
    ] {
        // systemd also reports problems in unrelated units on this machine, so only look for ours.
        let said = analyze(shipped, &["verify", "--man=no"]);
        assert!(!said.contains("onemac"), "{shipped}: {said}");
    }
}

#[test]
fn template_unit_differs_only_in_instance_name() {
    let settings = |text: &'static str| {
        let lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("Description="));
        lines.collect::<Vec<_>>().join("\n")
    };
    let template = settings(include_str!("../../examples/systemd/onemac@.service"))
        .replace("run --instance %i", "run --config /etc/onemac/cluster.yaml")
        .replace(" --instance %i", "")
        .replace("%i.yaml", "cluster.yaml")
        .replace("@%i", "");
    assert_eq!(
        template,
        settings(include_str!("../../examples/systemd/onemac.service"))
    );
}

/// The exposure score rates how much of the system a compromised agent could access. 10 is the
/// worst, and we allow at most 3.0.
#[test]
#[ignore = "needs systemd-analyze"]
fn unit_has_low_exposure_score() {
    analyze(
        "onemac.service",
        &["security", "--no-pager", "--offline=true", "--threshold=30"],
    );
}

/// `test-env/release-tests/booted` runs real exec checks under this unit.
#[test]
fn exec_checks_can_see_and_signal_other_processes() {
    let settings = include_str!("../../examples/systemd/onemac.service")
        .lines()
        .filter(|line| !line.starts_with('#'));
    let value = |key: &str| {
        settings
            .clone()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    };
    assert_eq!(
        ["ProtectProc", "ProcSubset", "PrivatePIDs", "PrivateUsers"].map(value),
        [None; 4]
    );
    assert!(value("CapabilityBoundingSet").is_some_and(|set| set.contains("CAP_KILL")));
}

/// systemd builds the sandbox for each command. On a host with many mounts, a second one outlasts
/// the lease.
#[test]
fn restart_runs_no_command_but_the_agent() {
    let unit = include_str!("../../examples/systemd/onemac.service");
    let commands: Vec<&str> = unit
        .lines()
        .filter(|line| line.starts_with("Exec"))
        .filter_map(|line| line.split('=').next())
        .collect();
    assert_eq!(commands, ["ExecStart", "ExecReload"]);
}

#[test]
fn agent_outlives_a_check_that_runs_out_of_memory() {
    let unit = include_str!("../../examples/systemd/onemac.service");
    assert!(unit.lines().any(|line| line == "OOMPolicy=continue"));
}
