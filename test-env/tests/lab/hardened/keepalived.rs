//! Tests what the doctor and the agent say beside a running keepalived.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, addr, warning_says};

use super::{Findings, Level, PATIENCE, start_master};

const EXPOSED: &str = "runs as root, but another user can change or replace";
const NOBODY: u32 = 65534;

/// A script in a directory of its own, which records that it has run.
struct Script {
    directory: PathBuf,
    file: PathBuf,
    evidence: PathBuf,
}

impl Script {
    /// Creates it anew, so that only root can change it.
    fn create(host: &Host) -> Result<Self> {
        let directory = host.dir().join("scripts");
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir(&directory)?;

        let file = directory.join("check");
        let evidence = directory.join("has-run");
        fs::write(&file, format!("#!/bin/sh\n: >{}\n", evidence.display()))?;
        for path in [host.dir(), &directory, &file] {
            set_mode(path, 0o755)?;
        }
        Ok(Self {
            directory,
            file,
            evidence,
        })
    }
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}

fn give_away(path: &Path) -> Result<()> {
    Ok(chown(path, Some(NOBODY), None)?)
}

fn configure(lab: &Lab, service_keys: &str) -> Result<()> {
    let mut config = lab.config().clone();
    config.more = format!("services: [{{ name: default, mode: single, {service_keys} }}]\n");
    config.vips.retain(|vip| vip.is_ipv4());
    lab.host(1).write_config(&config)
}

fn check(command: &str, user: &str) -> String {
    format!("check: {{ type: exec, command: [{command}], user: {user} }}")
}

fn hook(command: &str) -> String {
    format!("role_hooks: [{{ when: [active], command: [{command}] }}]")
}

#[test]
#[ignore = "needs root"]
fn rehearsal_fails_for_a_script_that_another_user_can_change() -> Result<()> {
    type Change = fn(&Script) -> Result<()>;
    let cases: [(Change, Level); 7] = [
        (|_| Ok(()), Level::Absent),
        (|script| give_away(&script.file), Level::Failure),
        (|script| give_away(&script.directory), Level::Failure),
        (|script| set_mode(&script.file, 0o757), Level::Failure),
        (|script| set_mode(&script.directory, 0o777), Level::Failure),
        (|script| set_mode(&script.directory, 0o1777), Level::Absent),
        (
            |script| {
                chown(&script.directory, None, Some(NOBODY))?;
                set_mode(&script.directory, 0o2775)
            },
            Level::Failure,
        ),
    ];

    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);

    for (change, expected) in cases {
        let script = Script::create(host)?;
        change(&script)?;
        configure(&lab, &check(&script.file.display().to_string(), "root"))?;

        Findings::of_rehearsal(host)?.ensure(EXPOSED, expected)?;
        ensure!(
            script.evidence.exists() == (expected != Level::Failure),
            "the rehearsal must run the script unless the agent would refuse it ({expected:?})"
        );
    }

    let script = Script::create(host)?;
    give_away(&script.directory)?;
    let link = host.dir().join("link");
    symlink(&script.file, &link)?;
    let file = script.file.display().to_string();

    for (keys, expected) in [
        (hook(&file), Level::Failure),
        (hook(&link.display().to_string()), Level::Failure),
        (hook(&format!("/bin/sh, {file}")), Level::Failure),
        (
            check(&format!("/bin/sh, -c, '! {file}'"), "root"),
            Level::Failure,
        ),
        (hook(&format!("/bin/su, nobody, -c, {file}")), Level::Absent),
        (
            hook(&format!("/bin/sh, -c, 'true; . {file}'")),
            Level::Failure,
        ),
        (
            hook(&format!("/bin/sh, -c, 'true; test -f {file}'")),
            Level::Absent,
        ),
        (
            check(&format!("/usr/bin/test, -n, {file}"), "nobody"),
            Level::Absent,
        ),
    ] {
        configure(&lab, &keys)?;
        Findings::of_rehearsal(host)?.ensure(EXPOSED, expected)?;
    }

    let as_owner = format!("/bin/sh, -c, 'su nobody -c \"cd /; {file}\"'");
    configure(&lab, &hook(&as_owner))?;
    Findings::of_rehearsal(host)?.ensure("which another user can change", Level::Note)?;

    configure(&lab, &hook(&file))?;
    let findings = Findings::of_rehearsal(host)?;
    let remedy = format!("chown -h root '{}'", script.directory.display());
    ensure!(findings.advice(EXPOSED)?.contains(&remedy));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn vip_conflict_names_a_running_keepalived() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let _keepalived = start_master(&lab, lab.host(1), "")?;

    let words = format!(
        "keepalived is running on this host, and the VIP {} is on",
        addr::VIP4
    );
    for host in lab.hosts() {
        lab.wait_until("the warning", PATIENCE, || {
            Ok(warning_says(&host.status()?, "vip-conflict", &words))
        })?;

        let status = host.onemac(&["status"])?.stdout;
        let first_command = status.split('`').nth(1).unwrap_or_default();
        ensure!(first_command.contains("keepalived"), "{status}");
    }
    Ok(())
}
