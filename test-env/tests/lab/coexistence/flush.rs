//! Tests that `nft flush ruleset` resets no connection, and does not let a host disturb the others.

use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{
    BackgroundSender, Host, Lab, PATIENCE, Plan, Server, Snapshot, addr, binary, client_v4,
    client_v6, ensure_on_time, neighbour_v4, owned_slices,
};

use super::support::*;

/// What the clients send during a disturbance.
#[derive(Clone, Copy)]
struct Traffic {
    queries: Load,
    /// Pause between two requests on a connection.
    talk_interval: Duration,
}

/// Hits the few milliseconds in which a running agent restores its rules.
const DENSE: Traffic = Traffic {
    queries: Load {
        v4: 30,
        v6: 30,
        interval: Duration::from_millis(40),
    },
    talk_interval: Duration::from_millis(20),
};
/// For rules that stay away for longer. [`DENSE`] can overload the one CPU of User Mode Linux.
const LIGHT: Traffic = Traffic {
    queries: Load {
        v4: 10,
        v6: 10,
        interval: Duration::from_millis(100),
    },
    talk_interval: Duration::from_millis(100),
};
/// The beginning of Debian's `/etc/nftables.conf`.
const RELOAD: &str =
    "flush ruleset; table inet filter { chain input { type filter hook input priority filter; }; }";
/// The same with connection tracking, which must not see a wrong reset either.
const STATEFUL_RELOAD: &str = "flush ruleset; table inet filter { chain input { \
                               type filter hook input priority filter; ct state invalid drop; }; }";
/// The table that a flush skips.
const GUARD: &str = "onemac_guard";

fn has_guard(host: &Host) -> Result<bool> {
    let tables = host.netns().run("nft", &["list", "tables"])?;
    Ok(tables.contains(GUARD))
}

fn wait_rules(lab: &Lab, host: &Host) -> Result<()> {
    lab.wait_until("the rules", PATIENCE, || {
        Ok(host
            .netns()
            .run("nft", &["list", "tables"])?
            .contains("netdev onemac"))
    })
    .map(drop)
}

