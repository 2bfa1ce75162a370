//! A stand-in for a replicated database: the service `db`, whose check passes on the hosts that have
//! the file `passes`.

use std::fs;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, Plan, Server};
use serde_json::Value;

use super::{PATIENCE, PORT, wait_for_clients};

/// Starts a cluster in which h1 is active, and the check passes only there.
pub fn start(mut plan: Plan, service_keys: &str, check_keys: &str) -> Result<(Lab, Vec<Server>)> {
    plan.config.more = format!(
        "services: [{{ name: db, ports: [{PORT}], mode: single, {service_keys} check: {{ \
         {check_keys} type: exec, interval: 500ms, timeout: 10s, fall: 2, rise: 1, command: \
         [/bin/sh, -c, 'test -e $(cat /sys/class/net/lo/ifalias)/passes'] }} }}]\n"
    );
    let lab = Lab::build(&plan.lease("3s"))?;
    let servers = lab.hosts().iter().map(start_server);
    let servers = servers.collect::<Result<_>>()?;

    pass_check(lab.host(1))?;
    lab.start_agents()?;
    lab.wait_until("the check of h1 to pass", PATIENCE, || {
        let status = lab.host(2).status()?;
        let check = &status["hosts"][0]["services"]["db"]["check"];
        Ok(check == "passing" && status["view"]["agreed"] == true)
    })?;
    wait_for_clients(&lab, "h1")?;
    Ok((lab, servers))
}

/// Boots a host that is off. Its server is a primary if it was one before.
pub fn power_on(host: &Host) -> Result<Server> {
    host.boot()?;
    let server = start_server(host)?;
    host.start_agent()?;
    Ok(server)
}

fn start_server(host: &Host) -> Result<Server> {
    // The check finds its host's directory through the network namespace.
    let alias = format!("link set lo alias {}", host.dir().display());
    host.netns().ip(&alias)?;
    host.start_server(PORT)
}

pub fn pass_check(host: &Host) -> Result<()> {
    Ok(fs::write(host.dir().join("passes"), "")?)
}

pub fn fail_check(host: &Host) -> Result<()> {
    Ok(fs::remove_file(host.dir().join("passes"))?)
}

/// Returns what a status says about the service on a host.
pub fn state_on<'a>(status: &'a Value, host: &Host) -> &'a Value {
    let mut hosts = status["hosts"].as_array().into_iter().flatten();
    let entry = hosts.find(|entry| entry["name"] == host.name());
    entry.map_or(&Value::Null, |entry| &entry["services"]["db"])
}

/// Waits until every running host has stored that `active` serves, and no longer waits after its
/// boot. A power cut then loses no record, and a promoted replica takes over.
///
/// An agent that keeps no records passes, so that a test fails only by what its clients get.
pub fn wait_until_recorded(lab: &Lab, active: &Host) -> Result<()> {
    wait_for_clients(lab, &active.name())?;

    let what = format!("every host to record that {} is active", active.name());
    lab.wait_until(&what, PATIENCE, || {
        let status = active.status()?;
        let expected = &state_on(&status, active)["last_active"];
        ensure!(expected.is_null() || *expected == active.name());

        for host in lab.hosts().iter().filter(|host| host.agent_is_running()) {
            ensure!(stored_last_active(host) == *expected, "{}", host.name());

            let status = host.status()?;
            let state = state_on(&status, host);
            ensure!(state["waits_for"].is_null(), "{}: {state}", host.name());
        }
        Ok(true)
    })
    .map(drop)
}

fn stored_last_active(host: &Host) -> Value {
    let file = host.config_path().with_extension("yaml.last-active.json");
    let text = fs::read_to_string(file).unwrap_or_default();
    let records: Value = serde_json::from_str(&text).unwrap_or_default();
    records["services"]["db"]["host"].clone()
}
