//! Tests that clients which only wait learn that their host has failed. No client here sends
//! anything by itself.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::{EchoServer, PORT, Session};
use onemac_test_env::{
    AgentOptions, Host, Lab, Netns, Plan, RealServer, Vrrp, client_v4, client_v6,
};
use serde_json::Value;

use super::drains::start_with_late_peer;
use super::{PATIENCE, ensure_alive, open_sessions, plan, run, start};

/// The age at which the manual promises that a connection is known to the other hosts.
const LISTED_AGE: Duration = Duration::from_secs(20);
/// How long the hosts wait for a failed one, with the default `reset_after`.
const WAIT: Duration = Duration::from_secs(20);
/// With this, the wait would outlast any test.
const LONG_WAIT: &str = "reset_after: 10m";

const STANDBY: &str = "{ name: default, mode: single, hosts: [h1, h2], preempt: true }";
pub(super) const CUTTING: &str = "{ name: echo, ports: [7008], protocols: [tcp], mode: single, hosts: [h1, h2], \
    preempt: true, cut_connections: true }";

pub(super) fn ensure_reset(sessions: &mut [Session]) -> Result<()> {
    ensure!(!sessions.is_empty(), "there is no connection to reset");
    for session in sessions {
        session.expect_reset()?;
    }
    Ok(())
}

/// Returns the texts of a host's events about woken clients.
pub(super) fn woken_events(host: &Host) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for line in run(host, &["events", "--json"])?.lines() {
        let event: Value = serde_json::from_str(line)?;
        if event["kind"] == "connections_woken" {
            texts.push(event["text"].to_string());
        }
    }
    Ok(texts)
}

pub(super) fn ensure_one_event(host: &Host, connections: usize) -> Result<()> {
    let events = woken_events(host)?;
    let count = format!(" {connections} connections ");
    ensure!(
        matches!(&events[..], [text] if text.contains(&count)),
        "expected{count}in one event: {events:?}"
    );
    Ok(())
}

/// Opens ten connections that the router masquerades, behind a firewall that drops invalid packets.
fn open_masqueraded(lab: &Lab) -> Result<Vec<Session>> {
    let rules = "table ip test { \
        chain through { type filter hook forward priority 0; ct state invalid drop; }; \
        chain after { type nat hook postrouting priority 100; \
        ip saddr 198.18.1.0/24 masquerade; }; }";
    lab.router().run("nft", &[rules])?;

    let client = |last| (Ipv4Addr::new(198, 18, 1, last), 0).into();
    (1..=10)
        .map(|last| Session::open(lab.clients(), client(last)))
        .collect()
}

#[test]
#[ignore = "needs root"]
fn idle_clients_survive_a_pause_and_are_woken_after_a_power_cut() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", ""))?;
    let mut sessions = open_masqueraded(&lab)?;
    let number = sessions[0].host();
    let victim = lab.host(number.into());
    let survivor = lab.host((3 - number).into());

    let (on_h1, on_h2) = open_sessions(&lab)?;
    sessions.extend(on_h1.into_iter().chain(on_h2));
    let (mut lost, mut kept): (Vec<_>, Vec<_>) = sessions
        .into_iter()
        .partition(|session| session.host() == number);
    sleep(LISTED_AGE);

    victim.set_cable(false)?;
    sleep(WAIT / 2);
    victim.set_cable(true)?;
    lab.wait_settled()?;
    ensure_alive(&mut lost)?;

    let cut_at = Instant::now();
    victim.power_off()?;
    ensure_reset(&mut lost)?;
    let elapsed = cut_at.elapsed();
    println!("all {} clients were reset after {elapsed:.1?}", lost.len());

    ensure!(elapsed >= WAIT, "the host got only {elapsed:?} to return");
    ensure_alive(&mut kept)?;
    ensure_one_event(survivor, lost.len())?;
    ensure!(woken_events(survivor)?.iter().all(|e| !e.contains("198.")));
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn keepalived_leaves_idle_clients_waiting() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    lab.start_echo_servers()?;
    let _keepalived = Vrrp::every(1000).start(lab.hosts())?;
    let open = |client: IpAddr| Session::open(lab.clients(), (client, 0).into());
    let sessions: Result<Vec<_>> = client_v4(30).into_iter().map(open).collect();
    let mut sessions = sessions?;

    lab.host(1).power_off()?;
    sleep(Duration::from_secs(30));

    ensure!(open(client_v4(1)[0])?.host() == 2, "there was no failover");
    sessions.iter_mut().try_for_each(Session::expect_silence)
}

