//! Runs the packages' installation scripts beside a real agent. `agent/tests/package_scripts.rs`
//! tests their other paths against stand-ins.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan};

const POSTINST: &str = include_str!("../../../../agent/debian/postinst");
const SPEC: &str = include_str!("../../../../packaging/onemac.spec");
const NOBODY: u32 = 65534;

/// Keeps a script away from this machine's services and agents. `$0` is the binary, and `$root`
/// replaces the root directory.
const STAND_INS: &str = r#"
systemctl() { false; }
deb_systemd_helper() { :; }
onemac() {
    case $* in
    check* | *--run-dir*) "$0" "$@" ;;
    *) "$0" "$@" --run-dir "$root/run/onemac" ;;
    esac
}
"#;

#[test]
#[ignore = "needs root"]
fn fails_only_if_the_new_binary_could_not_serve() -> Result<()> {
    // A restart that outlasted the lease would end the incarnation.
    let lab = Lab::build(&Plan::hosts(1).lease(&format!("{}s", PATIENCE.as_secs())))?;
    let host = lab.host(1);

    let check = host.dir().join("check");
    fs::write(&check, "#!/bin/sh\n")?;
    fs::set_permissions(&check, Permissions::from_mode(0o755))?;
    let mut config = lab.config().clone();
    config.more += &format!(
        "services: [{{ name: db, ports: [5432], \
         check: {{ type: exec, command: [{}], user: root, interval: 10s, timeout: 10s }} }}]\n",
        check.display()
    );
    host.write_config(&config)?;

    fs::create_dir_all(host.dir().join("root/run"))?;
    symlink(host.run_dir(), host.dir().join("root/run/onemac"))?;
    host.start_agent()?;
    lab.wait_settled()?;
    let before = host.status()?;

    fs::write(host.config_path(), format!("{config}other_release: true\n"))?;
    ensure_both_scripts(host, 1, "other_release")?;

    host.write_config(&config)?;
    chown(&check, Some(NOBODY), None)?;
    ensure_both_scripts(host, 1, "chown")?;
    chown(&check, Some(0), None)?;

    // This file would work after a boot.
    let mut edited = config.clone();
    edited.hosts[0].weight = 3;
    host.write_config(&edited)?;
    ensure_both_scripts(host, 0, "still running the old binary")?;
    ensure!(host.status()?["run"] == before["run"]);

    // This is what `dpkg --configure -a` does after the fix.
    host.write_config(&config)?;
    ensure_script(host, POSTINST, 0, &["has restarted"])?;
    ensure!(host.status()?["incarnation"] == before["incarnation"]);
    Ok(())
}

fn ensure_both_scripts(host: &Host, code: i32, reason: &str) -> Result<()> {
    let advice = match code {
        0 => "onemac restart",
        _ => "dpkg --configure -a",
    };
    ensure_script(host, POSTINST, code, &[reason, advice])?;

    let (_, rest) = SPEC.split_once("\n%post\n").context("no %post")?;
    let (post, _) = rest.split_once("\n%preun\n").context("no %preun")?;
    ensure_script(host, post, code, &[reason, "onemac restart"])
}

fn ensure_script(host: &Host, script: &str, code: i32, expected: &[&str]) -> Result<()> {
    let root = host.dir().join("root");
    let script = script
        .replace("/run/", &format!("{}/run/", root.display()))
        .replace("/etc/", &format!("{}/etc/", root.display()))
        .replace("deb-systemd-", "deb_systemd_");

    let mut shell = host.netns().command("sh");
    let output = shell
        .args(["-c", &format!("{STAND_INS}{script}")])
        .arg(host.binary_path()?)
        .args(["configure", "0.12.0-1"])
        .env("root", root)
        .output()?;

    let messages = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(code), "{output:?}");
    for text in expected {
        ensure!(messages.contains(text), "`{text}` is not in:\n{messages}");
    }
    Ok(())
}
