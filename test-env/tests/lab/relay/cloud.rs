//! Follows docs/how-to/routed-clouds.md in a model of a routed cloud.
//!
//! No frame passes between the hosts. The router answers ARP for every address and routes between
//! them, and the ports filter by source address. The floating address is a route, which the role
//! hook changes.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::tcp::ConnectionPool;
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Host, Lab, addr, client_v4};

use super::{VIPS, plan, wait_clean, wait_for_segment_check, wait_reset, wait_warning};

const GUIDE: &str = include_str!("../../../../docs/how-to/routed-clouds.md");
const HOOK: &str = "/usr/local/sbin/claim-vip";

fn start() -> Result<Lab> {
    let lab = Lab::build(&plan(2))?;
    let services = GUIDE
        .split_once("\nservices:\n")
        .and_then(|(_, rest)| rest.split_once("```"));
    let hook = lab.dir().join("claim-vip");
    let mut config = lab.config().clone();
    config.more += "services:\n";
    config.more += &services
        .context("the guide has no services")?
        .0
        .replace(HOOK, &hook.to_string_lossy());
    // The hosts share a file system, so the hook finds its host's addresses in the network
    // namespace.
    let script = format!(
        "#!/bin/sh -e\nset -- $(ip -o address show dev eth0 scope global | sed 's|.*inet6* \\([^/]*\\)/.*|\\1|')\n\
         ip -n {router} route replace {} via $1\nip -n {router} route replace {} via $2\n",
        VIPS[0],
        VIPS[1],
        router = lab.router().name()
    );
    fs::write(&hook, script)?;
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755))?;
    lab.switch().partition(&["h1"], &["h2"], "")?;
    lab.switch().filter_source_addresses(lab.hosts())?;
    lab.router().sysctl(&[
        ("net.ipv4.conf.eth0.proxy_arp_pvlan", "1"),
        ("net.ipv4.neigh.eth0.proxy_delay", "0"),
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    lab.start_nameservers()?;
    lab.start_echo_servers()?;
    lab.host(1).start_agent()?;
    lab.wait_served("by the first host", &["h1"])?;
    lab.host(2).start_agent()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn run(host: &Host, arguments: &[&str]) -> Result<()> {
    let output = host.onemac(arguments)?;
    ensure!(
        output.code == 0,
        "{arguments:?} on {}: {output:?}",
        host.name()
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn floating_address_follows_a_drain_and_a_failure_without_warnings() -> Result<()> {
    let lab = start()?;
    wait_for_segment_check();
    lab.wait_served("by the active host", &["h1"])?;
    wait_clean(&lab, "routed")?;
    lab.hosts()
        .iter()
        .try_for_each(|host| run(host, &["doctor"]))?;

    let pool = ConnectionPool::open(&lab, 20)?;
    run(lab.host(1), &["drain"])?;
    wait_reset(&lab, &pool)?;
    run(lab.host(1), &["drain", "--wait"])?;
    lab.wait_served("after the drain", &["h2"])?;
    run(lab.host(1), &["resume"])?;
    wait_clean(&lab, "routed")?;

    lab.host(2).power_off()?;
    lab.wait_served("after the failure", &["h1"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn floating_address_on_the_standby_is_reported_and_not_relayed() -> Result<()> {
    let lab = start()?;
    lab.router().ip(&format!(
        "route replace {} via {}",
        VIPS[0],
        lab.host(2).v4()
    ))?;
    let _clients = super::prober(&lab).watch(super::EVERY)?;
    wait_warning(
        &lab,
        lab.host(1),
        &[
            "h2: the network routes VIP traffic to this host",
            "role hook",
        ],
    )?;

    // A real cloud ignores MAC addresses, and would return every relayed packet to the standby.
    let (capture, clients) = (Capture::start(lab.host(2).netns(), "eth0")?, client_v4(100));
    let is_request = |data: &[u8]| {
        frames::addresses(data).is_some_and(|(from, to)| clients.contains(&from) && to == VIPS[0])
    };
    let count =
        |outgoing| capture.count(|frame| frame.outgoing == outgoing && is_request(&frame.data));
    lab.wait_until("requests to reach the standby", super::PATIENCE, || {
        Ok(count(false) >= 20)
    })?;
    ensure!(count(true) == 0, "the standby relays");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn added_vip_is_refused_only_for_another_reply_than_the_routers() -> Result<()> {
    let lab = start()?;
    let h1 = lab.host(1);
    let original = fs::read_to_string(h1.config_path())?;
    let add_vip = |vip: &str| {
        let last = format!("\"{}\"", addr::VIP6);
        let edited = original.replace(&last, &format!("{last}, '{vip}'"));
        fs::write(h1.config_path(), edited)
    };

    // Linux's proxy ARP ignores probes, so the router gets the addresses that it should answer for.
    let free = ["192.0.2.97", "2001:db8:0:1::97", "192.0.2.98"];
    let taken = addr::NEIGHBOUR4.to_string();
    for address in free.iter().chain([&taken.as_str()]) {
        let command = format!("address add {address} dev eth0 nodad");
        lab.router().ip(&command)?;
    }

    for (vip, user) in [
        (taken, addr::NEIGHBOUR_MAC),
        (addr::ROUTER4.to_string(), addr::ROUTER_MAC),
    ] {
        add_vip(&vip)?;
        let output = h1.onemac(&["reload"])?;
        let refusal = format!("{vip} is already used by the machine {user}");
        ensure!(
            output.code == 1 && output.stderr.contains(&refusal),
            "{output:?}"
        );
    }

    let note = |vip| format!("ignored the router's reply for {vip}");
    let file = h1.config_path().display().to_string();
    for (vip, command) in [(free[0], &["apply", &file][..]), (free[1], &["reload"])] {
        add_vip(vip)?;
        let output = h1.onemac(command)?;
        ensure!(
            output.code == 0 && output.stdout.contains(&note(vip)),
            "{output:?}"
        );
    }

    add_vip(free[2])?;
    h1.signal_agent(Signal::SIGHUP)?;
    lab.wait_until("the note in the log", super::PATIENCE, || {
        Ok(h1.agent_log(20).contains(&note(free[2])))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn routers_second_address_is_refused_on_an_ordinary_network() -> Result<()> {
    const SECOND_ADDRESS: &str = "192.0.2.97";
    let mut plan = plan(2);
    plan.config.more += "services: [{ name: default, mode: single, \
                         role_hooks: [{ when: [active], command: [/bin/true] }] }]\n";
    let lab = Lab::build(&plan)?;
    lab.router()
        .ip(&format!("address add {SECOND_ADDRESS} dev eth0"))?;
    lab.start_agents()?;

    let h1 = lab.host(1);
    lab.wait_until("the relay test to pass", super::PATIENCE, || {
        let status = h1.status()?;
        let mut hosts = status["hosts"].as_array().into_iter().flatten();
        Ok(hosts.any(|host| host["relay_test"] == "passed"))
    })?;

    let last = format!("\"{}\"", addr::VIP6);
    let original = fs::read_to_string(h1.config_path())?;
    let edited = original.replace(&last, &format!("{last}, {SECOND_ADDRESS}"));
    fs::write(h1.config_path(), edited)?;

    let output = h1.onemac(&["reload"])?;
    ensure!(output.stderr.contains("is already used"), "{output:?}");
    Ok(())
}
