//! Tests the operator's commands, and changes of the configuration.

use std::fs;
use std::io::{Read, Write};
use std::thread;

use anyhow::Context;
use onemac_test_env::clients::tcp;
use onemac_test_env::{ClusterConfig, connect_from, warning_says};
use serde_json::Value;

use super::*;

const METRICS_PORT: u16 = 9946;
/// A restart must end within the lease, which can take more than a lab's usual one on a single CPU.
const RESTART_LEASE: &str = "6s";

/// Adds routes from which the kernel removes a VIP, however briefly that is missing.
fn add_routes_from_vips(host: &Host) -> Result<()> {
    host.netns().ip(&format!(
        "route add 198.51.100.0/24 via {} src {}\nroute add 2001:db8:99::/64 via {} src {}",
        addr::ROUTER4,
        addr::VIP4,
        addr::ROUTER6,
        addr::VIP6
    ))?;
    Ok(())
}

fn ensure_undisturbed(lab: &Lab, sessions: &mut [Session], stage: &str) -> Result<()> {
    lab.wait_settled()?;
    for session in sessions {
        session.exchange().context(stage.to_owned())?;
    }

    let routes = lab.host(1).netns().ip("route show table all proto boot")?;
    for vip in VIPS {
        let is_kept = routes.contains(&format!(" src {vip} "));
        ensure!(is_kept, "{vip} was removed {stage}:\n{routes}");
    }
    Ok(())
}

