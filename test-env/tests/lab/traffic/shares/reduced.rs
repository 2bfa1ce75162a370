//! Tests `slow_start` and `balance: load`, and how they are shown.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::clients::tcp::{self, ConnectionPool};
use onemac_test_env::{AgentOptions, Host, Lab, Plan};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_mins(2);
/// The hosts share their files, so a harmless sysctl whose default is 0 holds the load signal.
const SIGNAL: &str = "net/ipv4/tcp_orphan_retries";

#[test]
#[ignore = "needs root"]
fn slow_start_breaks_no_connection_and_causes_two_events() -> Result<()> {
    let lab = start("slow_start: 9s")?;
    succeed(lab.host(2), &["drain"])?;
    lab.wait_settled()?;
    let connections = ConnectionPool::open(&lab, 20)?;
    let before = count_moves(lab.host(2))?;

    succeed(lab.host(2), &["resume"])?;
    wait_for_reason(&lab, &json!("slow-start"))?;
    let prober = Prober::new(lab.clients(), 20, 20);
    lab.wait_until("the ramp has ended", LIMIT, || {
        let log = prober.udp().unwrap();
        log.ensure_answered_once("during the ramp").unwrap();
        Ok(succeed(lab.host(2), &["events"])?.contains("match the weights again"))
    })?;

    assert_eq!(second_host(&lab)?["slices"]["main"], 512);
    assert_eq!(count_moves(lab.host(2))? - before, 2);
    connections.close()?.ensure_unbroken("after the ramp")
}

#[test]
#[ignore = "needs root"]
fn start_begins_a_ramp_but_restart_does_not() -> Result<()> {
    let lab = start("slow_start: 9s")?;
    let host = lab.host(2);
    host.stop_agent()?;
    let start_unit = || {
        host.start_agent_with(AgentOptions {
            environment: vec![("NOTIFY_SOCKET".into(), host.dir().join("notify").into())],
            ..AgentOptions::default()
        })
    };
    start_unit()?;
    wait_for_reason(&lab, &json!("slow-start"))?;
    wait_for_reason(&lab, &Value::Null)?;

    succeed(host, &["restart"])?;
    lab.wait_settled()?;
    assert_eq!(second_host(&lab)?["slices"]["main"], 512);

    // This is how systemd restarts the agent.
    host.signal_agent(Signal::SIGINT)?;
    host.wait_agent_exit(LIMIT)?;
    start_unit()?;
    lab.wait_settled()?;
    assert_eq!(second_host(&lab)?["slices"]["main"], 512);

    // With an invalid config file, the agent hands over before it is restarted.
    fs::write(host.config_path(), "")?;
    host.signal_agent(Signal::SIGINT)?;
    host.wait_agent_exit(LIMIT)?;
    host.write_config(lab.config())?;
    start_unit()?;
    lab.wait_settled()?;
    assert_eq!(second_host(&lab)?["slices"]["main"], 512);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn overloaded_host_sheds_clients_until_its_signal_is_invalid() -> Result<()> {
    let command = format!("[/bin/cat, /proc/sys/{SIGNAL}]");
    let lab = start(&format!(
        "balance: load, load_signal: {{ command: {command} }}"
    ))?;
    let connections = ConnectionPool::open(&lab, 20)?;

    lab.host(2).netns().sysctl(&[(SIGNAL, "5")])?;
    wait_for_reason(&lab, &json!("load"))?;
    lab.wait_settled()?;
    assert!(second_host(&lab)?["slices"]["main"].as_u64() < Some(512));

    let status = lab.host(1).onemac(&["status"])?.stdout;
    ensure!(
        status.contains("weight reduced to") && status.contains("(overload)"),
        "{status}"
    );
    let metrics = succeed(lab.host(1), &["metrics"])?;
    ensure!(
        metrics.contains(r#"host="h2",service="main",reason="load"} 1"#),
        "{metrics}"
    );

    lab.host(2).netns().sysctl(&[(SIGNAL, "200")])?;
    wait_for_reason(&lab, &Value::Null)?;
    connections
        .close()?
        .ensure_unbroken("after the share has returned")
}

/// Starts two hosts whose service `main` has these further keys.
fn start(keys: &str) -> Result<Lab> {
    let mut plan = Plan::hosts(2).lease("3s");
    let ports = [53, tcp::PORT];
    plan.config.more +=
        &format!("services: [{{ name: main, protocols: [tcp, udp], ports: {ports:?}, {keys} }}]\n");

    let lab = Lab::start(&plan)?;
    lab.start_echo_servers()?;
    wait_for_reason(&lab, &Value::Null)?;
    Ok(lab)
}

fn succeed(host: &Host, arguments: &[&str]) -> Result<String> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{output:?}");
    Ok(output.stdout)
}

/// Returns the status of h2, as h1 sees it.
fn second_host(lab: &Lab) -> Result<Value> {
    Ok(lab.host(1).status()?["hosts"][1].take())
}

fn wait_for_reason(lab: &Lab, reason: &Value) -> Result<()> {
    lab.wait_until(
        &format!("the share of h2 has the reason {reason}"),
        LIMIT,
        || Ok(second_host(lab)?["services"]["main"]["reduced_share"]["reason"] == *reason),
    )?;
    Ok(())
}

fn count_moves(host: &Host) -> Result<usize> {
    Ok(succeed(host, &["events", "--json"])?
        .matches("slices_moved")
        .count())
}