/// Runs `disturb` under TCP and UDP traffic. No connection may break, no query may get two replies,
/// and the switch must not learn the cluster MAC.
fn ensure_unnoticed(
    lab: &Lab,
    traffic: Traffic,
    connections: &mut [Connection],
    disturb: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut switch = lab.switch().watch(lab.dir())?;
    let clients = Clients::start(lab.clients(), traffic.queries)?;
    // This generator sends from the unicast cluster MAC, which the other link modes do not use.
    let _chatter =
        (!lab.config().more.contains("link:")).then(|| BackgroundSender::start(lab.host(1)));
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let talk = |connection: &mut Connection| {
            while !is_over.load(Ordering::Relaxed) {
                connection.transfer(10)?;
                thread::sleep(traffic.talk_interval);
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
    ensure_unnoticed(&lab, DENSE, &mut connect_clients(&lab)?, || {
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

/// h1 receives the IPv4 traffic, and h2 the IPv6 traffic.
#[test]
#[ignore = "needs root"]
fn relay_reloads_are_harmless_on_a_receiver_and_for_its_local_clients() -> Result<()> {
    retry_on_disturbance(|| ensure_slow_reloads_are_harmless(&two_host_plan("").link("relay")))
}

#[test]
#[ignore = "needs root"]
fn reloads_are_harmless_for_local_clients_with_flooding() -> Result<()> {
    retry_on_disturbance(|| ensure_slow_reloads_are_harmless(&two_host_plan("")))
}

#[test]
#[ignore = "needs root"]
fn twenty_reloads_on_a_receiver_reset_no_connection() -> Result<()> {
    retry_on_disturbance(|| {
        ensure_reloads_are_harmless(&two_host_plan("").link("relay"), 1, RELOAD)
    })
}

/// Reloads each host's firewall while its agent is paused, so that every connection sends
/// something before the rules are back.
fn ensure_slow_reloads_are_harmless(plan: &Plan) -> Result<()> {
    let lab = Lab::build(plan)?;
    lab.start_responders()?;
    let _servers = serve(&lab)?;
    let mut connections = connect_local_clients_to_peer(&lab)?;
    connections.extend(connect_clients(&lab)?);

    ensure_unnoticed(&lab, LIGHT, &mut connections, || {
        for host in lab.hosts() {
            host.with_agent_paused(|| {
                host.netns().run("nft", &[STATEFUL_RELOAD])?;
                thread::sleep(LIGHT.talk_interval * 4);
                Ok(())
            })?;
            wait_rules(&lab, host)?;
        }
        Ok(())
    })
}

/// Opens connections from h1's own programs to h2, at both VIPs.
fn connect_local_clients_to_peer(lab: &Lab) -> Result<Vec<Connection>> {
    let host = lab.host(1);
    command(host, "drain")?;
    wait_local_clients_served_by(lab, host, "h2")?;

    let open = |vip| Connection::open(host.netns(), any_source(vip), (vip, PORT).into());
    let connections = VIPS.into_iter().map(open).collect();

    command(host, "resume")?;
    lab.wait_settled()?;
    connections
}

/// Starts a pair in relay mode whose h1 runs `script` at its next restart. In it, `$AGENT` is the
/// real binary.
fn start_with_next_binary(script: &str) -> Result<(Lab, Vec<Server>)> {
    let lab = Lab::build(&two_host_plan("").link("relay"))?;
    let host = lab.host(1);
    let copy = host.dir().join("copy");
    std::fs::copy(binary()?, &copy)?;
    host.install_binary(&copy)?;
    lab.start_responders()?;
    let servers = serve(&lab)?;

    let file = host.dir().join("next");
    let agent = copy.display();
    let text = format!("#!/bin/sh\nAGENT={agent}\n{script}\nexec $AGENT \"$@\"\n");
    std::fs::write(&file, text)?;
    std::fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    host.install_binary(&file)?;
    Ok((lab, servers))
}

#[test]
#[ignore = "needs root"]
fn flush_during_a_restart_resets_no_relayed_connection() -> Result<()> {
    let script = format!("if [ $1 = run ]; then nft '{RELOAD}'; sleep 0.3; fi");
    let (lab, _servers) = start_with_next_binary(&script)?;
    let mut connections = connect_clients(&lab)?;
    connections.retain(|connection| connection.host == "h2");

    ensure_unnoticed(&lab, LIGHT, &mut connections, || {
        command(lab.host(1), "restart")?;
        lab.wait_settled().map(drop)
    })?;

    ensure!(lab.host(1).stop_agent()?.success());
    ensure!(!has_guard(lab.host(1))?, "the guard has outlived the agent");
    Ok(())
}

/// The guard has an owner, so this depends on nft printing its name without the space at the end.
#[test]
#[ignore = "needs root"]
fn saved_ruleset_loads_beside_the_guard_and_leaves_no_copy() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let host = lab.host(1);
    let listing = host.netns().run("nft", &["list", "ruleset"])?;
    ensure!(listing.contains(GUARD), "there is no guard:\n{listing}");

    let saved = host.dir().join("nftables.conf");
    std::fs::write(&saved, format!("flush ruleset\n{listing}"))?;
    let load = || host.netns().run("nft", &["-f", &saved.to_string_lossy()]);

    load()?;
    let tables = host.netns().run("nft", &["list", "tables"])?;
    ensure!(tables.matches(GUARD).count() == 1, "{tables}");

    host.kill_agent();
    lab.wait_until("the guard to end", PATIENCE, || Ok(!has_guard(host)?))?;
    load()?;
    ensure!(!has_guard(host)?, "a copy of the guard has stayed");
    Ok(())
}

/// Rejects the open connections to [`PORT`], and lets a reset leave only if it still has the
/// operator's mark and priority, and has lost our tag.
const REJECTING_FIREWALL: &str = "flush ruleset; table inet site {
    chain input { type filter hook input priority 0; tcp dport 9000 reject with tcp reset; }
    chain classify {
        type filter hook output priority -400;
        tcp flags rst meta mark set 7 meta priority set 1:2
    }
    chain shape {
        type filter hook postrouting priority 0;
        meta mark 7 meta priority 1:2 tcp urgptr 0 accept
        tcp flags rst drop
    }
}";

#[test]
#[ignore = "needs root"]
fn rightful_resets_leave_unchanged_after_a_flush() -> Result<()> {
    // The tag is set in another chain if the host tracks no connections.
    for services in ["", "{ name: default, track: never }"] {
        let lab = Lab::build(&two_host_plan(services))?;
        let _servers = serve(&lab)?;
        let connections = connect_clients(&lab)?;
        for host in lab.hosts() {
            host.netns().run("nft", &[REJECTING_FIREWALL])?;
            wait_rules(&lab, host)?;
        }

        for mut connection in connections {
            ensure_fails_with(connection.transfer(10), ErrorKind::ConnectionReset)?;
        }
        for (client, vip) in [client_v4(1)[0], client_v6(1)[0]].into_iter().zip(VIPS) {
            let opened = Connection::open(lab.clients(), client, (vip, PORT + 1).into());
            ensure_fails_with(opened.map(drop), ErrorKind::ConnectionRefused)?;
        }
    }
    Ok(())
}

fn ensure_fails_with(outcome: Result<()>, expected: ErrorKind) -> Result<()> {
    let error = outcome.err().context("the connection works")?;
    let cause = error.root_cause().downcast_ref::<std::io::Error>();
    ensure!(
        cause.is_some_and(|cause| cause.kind() == expected),
        "expected {expected}, but got {error:#}"
    );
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
    ensure_unnoticed(&lab, DENSE, &mut connections, || {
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
    ensure_unnoticed(&lab, DENSE, &mut connect_clients(&lab)?, || {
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
    // The kernel numbers the actions, and may not have freed the old number yet.
    let filters = || {
        shell(
            netns,
            "tc filter show dev onemac0 ingress; \
             tc filter show dev onemac0 egress | sed 's/index [0-9]*//'",
        )
    };
    let before = filters()?;
    netns.run("tc", &["qdisc", "del", "dev", "onemac0", "clsact"])?;
    lab.wait_until("the filters", PATIENCE, || Ok(filters()? == before))
        .map(drop)
}
