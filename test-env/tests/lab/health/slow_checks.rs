//! Tests health checks against servers and commands that misbehave as badly as possible.

use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, PATIENCE, ensure_on_time};

use super::cluster::{ECHO, build};

/// A check whose command forks, floods its output and never exits.
const COMMAND: &str =
    "{ type: exec, command: [/bin/sh, -c, \"sleep 60 & yes\"], interval: 400ms, timeout: 400ms }";
/// A check against a server that accepts connections but never responds.
const SILENT: &str = "{ type: http, port: 9000, interval: 400ms, timeout: 400ms }";

#[test]
#[ignore = "needs root"]
fn slow_health_checks_do_not_delay_lease_renewal() -> Result<()> {
    retry_on_disturbance(renews_beside_slow_checks)
}

fn renews_beside_slow_checks() -> Result<()> {
    let mut services = String::from(ECHO);
    for number in 0..32 {
        let check = if number % 4 == 0 { COMMAND } else { SILENT };
        services += &format!(
            "  - {{ name: s{number}, ports: [{}], check: {check} }}\n",
            8000 + number
        );
    }
    let lab = build(2, &services)?;
    let listen = |host: &Host| {
        host.netns()
            .within(|| Ok(TcpListener::bind("0.0.0.0:9000")?))
    };
    let _servers: Vec<TcpListener> = lab.hosts().iter().map(listen).collect::<Result<_>>()?;
    lab.start_agents()?;
    let host = lab.host(1);
    lab.wait_until("it to serve", PATIENCE, || {
        Ok(host.status()?["lease_ms"].as_u64() > Some(0))
    })?;
    let before = host.status()?;
    lab.wait_until("all of them to be ill", PATIENCE, || {
        let status = host.status()?;
        let services = status["hosts"][0]["services"]
            .as_object()
            .context("no services")?;
        Ok(services
            .values()
            .filter(|service| service["healthy"] == false)
            .count()
            == 32)
    })?;
    lab.wait_until("one sentence about most of them", PATIENCE, || {
        let text = host.onemac(&["status"])?.stdout;
        ensure!(text.lines().count() < 24, "longer than a screen:\n{text}");
        Ok(text.contains(" others are unhealthy on h1"))
    })?;
    let least = smallest_lease(&lab, host)?;
    println!("the lease had at least {least} ms left");
    ensure_on_time!(
        least > 1500,
        "only {least} ms of 3 s were left of the lease"
    );
    let after = host.status()?;
    ensure_on_time!(
        after["incarnation"] == before["incarnation"],
        "the lease was lost: {}",
        host.agent_log(30)
    );
    Ok(())
}

/// Returns the minimum remaining lease time seen during fifty renewals, in milliseconds.
fn smallest_lease(lab: &Lab, host: &Host) -> Result<u64> {
    let (mut from, mut least) = (None, u64::MAX);
    lab.wait_until("fifty renewals", PATIENCE, || {
        let status = host.status()?;
        least = least.min(status["lease_ms"].as_u64().context("no lease")?);
        let renewals = status["counters"]["renewals"]
            .as_u64()
            .context("no renewals")?;
        Ok(renewals >= *from.get_or_insert(renewals) + 50)
    })?;
    Ok(least)
}
