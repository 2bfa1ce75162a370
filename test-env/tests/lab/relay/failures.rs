//! Failures of the receiving host, of its agent and of its service.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Frame, Host, Lab, addr};

use super::{EVERY, PATIENCE, VIPS, plan, prober, router_uses};

/// Cuts the power of the host that receives the traffic of one VIP.
fn power_cut(hosts: u8, victim: u8) -> Result<()> {
    let lab = Lab::start(&plan(hosts))?;
    lab.start_echo_servers()?;
    let names: Vec<String> = lab.hosts().iter().map(Host::name).collect();
    let all: Vec<&str> = names.iter().map(String::as_str).collect();
    lab.wait_served("before", &all)?;
    let (host, vip) = (lab.host(victim.into()), VIPS[usize::from(victim) - 1]);
    lab.wait_until("the router uses the victim", PATIENCE, || {
        router_uses(&lab, vip, host)
    })?;
    let pool = ConnectionPool::open_with(lab.clients(), Load::with_connections(60))?;
    lab.wait_until("all are connected", PATIENCE, || {
        Ok(pool.connections().iter().all(|it| it.answered > 0))
    })?;
    let watch = prober(&lab).watch(EVERY)?;

    let cut = Instant::now();
    host.power_off()?;
    lab.wait_settled()?;
    // Only an announcement can have done this, because the router takes much longer to give up on
    // an entry.
    let successor = lab.host(usize::from(victim % hosts) + 1);
    lab.wait_until("the router uses the next host", EVERY * 30, || {
        router_uses(&lab, vip, successor)
    })?;
    let survivors: Vec<&str> = all
        .iter()
        .copied()
        .filter(|name| *name != host.name())
        .collect();
    lab.wait_served("after the power cut", &survivors)?;
    let log = watch.stop_when_served()?;
    log.ensure_no_duplicates("during the failover")?;
    let (time, hit) = log
        .recovery_time(cut)
        .context("some clients were never served again")?;
    eprintln!("{hit} clients lost queries; the last was served again after {time:?}");
    let before = pool.connections();
    lab.wait_until("the other hosts' connections continue", PATIENCE, || {
        let mut kept = pool
            .connections()
            .into_iter()
            .zip(&before)
            .filter(|(it, _)| it.host != Some(victim));
        Ok(kept.all(|(now, before)| now.ended.is_none() && now.answered > before.answered))
    })?;

    host.power_on()?;
    lab.switch().make_strict(lab.hosts())?;
    lab.wait_settled()?;
    lab.wait_served("after the return", &all)?;
    ensure!(!lab.switch().saw_spoofed_mac()?);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn two_hosts_survive_power_cut_of_ipv4_receiver() -> Result<()> {
    power_cut(2, 1)
}

#[test]
#[ignore = "needs root"]
fn four_hosts_survive_power_cut_of_ipv6_receiver() -> Result<()> {
    power_cut(4, 2)
}

#[test]
#[ignore = "needs root"]
fn hung_receiver_is_replaced_without_duplicates() -> Result<()> {
    let lab = Lab::start(&plan(3))?;
    let watch = prober(&lab).watch(EVERY)?;
    lab.host(1).signal_agent(Signal::SIGSTOP)?;
    lab.wait_until("the router uses h2", PATIENCE, || {
        router_uses(&lab, addr::VIP4.into(), lab.host(2))
    })?;
    lab.wait_served("while h1 hangs", &["h2", "h3"])?;
    // h1 must not answer ARP without a lease.
    let replies = Capture::start(lab.router(), "eth0")?;
    lab.router().ip("neigh flush dev eth0")?;
    lab.wait_served("after a new ARP request", &["h2", "h3"])?;
    let from_h1 = |frame: &&Frame| {
        frames::mac_addresses(&frame.data)
            .is_some_and(|(from, _)| from == frames::mac(&lab.host(1).mac()))
    };
    let claims_vip = |frame: &Frame| {
        frames::arp(&frame.data).is_some() && frame.data[28..32] == addr::VIP4.octets()
    };
    let claims: Vec<Frame> = replies.stop()?.into_iter().filter(claims_vip).collect();
    ensure!(
        !claims.is_empty() && claims.iter().find(from_h1).is_none(),
        "{claims:?}"
    );
    lab.host(1).signal_agent(Signal::SIGCONT)?;
    lab.wait_served("afterwards", &["h1", "h2", "h3"])?;
    watch.stop()?.ensure_no_duplicates("while h1 hung")
}

fn failed_check(hosts: u8) -> Result<()> {
    let mut plan = plan(hosts);
    plan.config.more += "services:\n  - { name: dns, ports: [53], protocols: [udp, tcp], \
                         affinity: client-port, early_takeover: false, \
                         check: { type: dns, query: example.org, record: TXT, \
                         interval: 1s, timeout: 1s, fall: 2, rise: 1 } }\n";
    let lab = Lab::start(&plan)?;
    let served_by = |count: usize| {
        lab.wait_until("all clients are served", PATIENCE, || {
            let log = prober(&lab).udp()?;
            log.ensure_answered_once("with a health check")?;
            Ok(log.shares().len() == count)
        })
    };
    served_by(hosts.into())?;
    lab.host(1).kill_nameserver();
    served_by(usize::from(hosts) - 1)?;
    lab.host(1).start_nameserver()?;
    served_by(hosts.into()).map(drop)
}

#[test]
#[ignore = "needs root"]
fn failed_check_moves_clients_with_two_hosts() -> Result<()> {
    failed_check(2)
}

#[test]
#[ignore = "needs root"]
fn failed_check_moves_clients_with_four_hosts() -> Result<()> {
    failed_check(4)
}

/// With two hosts, only the client frames at the receiver show that the other host is the one that
/// probes do not reach.
#[test]
#[ignore = "needs root"]
fn unreachable_host_of_a_pair_releases_its_slices() -> Result<()> {
    cut_off_from_ipv4_vip(2, "h2")
}

/// This takes a third host, because in a pair no host would see a client.
#[test]
#[ignore = "needs root"]
fn unreachable_receiver_releases_its_slices() -> Result<()> {
    cut_off_from_ipv4_vip(3, "h1")
}

/// Keeps the packets for the IPv4 VIP, whose receiver is h1, from one host for a while.
fn cut_off_from_ipv4_vip(hosts: u8, victim: &str) -> Result<()> {
    let lab = Lab::start(&plan(hosts))?;
    let all = &["h1", "h2", "h3"][..hosts.into()];
    let others = Vec::from_iter(all.iter().copied().filter(|name| *name != victim));
    lab.wait_served("before", all)?;
    let watch = prober(&lab).watch(EVERY)?;

    drop_at_switch(&lab, &format!("oifname {victim} ip daddr {}", addr::VIP4))?;
    lab.wait_served("during the fault", &others)?;

    repair_switch(&lab)?;
    lab.wait_served("after the repair", all)?;
    watch.stop()?.ensure_no_duplicates("through the fault")
}
