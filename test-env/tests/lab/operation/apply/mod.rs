//! Tests that `onemac apply` activates a configuration on either all hosts or none.

mod concurrent;
mod preview;
mod storage;

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan, binary};

#[test]
#[ignore = "needs root"]
fn apply_is_atomic_across_hosts() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3).lease("3s"))?;
    let former = fs::read_to_string(lab.host(2).config_path())?;
    let mut config = lab.config().clone();
    config.hosts[1].weight = 3;
    let file = lab.dir().join("new.yaml");
    let path = file.display().to_string();
    fs::write(&file, config.to_string())?;
    let applied = lab.host(1).onemac(&["apply", &path])?;
    ensure!(
        applied.code == 0 && applied.stdout.contains("is active"),
        "{applied:?}"
    );
    ensure!(
        applied
            .stdout
            .starts_with("weights: h2 from 1 to 3\nclients that move to another host: "),
        "{applied:?}"
    );
    let weighs = |weight: u32| -> Result<bool> {
        Ok(lab.hosts().iter().all(|host| {
            host.status()
                .is_ok_and(|status| status["hosts"][1]["weight"] == weight)
        }))
    };
    lab.wait_until("h2 has its weight everywhere", PATIENCE, || weighs(3))?;
    for host in lab.hosts() {
        let there = fs::read_to_string(host.config_path())?;
        let beside = fs::read_to_string(host.config_path().with_extension("yaml.former"))?;
        ensure!(
            (there, beside) == (config.to_string(), former.clone()),
            "{} has another file",
            host.name()
        );
    }

    // Knowing the secret on one host must not allow running commands on the others.
    config.hosts[1].weight = 1;
    config.more = format!("on_event: [{}]\n", binary()?.display());
    fs::write(&file, config.to_string())?;
    let refused = lab.host(1).onemac(&["apply", &path])?;
    ensure!(
        refused.code == 1
            && refused
                .stderr
                .contains("does not accept that from another host"),
        "{refused:?}"
    );
    config.more = "services: [{ name: web, ports: [443], check: { type: tls, client_cert: \
                   /etc/ssl/host.pem } }]\n"
        .into();
    fs::write(&file, config.to_string())?;
    let refused = lab.host(1).onemac(&["apply", &path])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("a new file in `client_cert`"),
        "{refused:?}"
    );
    config.more = String::new();
    // One host cannot write the new configuration, so the others roll back.
    let blocked = lab.host(3).config_path().with_extension("yaml.former");
    fs::remove_file(&blocked)?;
    fs::create_dir(&blocked)?;
    fs::write(&file, config.to_string())?;
    let refused = lab.host(1).onemac(&["apply", &path])?;
    ensure!(
        refused.code == 1
            && refused
                .stderr
                .contains("h3 rejected the configuration, so it was not applied on any host"),
        "{refused:?}"
    );
    config.hosts[1].weight = 3;
    for host in lab.hosts() {
        let there = fs::read_to_string(host.config_path())?;
        ensure!(
            there == config.to_string(),
            "{} has another file",
            host.name()
        );
        ensure!(
            host.status()?["staged"].is_null(),
            "{} waits with another definition",
            host.name()
        );
    }
    ensure!(weighs(3)?);
    fs::remove_dir(&blocked)?;
    lab.wait_settled().map(drop)
}

/// While the host is down, two configurations are applied and the agents that received them are
/// restarted.
#[test]
#[ignore = "needs root"]
fn returning_host_receives_missed_config() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    ensure!(lab.host(3).stop_agent()?.success());
    let mut config = lab.config().clone();
    for weight in [2, 3] {
        config.hosts[2].weight = weight;
        lab.host(1).write_config(&config)?;
        let applied = lab
            .host(1)
            .onemac(&["apply", &lab.host(1).config_path().display().to_string()])?;
        ensure!(
            applied.code == 0 && applied.stdout.contains("not applied on h3"),
            "{applied:?}"
        );
    }
    // A change that fails and is rolled back must not replace the one that h3 is waiting for.
    let (backup, rejected) = (
        lab.host(1).config_path().with_extension("yaml.former"),
        lab.dir().join("new.yaml"),
    );
    fs::create_dir(&backup)?;
    fs::write(&rejected, lab.config().to_string())?;
    ensure!(
        lab.host(1)
            .onemac(&["apply", &rejected.display().to_string()])?
            .code
            == 1
    );
    for host in &lab.hosts()[..2] {
        lab.wait_until("a restart", PATIENCE, || {
            Ok(host.onemac(&["restart"])?.code == 0)
        })?;
    }
    lab.host(3).start_agent()?;
    let is_in_force =
        || Ok(lab.host(3).status()?["definition"] == lab.host(1).status()?["definition"]);
    lab.wait_until("h3 has the definition", PATIENCE, is_in_force)?;
    lab.wait_settled()?;
    ensure!(fs::read_to_string(lab.host(3).config_path())? == config.to_string());

    // A later local edit by the operator is not overwritten, even if it is a mistake.
    ensure!(lab.host(3).stop_agent()?.success());
    lab.host(3).write_config(lab.config())?;
    lab.host(3).start_agent()?;
    let waits = || {
        Ok(lab.host(3).status()?["problems"]
            .to_string()
            .contains("(differing keys: hosts)"))
    };
    lab.wait_until("h3 waits", PATIENCE, waits)?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(fs::read_to_string(lab.host(3).config_path())? == lab.config().to_string());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn apply_tells_running_new_hosts_from_absent_ones() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3).lease("3s"))?;
    let mut alone = lab.config().clone();
    alone.hosts.truncate(1);
    lab.host(1).write_config(&alone)?;
    lab.host(1).start_agent()?;
    let serves = || Ok(lab.host(1).onemac(&["status", "--check"])?.code == 0);
    lab.wait_until("h1 serves", PATIENCE, serves)?;
    lab.host(2).start_agent()?;
    lab.wait_until("h2 has started", PATIENCE, || {
        Ok(lab.host(2).status().is_ok())
    })?;
    let applied = lab
        .host(1)
        .onemac(&["apply", &lab.host(2).config_path().display().to_string()])?;
    for line in [
        "h2 was added, and its agent is running",
        "h3 was added, but has not been heard from",
    ] {
        ensure!(
            applied.code == 0 && applied.stdout.contains(line),
            "{applied:?}"
        );
    }
    Ok(())
}