/// Verifies that `apply` and `reload` refuse this config, and name the procedure.
fn ensure_move_is_refused(lab: &Lab, config: &ClusterConfig) -> Result<()> {
    let host = lab.host(1);
    let active_text = fs::read_to_string(host.config_path())?;

    let file = lab.dir().join("moved.yaml");
    fs::write(&file, config.to_string())?;
    let apply = host.onemac(&["apply", "--force", &file.to_string_lossy()])?;

    host.write_config(config)?;
    let reload = host.onemac(&["reload"])?;
    fs::write(host.config_path(), active_text)?;

    for output in [apply, reload] {
        let names_procedure =
            output.stderr.contains("192.0.2.53") && output.stderr.contains("stop");
        ensure!(output.code != 0 && names_procedure, "{output:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn restart_and_reloads_keep_the_vips_and_their_connections() -> Result<()> {
    let with_ports =
        |ports: &str| plan(2, &format!("ports: [{}, {ports}]", tcp::PORT)).lease(RESTART_LEASE);
    let lab = build(&with_ports("9000"))?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _servers = start_servers(&lab)?;
    lab.start_echo_servers()?;
    start_agents(&lab)?;

    let mut sessions = open_sessions(&lab)?;
    add_routes_from_vips(h1)?;

    run(h1, &["restart"])?;
    run(h2, &["restart"])?;
    ensure_undisturbed(&lab, &mut sessions, "in the restarts")?;

    for ports in ["9000, 9001", "9000"] {
        let file = lab.dir().join("new.yaml");
        fs::write(&file, with_ports(ports).config.to_string())?;
        run(h2, &["apply", &file.to_string_lossy()])?;
        ensure_undisturbed(&lab, &mut sessions, &format!("with the ports {ports}"))?;
    }

    let active_active = Plan::hosts(2).link("relay").lease(RESTART_LEASE).config;
    ensure_move_is_refused(&lab, &active_active)?;
    ensure_undisturbed(&lab, &mut sessions, "in the refused change")?;

    drop(sessions);
    for host in [h2, h1] {
        ensure!(host.stop_agent()?.success());
        host.write_config(&active_active)?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;

    for vip in VIPS {
        ensure!(h1.interfaces_with(vip)? == ["onemac0"]);
    }
    ensure_move_is_refused(&lab, lab.config())
}

#[test]
#[ignore = "needs root"]
fn last_host_removes_the_vips_before_its_stopped_hook() -> Result<()> {
    let lab = build(&plan(2, ALL_PORTS))?;
    let host = lab.host(1);

    let script = format!("/bin/ip address >{}/$ONEMAC_ROLE", host.dir().display());
    let hook = format!("when: [active, stopped], user: root, command: [/bin/sh, -c, '{script}']");
    let keys = format!("{ALL_PORTS}, role_hooks: [{{ {hook} }}]");
    host.write_config(&plan(2, &keys).config)?;

    host.start_agent()?;
    wait_for_address(&lab, host, VIPS[0])?;
    lab.wait_active_hooks(host, "app")?;
    ensure!(host.stop_agent()?.success());

    for (role, has_vips) in [("active", true), ("stopped", false)] {
        let listing = fs::read_to_string(host.dir().join(role)).context(role)?;
        ensure!(listing.contains(" eth0"), "{role}: {listing}");

        for vip in VIPS {
            let is_listed = listing.contains(&format!(" {vip}/"));
            ensure!(is_listed == has_vips, "{role}: {listing}");
        }
    }
    Ok(())
}

fn json(host: &Host, arguments: &[&str]) -> Result<Value> {
    let output = run(host, &[arguments, &["--json"]].concat())?;
    Ok(serde_json::from_str(&output)?)
}

fn accepted_packets(host: &Host) -> Result<f64> {
    const SERIES: &str = r#"onemac_packets_total{cluster="lab",service="app",outcome="accepted"} "#;

    let metrics = run(host, &["metrics"])?;
    let count = metrics.lines().find_map(|line| line.strip_prefix(SERIES));
    let count = count.context("no packet counter")?;
    count
        .parse()
        .with_context(|| format!("not a number: {count}"))
}

fn ensure_packets_are_counted(lab: &Lab) -> Result<()> {
    let master = lab.host(1);
    for vip in VIPS {
        let before = accepted_packets(master)?;
        wait_served(lab, lab.clients(), &[vip], master)?;

        lab.wait_until("the packets to be counted", PATIENCE, || {
            Ok(accepted_packets(master)? > before)
        })?;
    }

    ensure!(accepted_packets(lab.host(2))? < 1.0);
    Ok(())
}

fn ensure_clients_are_listed(lab: &Lab) -> Result<()> {
    let listing = thread::scope(|scope| {
        let command = scope.spawn(|| json(lab.host(1), &["clients", "--duration", "3s"]));
        while !command.is_finished() {
            for vip in VIPS {
                fetch_tcp(
                    lab.clients(),
                    client_of(vip),
                    (vip, PORT).into(),
                    1,
                    PATIENCE,
                )?;
            }
            thread::sleep(Duration::from_millis(100));
        }
        command.join().expect("the command's thread panicked")
    })?;

    let rows = listing["clients"].as_array().context("no clients")?;
    for client in VIPS.map(client_of) {
        let row = rows.iter().find(|row| row["client"] == json!(client));
        let is_right = |row: &Value| row["service"] == "app" && row["hosts"] == json!(["h1"]);
        ensure!(row.is_some_and(is_right), "{client}: {listing}");
    }
    Ok(())
}

/// Returns whether a client gets the metrics at this address.
fn has_metrics(lab: &Lab, address: IpAddr) -> Result<bool> {
    let server = (address, METRICS_PORT).into();
    let connect = || connect_from(client_of(address), server, PATIENCE);
    let mut stream = lab.clients().within(connect)?;

    // The agent closes a connection that it refuses, which makes either call fail.
    let mut reply = String::new();
    let _ = stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n");
    let _ = stream.read_to_string(&mut reply);
    Ok(reply.contains("onemac_"))
}

/// Blocks the service's port at the master's IPv4 VIP, and verifies that the commands say so.
fn ensure_firewall_is_reported(lab: &Lab) -> Result<()> {
    let master = lab.host(1);
    let firewall = format!(
        "table inet closed {{ chain input {{ type filter hook input priority filter; \
         iifname eth0 ip daddr {} tcp dport {PORT} drop; }}; }}",
        addr::VIP4
    );
    master.netns().run("nft", &[&firewall])?;

    let lookup = json(master, &["owner", &client_of(VIPS[0]).to_string()])?;
    let verdict = &lookup["services"][0]["firewall"]["result"];
    ensure!(verdict == "dropped", "{lookup}");

    lab.wait_until("a warning about the firewall", PATIENCE, || {
        let status = master.status()?;
        Ok(warning_says(&status, "firewall-drops-traffic", "app"))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn commands_and_metrics_treat_the_addresses_as_vips() -> Result<()> {
    let mut plan = plan(2, &format!("ports: [{PORT}], protocols: [tcp]"));
    plan.config.more += &format!("metrics: {{ listen: '[::]:{METRICS_PORT}' }}\n");
    let lab = build(&plan)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let _servers = start_servers(&lab)?;
    start_agents(&lab)?;
    wait_healthy(&lab)?;

    let status = run(h2, &["status"])?;
    for vip in VIPS {
        ensure!(status.contains(&vip.to_string()), "{status}");

        let lookup = json(h1, &["owner", &client_of(vip).to_string()])?;
        let app = &lookup["services"][0];
        ensure!(app["owner"] == "h1", "{lookup}");
        ensure!(app["firewall"]["result"] == "passes", "{lookup}");
        ensure!(app["replies"]["result"] == "same_interface", "{lookup}");
    }

    ensure_packets_are_counted(&lab)?;
    ensure_clients_are_listed(&lab)?;

    lab.wait_until("metrics at the host's own address", PATIENCE, || {
        has_metrics(&lab, h1.v4().into())
    })?;
    for vip in VIPS {
        ensure!(!has_metrics(&lab, vip)?, "{vip} serves the metrics");
    }

    ensure_firewall_is_reported(&lab)
}
