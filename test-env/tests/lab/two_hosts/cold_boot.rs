//! Tests hosts that boot with different config files after a power failure.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use onemac_test_env::{ClusterConfig, Host, Lab, Plan};

use super::{PATIENCE, clients, owned, wait_served_by};

/// Powers off h1, applies a config on h2, and then powers off the remaining hosts.
fn h1_misses_an_apply(lab: &Lab, config: &ClusterConfig) -> Result<()> {
    let others: Vec<usize> = (2..=lab.hosts().len()).collect();
    let generation =
        |host: &Host| fs::read(host.config_path().with_extension("yaml.generation.json")).ok();
    lab.host(1).power_off()?;
    wait_served_by(lab, &others, &clients(lab))?;
    lab.host(2).write_config(config)?;
    let applied = lab
        .host(2)
        .onemac(&["apply", &lab.host(2).config_path().display().to_string()])?;
    ensure!(applied.code == 0, "{applied:?}");
    lab.wait_until("the new generation is stored", PATIENCE, || {
        let stored = generation(lab.host(2))
            .and_then(|it| serde_json::from_slice::<serde_json::Value>(&it).ok());
        Ok(stored.is_some_and(|it| it["history"]["generation"]["number"] == 1))
    })?;
    others
        .iter()
        .try_for_each(|host| lab.host(*host).power_off())
}

fn with_another_vip(lab: &Lab) -> ClusterConfig {
    let mut config = lab.config().clone();
    config.vips.push(Ipv4Addr::new(192, 0, 2, 99).into());
    config
}

#[test]
#[ignore = "needs root"]
fn newer_config_wins_and_reaches_the_host_that_booted_first() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let newer = with_another_vip(&lab);
    h1_misses_an_apply(&lab, &newer)?;
    lab.host(1).power_on()?;
    wait_served_by(&lab, &[1], &clients(&lab))?;
    lab.host(2).power_on()?;
    wait_served_by(&lab, &[1, 2], &clients(&lab))?;
    for host in lab.hosts() {
        ensure!(
            fs::read_to_string(host.config_path())? == newer.to_string(),
            "{} is outdated",
            host.name()
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn removed_host_that_boots_first_yields_to_the_cluster() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(3))?;
    let mut newer = with_another_vip(&lab);
    newer.hosts.remove(0);
    h1_misses_an_apply(&lab, &newer)?;
    lab.host(1).power_on()?;
    wait_served_by(&lab, &[1], &clients(&lab))?;
    lab.host(2).power_on()?;
    lab.host(3).power_on()?;
    wait_served_by(&lab, &[2, 3], &clients(&lab))?;
    ensure!(owned(lab.host(1)) == 0);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn exactly_one_host_serves_when_both_boot_with_different_secrets() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).default_timing())?;
    lab.host(2).write_secret(&"5a".repeat(32), 0o600)?;
    lab.start_nameservers()?;
    let watch = clients(&lab).watch(std::time::Duration::from_millis(100))?;
    lab.start_agents()?;
    lab.wait_until("one host serves", PATIENCE, || {
        Ok(lab.hosts().iter().any(|host| owned(host) == 1024))
    })?;
    let (serving, waiting) = if owned(lab.host(1)) > 0 {
        (1, 2)
    } else {
        (2, 1)
    };
    // Wait until after the second host's turn to start serving.
    std::thread::sleep(std::time::Duration::from_secs(6));
    let status = lab.host(waiting).status()?;
    ensure!(
        owned(lab.host(waiting)) == 0 && status["problems"].to_string().contains("secret"),
        "{status}"
    );
    let log = lab.host(serving).agent_log(1000);
    ensure!(
        log.matches("fail authentication; check").count() == 1,
        "the mismatch must be logged once:\n{log}"
    );
    lab.host(serving).power_off()?;
    wait_served_by(&lab, &[waiting], &clients(&lab))?;
    watch.stop()?.ensure_no_duplicates("with different secrets")
}