#[test]
#[ignore = "needs root"]
fn clients_of_two_hosts_that_fail_together_are_woken_in_relay_mode() -> Result<()> {
    let lab = start(&plan(4, "relay", "", ""))?;
    let (mut lost, others) = open_sessions(&lab)?;
    let (on_h2, mut kept): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|session| session.host() == 2);
    lost.extend(on_h2);
    sleep(LISTED_AGE);

    lab.host(1).power_off()?;
    lab.host(2).power_off()?;
    ensure_reset(&mut lost)?;
    ensure_alive(&mut kept)
}

#[test]
#[ignore = "needs root"]
fn clients_of_a_published_port_are_woken_even_on_the_standby() -> Result<()> {
    const CONTAINER: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 2);
    const GREETING: u8 = 77;

    let lab = start(&plan(2, "unicast", "", STANDBY))?;
    let h1 = lab.host(1).netns();
    let container = Netns::create(&format!("{}-container", lab.prefix()))?;
    h1.ip(&format!(
        "link add guest type veth peer name eth0 netns {}\n\
         addr add 172.17.0.1/24 dev guest\nlink set guest up",
        container.name()
    ))?;
    container.ip(&format!(
        "link set eth0 up\naddr add {CONTAINER}/24 dev eth0\nroute add default via 172.17.0.1"
    ))?;
    let _server = EchoServer::start(&container, GREETING, &[CONTAINER.into()])?;

    let rules = format!(
        "table ip test {{ chain before {{ type nat hook prerouting priority -100; \
         tcp dport {PORT} dnat to {CONTAINER}; }}; }}"
    );
    h1.run("nft", &[&rules])?;
    h1.run("sysctl", &["net.ipv4.ip_forward=1"])?;

    let h2 = lab.host(2);
    let mut sessions = vec![Session::open(h2.netns(), (h2.v4(), 0).into())?];
    for client in client_v4(10) {
        sessions.push(Session::open(lab.clients(), (client, 0).into())?);
    }
    ensure!(sessions.iter().all(|session| session.host() == GREETING));
    sessions.push(Session::open(h2.netns(), (h2.v6(), 0).into())?);
    sleep(LISTED_AGE);

    lab.host(1).power_off()?;
    ensure_reset(&mut sessions)?;
    ensure_one_event(h2, sessions.len())
}

/// An address of h1 whose sockets do not show the VIP.
const INNER: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2);

/// Opens connections that h1 must translate to [`INNER`], calls `meanwhile`, and cuts h1's power.
fn ensure_translated_clients_are_woken(
    lab: &Lab,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<()> {
    const GREETING: u8 = 77;

    let h1 = lab.host(1).netns();
    h1.ip(&format!("addr add {INNER}/128 dev lo nodad"))?;
    let _server = EchoServer::start(h1, GREETING, &[INNER.into()])?;

    let mut sessions = Vec::new();
    for client in client_v6(10) {
        sessions.push(Session::open(lab.clients(), (client, 0).into())?);
    }
    ensure!(sessions.iter().all(|session| session.host() == GREETING));

    meanwhile()?;
    ensure_alive(&mut sessions)?;
    sleep(LISTED_AGE);

    lab.host(1).power_off()?;
    ensure_reset(&mut sessions)?;
    ensure_one_event(lab.host(2), sessions.len())
}

#[test]
#[ignore = "needs root"]
fn clients_that_ip6tables_legacy_translates_are_woken() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", STANDBY))?;
    let rule = format!("-t nat -A PREROUTING -p tcp --dport {PORT} -j DNAT --to {INNER}");
    let arguments = Vec::from_iter(rule.split(' '));
    lab.host(1).netns().run("ip6tables-legacy", &arguments)?;

    ensure_translated_clients_are_woken(&lab, || Ok(()))
}

/// The restarted agent has never seen the DNAT chain. The other chain keeps the translation going.
#[test]
#[ignore = "needs root"]
fn translated_clients_are_woken_after_their_rule_is_gone() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", STANDBY))?;
    let h1 = lab.host(1);
    let rules = format!(
        "table ip6 published {{ chain before {{ type nat hook prerouting priority -100; \
         tcp dport {PORT} dnat to {INNER}; }}; }}; \
         table ip6 other {{ chain after {{ type nat hook postrouting priority 100; }}; }}"
    );
    h1.netns().run("nft", &[&rules])?;

    ensure_translated_clients_are_woken(&lab, || {
        h1.netns().run("nft", &["delete table ip6 published"])?;
        run(h1, &["restart"])?;
        lab.wait_settled()?;
        Ok(())
    })
}

