//! Tests `onemac switchover`.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, Server, known_event_kind};

use super::{PATIENCE, PORT, run, serving_host, wait_for_clients};

/// Starts a cluster in which h1 is active.
fn cluster(hosts: u8, preempt: bool) -> Result<(Lab, Vec<Server>)> {
    let mut plan = Plan::hosts(hosts).lease("3s");
    plan.config.more = format!(
        "services: [{{ name: app, ports: [{PORT}], mode: single, preempt: {preempt} }}, {{ name: \
         default, follows: app }}]\n"
    );
    let lab = Lab::build(&plan)?;
    let servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<_>>()?;
    lab.host(1).start_agent()?;
    wait_for_clients(&lab, "h1")?;
    lab.hosts()[1..]
        .iter()
        .try_for_each(|host| host.start_agent())?;
    lab.wait_settled()?;
    Ok((lab, servers))
}

/// Switches over, and checks that the target serves at once and that exactly these hosts remain
/// drained.
fn switch(lab: &Lab, target: &str, drained: &[&str]) -> Result<String> {
    let output = run(lab.host(1), &["switchover", target])?;
    ensure!(serving_host(lab, PATIENCE)? == target, "{output}");
    lab.wait_until("the drains to end", PATIENCE, || {
        let status = lab.host(1).status()?;
        let hosts = status["hosts"].as_array().into_iter().flatten();
        Ok(hosts
            .filter(|host| host["drained"][0] == "app")
            .map(|host| &host["name"])
            .eq(drained))
    })?;
    lab.wait_settled()?;
    ensure!(
        serving_host(lab, PATIENCE)? == target,
        "the service did not stay on {target}"
    );
    Ok(output)
}

#[test]
#[ignore = "needs root"]
fn switchover_reaches_the_named_host_and_leaves_none_drained() -> Result<()> {
    let (lab, _servers) = cluster(3, false)?;
    switch(&lab, "h3", &[])?;
    let events = run(lab.host(2), &["events", "--json"])?;
    ensure!(
        !events.contains(known_event_kind("service_active")),
        "the service passed through h2:\n{events}"
    );
    switch(&lab, "h2", &[])?;

    lab.host(3).stop_agent()?;
    lab.wait_settled()?;
    let refused = lab.host(1).onemac(&["switchover", "h3"])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("h3 cannot take over app"),
        "{refused:?}"
    );
    switch(&lab, "h2", &[]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn switchover_with_preemption_keeps_the_preferred_host_drained() -> Result<()> {
    let (lab, _servers) = cluster(2, true)?;
    let output = switch(&lab, "h2", &["h1"])?;
    ensure!(output.contains("stays drained on h1"), "{output}");
    switch(&lab, "h1", &[]).map(drop)
}
