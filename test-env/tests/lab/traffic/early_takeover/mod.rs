//! Tests that while a peer is in doubt, the other hosts answer its DNS queries and nothing else.

mod cluster;
mod other_requests;

use std::fs;
use std::net::IpAddr;
use std::thread::sleep;

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::server_for;
use onemac_test_env::faults::pair::repair_switch;
use onemac_test_env::{Host, Lab, PATIENCE, addr};

use cluster::{Cluster, PAST_DOUBT, SILENCE, early_takeovers, plan};
use other_requests::Request;

/// It accepts only tracked queries, and only the replies to those.
const STATEFUL_FIREWALL: &str = "table inet firewall {
    chain input { type filter hook input priority filter;
        iifname != lo udp dport 53 ct state != { new, established } drop; }
    chain output { type filter hook output priority filter;
        oifname != lo udp sport 53 ct state != established drop; }
}";

#[test]
#[ignore = "needs root"]
fn pair_answers_early_with_flooding() -> Result<()> {
    let cluster = Cluster::start(Lab::build(&plan(2, ""))?)?;
    let (failed, peer) = (cluster.lab.host(1), cluster.lab.host(2));
    let events_before = peer.events()?.len();
    let takeovers_before = early_takeovers(peer)?;

    cluster.without_failover(|| {
        only_queries_are_answered_for_a_silent_host(&cluster, failed)?;
        peer_answers_for_a_closed_port(&cluster, failed)
    })?;

    ensure!(
        early_takeovers(peer)? > takeovers_before,
        "the metric has not counted"
    );
    ensure_nothing_is_reported(peer, events_before)?;

    // A client is better off with an error than with a timeout.
    cluster.kill_nameserver(failed)?;
    cluster.wait_for_early_answers(failed)?;
    peer.kill_nameserver();
    cluster.wait_for("errors if no server runs", |_, outcome| outcome.is_refused)
}

#[test]
#[ignore = "needs root"]
fn receiver_answers_early_in_relay_mode() -> Result<()> {
    let cluster = Cluster::start(Lab::build(&plan(3, "").link("relay"))?)?;
    let lab = &cluster.lab;
    let receivers = lab.host(1).status()?["receivers"].take();
    let receiver_for = |client: IpAddr| {
        let name = receivers[server_for(client).ip().to_string()].as_str();
        name.unwrap_or_default()
    };

    let receiver4 = lab.host_named(receiver_for(addr::VIP4.into()))?;
    let receiver6 = lab.host_named(receiver_for(addr::VIP6.into()))?;
    let receiver_names = [receiver4.name(), receiver6.name()];
    let mut hosts = lab.hosts().iter();
    let other = hosts
        .find(|host| !receiver_names.contains(&host.name()))
        .context("every host is a receiver")?;

    cluster.without_failover(|| {
        only_queries_are_answered_for_a_silent_host(&cluster, other)?;

        cluster.kill_nameserver(other)?;
        cluster.wait_for("answers from the receivers", |client, outcome| {
            let is_by_receiver = outcome.hosts == [receiver_for(client)];
            outcome.is_answered() && (is_by_receiver || !cluster.owns(other, client))
        })?;
        other.start_nameserver()?;
        cluster.wait_for_owners()?;

        peer_answers_for_a_closed_port(&cluster, receiver4)?;
        peer_answers_for_a_closed_port(&cluster, receiver6)
    })
}

#[test]
#[ignore = "needs root"]
fn pair_answers_early_with_xdp() -> Result<()> {
    let mut plan = plan(2, "");
    plan.config.more += "xdp: native\n";
    let cluster = Cluster::start(Lab::build(&plan)?)?;
    let (failed, peer) = (cluster.lab.host(1), cluster.lab.host(2));
    ensure!(peer.status()?["xdp"] == "native", "XDP is not in use");

    cluster.without_failover(|| only_queries_are_answered_for_a_silent_host(&cluster, failed))
}

#[test]
#[ignore = "needs root"]
fn pair_answers_early_behind_a_stateful_firewall() -> Result<()> {
    let lab = Lab::build(&plan(2, ""))?;
    for host in lab.hosts() {
        host.netns().run("nft", &[STATEFUL_FIREWALL])?;
    }
    let cluster = Cluster::start(lab)?;
    let failed = cluster.lab.host(1);

    cluster.without_failover(|| {
        only_queries_are_answered_for_a_silent_host(&cluster, failed)?;
        peer_answers_for_a_closed_port(&cluster, failed)
    })
}