/// The only NAT rules here are onemac's own.
#[test]
#[ignore = "needs root"]
fn clients_of_a_director_with_snat_are_woken() -> Result<()> {
    const GREETING: u8 = 77;

    let service = format!(
        "{{ name: echo, ports: [{PORT}], protocols: [tcp], mode: single, hosts: [h1, h2], \
         preempt: true, backends: {{ method: nat, snat: true, \
         servers: [{{ address: 10.77.0.151 }}] }} }}"
    );
    let lab = Lab::build(&plan(2, "unicast", "", &service).with_gossip_network())?;
    let real_server = RealServer::start_behind_directors(&lab, 1)?;
    let _server = EchoServer::start(real_server.netns(), GREETING, &[real_server.v4()])?;
    lab.start_agents()?;
    lab.wait_settled()?;

    let mut sessions = Vec::new();
    for client in client_v4(10) {
        sessions.push(Session::open(lab.clients(), (client, 0).into())?);
    }
    sleep(LISTED_AGE);

    lab.host(1).power_off()?;
    ensure_reset(&mut sessions)?;
    ensure_one_event(lab.host(2), sessions.len())
}

#[test]
#[ignore = "needs root"]
fn cut_connections_are_woken_at_once_and_leave_no_conntrack_entry() -> Result<()> {
    let lab = start(&plan(2, "relay", LONG_WAIT, CUTTING))?;
    let h2 = lab.host(2);
    let (mut sessions, _) = open_sessions(&lab)?;

    // An answer would end the entry that a tickle has left, so one client gets no segment.
    let blocked = sessions.remove(0);
    let port = blocked.client().port();
    let address = blocked.client().ip();
    let drop_tickles = format!(
        "table inet test {{ chain in {{ type filter hook input priority 0; \
         ip daddr {address} tcp dport {port} counter drop; }}; }}"
    );
    lab.clients().run("nft", &[&drop_tickles])?;

    // This turns conntrack on, and drops the SYN-ACKs of the others, as a hypervisor's firewall does.
    let drop_invalid = format!(
        "table inet test {{ chain out {{ type filter hook output priority 0; \
         ip daddr {address} accept; meta l4proto tcp ct state invalid drop; }}; }}"
    );
    h2.netns().run("nft", &[&drop_invalid])?;
    sleep(LISTED_AGE);

    lab.host(1).power_off()?;
    ensure_reset(&mut sessions)?;
    lab.wait_until("the blocked client to be tickled", PATIENCE, || {
        let rules = lab.clients().run("nft", &["list table inet test"])?;
        Ok(!rules.contains("packets 0 "))
    })?;

    let entries = h2.netns().run("conntrack", &["-L"])?;
    ensure!(!entries.contains(&format!("={address} ")), "{entries}");
    ensure_one_event(h2, sessions.len() + 1)
}

/// Cuts the power, and starts an agent that sees another boot.
fn reboot(lab: &Lab, host: &Host) -> Result<()> {
    let boot_id = lab.dir().join("boot_id");
    fs::write(&boot_id, "00000000-0000-4000-8000-000000000001\n")?;
    host.power_off()?;
    host.boot()?;
    host.start_agent_with(AgentOptions {
        boot_id: Some(boot_id),
        ..AgentOptions::default()
    })
}

#[test]
#[ignore = "needs root"]
fn clients_are_woken_after_a_quick_reboot() -> Result<()> {
    let lab = start(&plan(2, "unicast", LONG_WAIT, ""))?;
    let h1 = lab.host(1);
    let (mut lost, mut kept) = open_sessions(&lab)?;
    sleep(LISTED_AGE);

    // A new agent in the same boot still has the connections.
    h1.kill_agent();
    h1.start_agent()?;
    lab.wait_settled()?;
    ensure_alive(&mut lost)?;
    ensure!(woken_events(lab.host(2))?.is_empty());

    reboot(&lab, h1)?;
    ensure_reset(&mut lost)?;
    ensure_alive(&mut kept)?;
    ensure_one_event(lab.host(2), lost.len())
}

/// h1 keeps older connections in all of the slices of h2.
#[test]
#[ignore = "needs root"]
fn clients_are_woken_beside_old_connections() -> Result<()> {
    let (lab, mut kept) = start_with_late_peer(&plan(2, "unicast", LONG_WAIT, ""))?;
    let (_on_h1, mut lost) = open_sessions(&lab)?;
    sleep(LISTED_AGE);

    reboot(&lab, lab.host(2))?;
    ensure_reset(&mut lost)?;
    ensure_alive(&mut kept)
}

/// The service cuts its connections, so that anything that looked like a failure would wake them.
#[test]
#[ignore = "needs root"]
fn restart_and_stop_wake_no_client() -> Result<()> {
    let lab = start(&plan(2, "unicast", "", CUTTING))?;
    let h1 = lab.host(1);
    let (mut sessions, _) = open_sessions(&lab)?;
    sleep(LISTED_AGE);

    run(h1, &["restart"])?;
    ensure_alive(&mut sessions)?;

    ensure!(h1.stop_agent()?.success());
    ensure_reset(&mut sessions)?;

    h1.start_agent()?;
    lab.wait_settled()?;
    let events = woken_events(lab.host(2))?;
    ensure!(events.is_empty(), "{events:?}");
    Ok(())
}
