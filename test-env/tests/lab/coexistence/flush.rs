//! Tests that `nft flush ruleset` on one host does not affect the clients of the other hosts. In
//! relay mode, that holds only for a host that is not a receiver, so the doctor advises against it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    BackgroundSender, Host, Lab, PATIENCE, Plan, Server, Snapshot, addr, ensure_on_time,
    neighbour_v4, owned_slices,
};
use serde_json::Value;

use super::support::*;

const LOAD: Load = Load {
    v4: 30,
    v6: 30,
    interval: Duration::from_millis(40),
};
/// The beginning of Debian's `/etc/nftables.conf`.
const RELOAD: &str =
    "flush ruleset; table inet filter { chain input { type filter hook input priority filter; }; }";

fn wait_rules(lab: &Lab, host: &Host) -> Result<()> {
    lab.wait_until("the rules", PATIENCE, || {
        Ok(host
            .netns()
            .run("nft", &["list", "tables"])?
            .contains("onemac"))
    })
    .map(drop)
}

/// Runs `disturb` under TCP and UDP traffic. No connection may break, no query may get two replies,
/// and the switch must not learn the cluster MAC.
fn ensure_unnoticed(
    lab: &Lab,
    connections: &mut [Connection],
    disturb: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut switch = lab.switch().watch(lab.dir())?;
    let clients = Clients::start(lab.clients(), LOAD)?;
    // This generator sends from the unicast cluster MAC, which the other link modes do not use.
    let _chatter =
        (!lab.config().more.contains("link:")).then(|| BackgroundSender::start(lab.host(1)));
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let talk = |connection: &mut Connection| {
            while !is_over.load(Ordering::Relaxed) {
                connection.transfer(10)?;
                thread::sleep(Duration::from_millis(20));
            }
            connection.transfer(10)
        };
        let talkers: Vec<_> = connections
            .iter_mut()
            .map(|it| scope.spawn(move || talk(it)))
            .collect();
        let disturbed = disturb().and_then(|()| {
            let from = Instant::now();
            lab.wait_until("replies to all clients", PATIENCE, || {
                Ok(clients.all_answered_since(from))
            })
        });
        is_over.store(true, Ordering::Relaxed);
        talkers
            .into_iter()
            .try_for_each(|talker| talker.join().expect("a client panicked"))
            .and(disturbed)
    })?;
    let results = clients.stop()?;
    eprintln!("{} queries, {} lost", results.sent(), results.lost());
    results.ensure_no_duplicates("around a flush")?;
    let sightings = switch.changes_for_mac(addr::CLUSTER_MAC)?;
    ensure!(
        sightings.is_empty(),
        "the switch learned the cluster MAC: {sightings:?}"
    );
    Ok(())
}