#[test]
#[ignore = "needs root"]
fn only_the_successor_answers_among_four_hosts() -> Result<()> {
    let mut cluster = Cluster::start(Lab::build(&plan(4, ""))?)?;
    cluster.command(1, &["drain"])?;
    let successors = cluster.owners.clone();
    cluster.command(1, &["resume"])?;
    let (first, second) = (cluster.lab.host(1), cluster.lab.host(2));

    cluster.without_failover(|| {
        cluster.silence(first)?;
        cluster.wait_for("answers from the successors", |client, outcome| {
            outcome.hosts == [successors[&client].as_str()]
        })?;

        // A host that doubts several peers is more likely cut off itself.
        cluster.silence(second)?;
        cluster.wait_for("the end of the early answers", |client, outcome| {
            let is_orphaned = cluster.owns(first, client) || cluster.owns(second, client);
            outcome.is_silent() == is_orphaned
        })?;

        repair_switch(&cluster.lab)?;
        cluster.wait_for_owners()
    })
}

#[test]
#[ignore = "needs root"]
fn no_early_answers_if_switched_off_or_from_a_host_without_slices() -> Result<()> {
    let switched_off = "early_takeover: false,";
    let mut cluster = Cluster::start(Lab::build(&plan(2, switched_off))?)?;
    ensure_h2_does_not_answer_early(&cluster)?;

    apply(&mut cluster, "")?;
    peer_answers_for_a_closed_port(&cluster, cluster.lab.host(1))?;

    // In both cases, h2 would serve as the last resort after a failover.
    cluster.command(2, &["drain"])?;
    ensure_h2_does_not_answer_early(&cluster)?;
    cluster.command(2, &["weight", "h2", "0"])?;
    cluster.command(2, &["resume"])?;
    ensure_h2_does_not_answer_early(&cluster)?;

    cluster.command(2, &["weight", "h2", "1"])?;
    apply(&mut cluster, switched_off)?;
    ensure_h2_does_not_answer_early(&cluster)
}

fn only_queries_are_answered_for_a_silent_host(cluster: &Cluster, failed: &Host) -> Result<()> {
    let clients = cluster.clients_of(failed);
    let both_versions = [clients[0], clients[clients.len() - 1]];
    let send_others = |timeout| other_requests::answered(&cluster.lab, both_versions, timeout);
    cluster.lab.wait_until("the owner to reply", PATIENCE, || {
        let answered = send_others(SILENCE * 4)?;
        let are_all_answered = answered.len() == both_versions.len() * Request::ALL.len();
        ensure!(are_all_answered, "it has answered only {answered:?}");
        Ok(true)
    })?;

    cluster.silence(failed)?;
    cluster.wait_for_early_answers(failed)?;
    let answered = send_others(SILENCE)?;
    ensure!(answered.is_empty(), "answered early: {answered:?}");

    repair_switch(&cluster.lab)?;
    cluster.wait_for_owners()
}

fn peer_answers_for_a_closed_port(cluster: &Cluster, failed: &Host) -> Result<()> {
    cluster.kill_nameserver(failed)?;
    cluster.wait_for_early_answers(failed)?;

    failed.start_nameserver()?;
    cluster.wait_for_owners()
}

/// Lets h1 fall silent, and then closes its port. Its clients must fare as without the feature.
fn ensure_h2_does_not_answer_early(cluster: &Cluster) -> Result<()> {
    let failed = cluster.lab.host(1);
    let ensure_no_answers = || {
        sleep(PAST_DOUBT);
        for (client, outcome) in cluster.round()? {
            let is_early = cluster.owns(failed, client) && !outcome.hosts.is_empty();
            ensure!(!is_early, "{client} got {outcome:?}");
        }
        Ok(())
    };

    cluster.silence(failed)?;
    ensure_no_answers()?;
    repair_switch(&cluster.lab)?;

    cluster.kill_nameserver(failed)?;
    ensure_no_answers()?;
    cluster.wait_for("errors from the closed port", |client, outcome| {
        outcome.is_refused == cluster.owns(failed, client)
    })?;

    failed.start_nameserver()?;
    cluster.wait_for_owners()
}

fn apply(cluster: &mut Cluster, keys: &str) -> Result<()> {
    let file = cluster.lab.dir().join("new.yaml");
    fs::write(&file, plan(2, keys).config.to_string())?;
    cluster.command(1, &["apply", &file.to_string_lossy()])
}

fn ensure_nothing_is_reported(host: &Host, events_before: usize) -> Result<()> {
    // These events of the start can lag behind the status.
    let of_the_start = ["host_alive", "service_well", "slices_moved"];
    let of_a_busy_machine = [
        "host-slow",
        "memory-not-locked",
        "run-directory-slow",
        "slow-ruleset-update",
    ];

    for event in &host.events()?[events_before..] {
        let is_late = of_the_start.iter().any(|kind| event["kind"] == *kind);
        let is_unrelated = of_a_busy_machine.iter().any(|code| event["code"] == *code);
        ensure!(is_late || is_unrelated, "{} reports {event}", host.name());
    }
    Ok(())
}
