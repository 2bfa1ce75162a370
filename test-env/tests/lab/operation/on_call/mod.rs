//! Tests the commands that answer the questions of the person on call.

mod clients;
mod events;
mod owner;
mod report;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan};
use serde_json::Value;

const DNS: &str = "services: [{ name: dns, ports: [53], protocols: [udp, tcp] }]\n";

/// Starts a cluster of nameservers whose configuration ends with `more`.
fn start(mut plan: Plan, more: &str) -> Result<Lab> {
    plan.config.more += more;
    Lab::start(&plan)
}

/// Runs a command that must succeed, and returns its output.
fn run(host: &Host, command: &str) -> Result<String> {
    let output = host.onemac(&Vec::from_iter(command.split_whitespace()))?;
    ensure!(output.code == 0, "{command}: {output:?}");
    Ok(output.stdout)
}

fn json(host: &Host, command: &str) -> Result<Value> {
    Ok(serde_json::from_str(&run(
        host,
        &format!("{command} --json"),
    )?)?)
}

/// Waits until the host's events contain `text` exactly `count` times.
fn wait_for_events(lab: &Lab, host: &Host, text: &str, count: usize) -> Result<()> {
    lab.wait_until(&format!("{count} events with {text:?}"), PATIENCE, || {
        let events = run(host, "events")?;
        ensure!(events.matches(text).count() == count, "{events}");
        Ok(true)
    })?;
    Ok(())
}