/// Loads `firewall` on one host twenty times.
fn ensure_reloads_are_harmless(plan: &Plan, number: usize, firewall: &str) -> Result<()> {
    let lab = Lab::build(plan)?;
    lab.start_responders()?;
    let _servers = serve(&lab)?;
    let host = lab.host(number);
    let (incarnation, slices) = (host.incarnation()?, owned_slices(&host.status()?)?);
    ensure_unnoticed(&lab, &mut connect_clients(&lab)?, || {
        (0..20).try_for_each(|_| {
            host.netns().run("nft", &[firewall])?;
            thread::sleep(Duration::from_millis(150));
            wait_rules(&lab, host)
        })
    })?;
    let kept = (host.incarnation()?, owned_slices(&host.status()?)?) == (incarnation, slices);
    ensure_on_time!(
        kept,
        "h{number} gave its slices up:\n{}",
        host.agent_log(30)
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn twenty_reloads_reset_no_connection_and_duplicate_no_reply() -> Result<()> {
    retry_on_disturbance(|| ensure_reloads_are_harmless(&two_host_plan(""), 1, RELOAD))
}

/// h1 and h2 are the receivers.
#[test]
#[ignore = "needs root"]
fn relay_reloads_are_harmless_on_a_host_that_is_no_receiver() -> Result<()> {
    let plan = Plan::hosts(3).link("relay");
    retry_on_disturbance(|| ensure_reloads_are_harmless(&plan, 3, RELOAD))
}

#[test]
#[ignore = "needs root"]
fn relay_reloads_are_harmless_on_a_receiver_after_the_doctors_advice() -> Result<()> {
    let plan = Plan::hosts(2).link("relay");
    let firewall = follow_advice(&plan)?;
    retry_on_disturbance(|| ensure_reloads_are_harmless(&plan, 1, &firewall))
}

/// Returns [`RELOAD`] with the change that the doctor advises.
fn follow_advice(plan: &Plan) -> Result<String> {
    let lab = Lab::build(plan)?;
    let advice = advice_about(lab.host(1), RELOAD)?.context("the doctor has missed the flush")?;
    let replacement = advice.split('`').nth(1).context("no command")?;

    let firewall = RELOAD.replace("flush ruleset", replacement);
    let advice = advice_about(lab.host(1), &firewall)?;
    ensure!(advice.is_none(), "the doctor still advises: {advice:?}");
    Ok(firewall)
}

/// Returns the doctor's advice about a flush, with `firewall` in the host's `/etc/nftables.conf`.
fn advice_about(host: &Host, firewall: &str) -> Result<Option<String>> {
    let file = host.dir().join("nftables.conf");
    std::fs::write(&file, firewall)?;

    // Each command on a host has a mount namespace of its own.
    let script = format!(
        "mount --bind {} /etc/nftables.conf; {} doctor --json --host {} {} || true",
        file.display(),
        host.binary_path()?.display(),
        host.name(),
        host.config_path().display()
    );
    let report: Value = serde_json::from_str(&shell(host.netns(), &script)?)?;

    let findings = report["findings"].as_array().context("no findings")?;
    let note = findings
        .iter()
        .find(|finding| finding["what"] == "/etc/nftables.conf has `flush ruleset` in line 1");
    Ok(note.and_then(|note| note["do"].as_str()).map(String::from))
}

#[test]
#[ignore = "needs root"]
fn doctor_accepts_a_flush_with_flooding() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let advice = advice_about(lab.host(1), RELOAD)?;
    ensure!(advice.is_none(), "the doctor advises: {advice:?}");
    Ok(())
}

/// Flushes h1's rules while its agent cannot restore them, and leaves the host in that state for a
/// while.
fn ensure_fenced_without_agent(plan: &Plan, signal: Signal) -> Result<(Lab, Vec<Server>)> {
    let lab = Lab::build(plan)?;
    lab.start_responders()?;
    let servers = serve(&lab)?;
    let mut connections = connect_clients(&lab)?;
    connections.retain(|connection| connection.host == "h2");
    match signal {
        Signal::SIGKILL => lab.host(1).kill_agent(),
        signal => lab.host(1).signal_agent(signal)?,
    }
    ensure_unnoticed(&lab, &mut connections, || {
        lab.host(1).netns().run("nft", &[RELOAD])?;
        lab.router().ip("neigh flush all")?;
        lab.wait_settled().map(drop)
    })?;
    Ok((lab, servers))
}

#[test]
#[ignore = "needs root"]
fn flushed_host_with_a_dead_agent_stays_silent() -> Result<()> {
    let (lab, _servers) = ensure_fenced_without_agent(&two_host_plan(""), Signal::SIGKILL)?;
    lab.host(1).start_agent()?;
    lab.wait_settled()?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn flushed_host_stays_silent_with_a_multicast_cluster_mac() -> Result<()> {
    ensure_fenced_without_agent(&two_host_plan("").link("multicast"), Signal::SIGKILL).map(drop)
}

#[test]
#[ignore = "needs root"]
fn flushed_host_with_a_hung_agent_stays_silent_and_clean_is_refused() -> Result<()> {
    let (lab, _servers) = ensure_fenced_without_agent(&two_host_plan(""), Signal::SIGSTOP)?;
    let host = lab.host(1);
    let clean = host.onemac(&["clean"])?;
    ensure!(
        clean.code != 0 && clean.stderr.contains("agent"),
        "{clean:?}"
    );
    let filters = host
        .netns()
        .run("tc", &["filter", "show", "dev", "onemac0", "ingress"])?;
    ensure!(filters.contains("bpf"), "the fence is gone: {filters}");
    host.signal_agent(Signal::SIGCONT)?;
    lab.wait_settled()?;
    ensure_alive(&mut connect_clients(&lab)?)
}

/// The saved rules assign every slice to h1, and contain the token that its agent uses to renew the
/// lease.
#[test]
#[ignore = "needs root"]
fn loading_a_saved_ruleset_does_not_revive_its_slices() -> Result<()> {
    let mut plan = two_host_plan("");
    plan.config.heartbeat = Some("20ms".into());
    let lab = Lab::build(&plan)?;
    lab.start_responders()?;
    let _servers = serve(&lab)?;
    let host = lab.host(1);
    command(lab.host(2), "drain")?;
    lab.wait_settled()?;
    host.netns().run("nft", &["table inet firewall"])?;
    let saved = host.dir().join("nftables.conf");
    std::fs::write(
        &saved,
        format!(
            "flush ruleset\n{}",
            host.netns().run("nft", &["list", "ruleset"])?
        ),
    )?;
    let lease_ends = Instant::now() + Duration::from_secs(3);
    command(lab.host(2), "resume")?;
    lab.wait_settled()?;
    thread::sleep(lease_ends.saturating_duration_since(Instant::now()));
    ensure_unnoticed(&lab, &mut connect_clients(&lab)?, || {
        (0..5).try_for_each(|_| {
            host.netns()
                .run("nft", &["-f", &saved.display().to_string()])?;
            thread::sleep(Duration::from_millis(400));
            Ok(())
        })
    })?;
    ensure!(
        host.netns()
            .run("nft", &["list", "tables"])?
            .contains("firewall"),
        "the firewall is gone"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn second_nic_of_a_flushed_host_answers_no_arp_request_for_the_vip() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let host = lab.host(1);
    let bridge = shell(
        lab.switch().netns(),
        "ip -brief link show type bridge | cut -d' ' -f1 | head -1",
    )?;
    lab.switch().netns().ip(&format!(
        "link add second type veth peer name eth1 netns {}\nlink set second master {} up",
        host.netns().name(),
        bridge.trim()
    ))?;
    host.netns()
        .sysctl(&[("net.ipv6.conf.eth1.disable_ipv6", "1")])?;
    host.netns()
        .ip("link set eth1 up\naddr add 192.0.2.99/24 dev eth1 metric 100")?;
    let before = Snapshot::take(host.netns())?;
    host.start_agent()?;
    lab.wait_settled()?;
    host.kill_agent();
    host.netns().run("nft", &["flush ruleset"])?;
    lab.neighbour().ip("neigh flush all")?;
    let (from, vip) = (neighbour_v4(1)[0].to_string(), addr::VIP4.to_string());
    let ping = lab
        .neighbour()
        .run("ping", &["-c", "1", "-w", "2", "-I", &from, &vip]);
    ensure!(
        ping.is_err(),
        "the flushed host replies: {}",
        lab.neighbour().ip("neigh")?
    );
    command(host, "clean")?;
    before.ensure_same(&Snapshot::take(host.netns())?, "after clean")
}

#[test]
#[ignore = "needs root"]
fn removed_tc_filters_are_restored() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let netns = lab.host(1).netns();
    let filters = || {
        shell(
            netns,
            "tc filter show dev onemac0 ingress; tc filter show dev onemac0 egress",
        )
    };
    let before = filters()?;
    netns.run("tc", &["qdisc", "del", "dev", "onemac0", "clsact"])?;
    lab.wait_until("the filters", PATIENCE, || Ok(filters()? == before))
        .map(drop)
}
