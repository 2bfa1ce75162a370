//! `onemac apply` and `onemac reload` refuse a VIP that is in use, and `--dry-run` predicts refusals.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, addr};

use super::{PATIENCE, edit_config, init, run};

const FREE: &str = "192.0.2.99";

#[test]
#[ignore = "needs root"]
fn used_address_is_refused_with_flooding() -> Result<()> {
    used_address_is_refused(4, "unicast")
}

#[test]
#[ignore = "needs root"]
fn used_address_is_refused_in_relay_mode() -> Result<()> {
    used_address_is_refused(2, "relay")
}

fn used_address_is_refused(hosts: u8, link: &str) -> Result<()> {
    let lab = start(hosts, link)?;
    let h1 = lab.host(1);
    let original = fs::read(h1.config_path())?;

    // This is how keepalived holds an address on one of the hosts.
    h1.netns().ip("address add 192.0.2.97/32 dev eth0")?;
    lab.host(2)
        .netns()
        .ip("address add 192.0.2.98/32 dev eth0")?;

    for (vip, user) in [
        (addr::ROUTER4.to_string(), addr::ROUTER_MAC),
        (addr::NEIGHBOUR6.to_string(), addr::NEIGHBOUR_MAC),
        ("192.0.2.97".into(), "this host"),
        ("192.0.2.98".into(), &lab.host(2).mac()),
    ] {
        fs::write(h1.config_path(), &original)?;
        add_vip(h1, &vip)?;
        let refusal = format!("{vip} is already used");

        for command in ["apply --dry-run FILE", "apply FILE", "reload"] {
            let output = run(h1, command, 1)?;
            ensure!(
                output.contains(&refusal) && output.contains(user),
                "{output}"
            );
        }
        h1.signal_agent(Signal::SIGHUP)?;
        lab.wait_until("the refusal in the log", PATIENCE, || {
            Ok(h1.agent_log(20).contains(&refusal))
        })?;
        ensure_unchanged(&lab, &original)?;
    }

    run(h1, "apply --force FILE", 0)?;
    wait_for_vip(&lab, "192.0.2.98")
}

/// In relay mode, the cluster's own replies look like those of any other machine.
#[test]
#[ignore = "needs root"]
fn own_replies_are_not_a_conflict() -> Result<()> {
    let lab = start(2, "relay")?;
    let [h1, h2] = [lab.host(1), lab.host(2)];
    let original = fs::read(h1.config_path())?;

    for _ in 0..2 {
        add_vip(h1, FREE)?;
        run(h1, "apply FILE", 0)?;
        fs::write(h1.config_path(), &original)?;
        run(h1, "apply FILE", 0)?;
    }

    // h2 misses a change, and catches up while h1 already serves the address.
    h2.stop_agent()?;
    add_vip(h1, FREE)?;
    run(h1, "reload --wait", 0)?;
    h2.start_agent()?;
    lab.wait_until("h2 to notice the difference", PATIENCE, || {
        Ok(h2.status()?["warnings"]
            .to_string()
            .contains("config-mismatch"))
    })?;

    add_vip(h2, FREE)?;
    let output = run(h2, "reload", 0)?;
    ensure!(output.contains("note: did not test"), "{output}");
    wait_for_vip(&lab, FREE)
}

#[test]
#[ignore = "needs root"]
fn probe_that_cannot_run_gives_a_note() -> Result<()> {
    let lab = start(2, "unicast")?;
    let h1 = lab.host(1);
    add_vip(h1, FREE)?;

    let output = h1
        .netns()
        .command("setpriv")
        .args(["--bounding-set=-net_raw", "--inh-caps=-net_raw"])
        .arg(h1.binary_path()?)
        .arg("apply")
        .arg(h1.config_path())
        .arg("--run-dir")
        .arg(h1.run_dir())
        .output()?;
    let has_note = String::from_utf8_lossy(&output.stdout).contains("cannot send probes");
    ensure!(output.status.success() && has_note, "{output:?}");
    wait_for_vip(&lab, FREE)
}

#[test]
#[ignore = "needs root"]
fn dry_run_agrees_with_apply() -> Result<()> {
    let lab = start(2, "unicast")?;
    let h1 = lab.host(1);
    let original = fs::read(h1.config_path())?;

    let on_absent_host = "\nservices: [{ name: web, ports: [80], hosts: [h3] }]\nhosts:\n  \
                          - { name: h3, gossip: '192.0.2.13:7953', interface: eth0 }";
    for (edit, refusal, code_with_force) in [
        ("\nslices: 256\nhosts:", "cannot be changed by a reload", 1),
        ("\non_event: [/bin/true]\nhosts:", "a new command", 1),
        (on_absent_host, "no host would serve web", 0),
    ] {
        edit_config(h1, "\nhosts:", edit)?;
        for command in ["apply --dry-run FILE", "apply FILE"] {
            let output = run(h1, command, 1)?;
            ensure!(output.contains(refusal), "{command}: {output}");
        }
        run(h1, "apply --dry-run --force FILE", code_with_force)?;
        fs::write(h1.config_path(), &original)?;
    }

    add_vip(h1, FREE)?;
    let output = run(h1, "apply --dry-run --config FILE", 0)?;
    ensure!(output.contains(FREE), "{output}");
    ensure_unchanged(&lab, &original)
}

fn start(hosts: u8, link: &str) -> Result<Lab> {
    let lab = init(hosts, &format!("--link {link}"))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn add_vip(host: &Host, vip: &str) -> Result<()> {
    let first = format!("vips: [{}", addr::VIP4);
    edit_config(host, &first, &format!("{first}, '{vip}'"))
}

fn ensure_unchanged(lab: &Lab, original: &[u8]) -> Result<()> {
    for host in lab.hosts() {
        let status = host.status()?;
        ensure!(
            status["vips"][1].is_null() && status["staged"].is_null(),
            "{status}"
        );
    }
    ensure!(fs::read(lab.host(2).config_path())? == original);
    Ok(())
}

fn wait_for_vip(lab: &Lab, vip: &str) -> Result<()> {
    for host in lab.hosts() {
        lab.wait_until(vip, PATIENCE, || Ok(host.status()?["vips"][1] == vip))?;
    }
    Ok(())
}
