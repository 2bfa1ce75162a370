//! Tests when connections that stay open for days are closed, and when they must survive.

mod cut_off;
mod drains;
mod panics;
mod proxies;
mod real_servers;
mod stops;
mod waking;

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, client_v4, client_v6};

fn plan(hosts: u8, link: &str, timing: &str, services: &str) -> Plan {
    let mut plan = Plan::hosts(hosts).link(link);
    plan.config.more += &format!("timing: {{ lease: 3s, {timing} }}\n");
    if !services.is_empty() {
        plan.config.more += &format!("services: [{services}]\n");
    }
    plan
}

fn start(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

/// Runs a onemac command that must succeed, and returns its output.
fn run(host: &Host, arguments: &[&str]) -> Result<String> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(output.stdout)
}

/// Opens idle connections over both IP versions. Returns those to h1, and the others.
fn open_sessions(lab: &Lab) -> Result<(Vec<Session>, Vec<Session>)> {
    let mut sessions = Vec::new();
    for client in [client_v4(30), client_v6(30)].concat() {
        sessions.push(Session::open(lab.clients(), (client, 0).into())?);
    }

    ensure!(
        sessions.iter().any(|session| session.host() == 1),
        "h1 has no client"
    );
    Ok(sessions
        .into_iter()
        .partition(|session| session.host() == 1))
}

fn ensure_alive(sessions: &mut [Session]) -> Result<()> {
    sessions.iter_mut().try_for_each(Session::exchange)
}

/// Checks that the clients are reset without having sent anything, and that h1's server knows too.
fn ensure_closed(lab: &Lab, sessions: &mut [Session]) -> Result<()> {
    for session in sessions {
        session.expect_reset()?;
    }
    lab.wait_until("the server to notice", PATIENCE, || {
        Ok(lab.host(1).echo_connections() == 0)
    })?;
    Ok(())
}
