//! The demo scenario: its steps, its measurements and the invariants that it checks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use onemac_test_env::clients::dns::{Log, Prober};
use onemac_test_env::{Lab, Plan, addr, owned_slices};
use serde::Serialize;

use super::LABEL;
use super::output::{InvariantCheck, Output};

const HOSTS: u8 = 4;
/// Number of clients per address family.
const CLIENTS: u16 = 250;
/// Interval between a client's queries while the host is powered off and on.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The host whose power is cut.
const VICTIM: usize = 2;
/// Longest failover time that passes the check. The median with these timings is far lower, but the
/// limit has to allow for the worst case on a busy machine.
const FAILOVER_LIMIT: Duration = Duration::from_secs(3);

/// All measurements.
#[derive(Debug, Serialize)]
pub struct Measurements {
    pub hosts: u8,
    pub clients: usize,
    pub start_s: f64,
    pub before: Round,
    pub power_cut: FailoverStats,
    pub without: Round,
    pub return_s: f64,
    pub return_longest_silence_s: f64,
    pub after: Round,
    pub promises: Vec<InvariantCheck>,
}

/// Results of a round in which each client sends one query over UDP and one over TCP.
#[derive(Debug, Serialize)]
pub struct Round {
    pub slices: BTreeMap<String, u64>,
    pub udp: QueryStats,
    pub tcp: QueryStats,
}

/// Query and reply counts for one protocol.
#[derive(Debug, Serialize)]
pub struct QueryStats {
    pub queries: usize,
    pub answered_once: usize,
    pub answered_twice: usize,
    pub unanswered: usize,
    pub clients_v4_by_host: BTreeMap<String, usize>,
    pub clients_v6_by_host: BTreeMap<String, usize>,
}

/// Results of the power cut.
#[derive(Debug, Serialize)]
pub struct FailoverStats {
    pub clients_hit: usize,
    pub last_client_served_again_s: Option<f64>,
    pub queries: usize,
    pub answered_twice: usize,
}

/// Runs all steps of the demo. The returned lab is still running.
pub fn run(output: &Output) -> Result<(Measurements, Lab)> {
    let mut plan = Plan::hosts(HOSTS).default_timing();
    plan.label = Some(LABEL.to_owned());
    let started = Instant::now();
    output.title(&format!(
        "Starting {HOSTS} hosts that share the virtual IPs {} and {} (MAC address {})",
        addr::VIP4,
        addr::VIP6,
        addr::CLUSTER_MAC
    ));
    let lab = Lab::build(&plan)?;
    let mut switch = lab.switch().watch(lab.dir())?;
    lab.start_nameservers()?;
    output.time(
        "Created a switch, a router, clients and hosts with DNS servers",
        started.elapsed(),
    );
    let agents = Instant::now();
    lab.start_agents()?;
    lab.wait_settled()?;
    let start = agents.elapsed();
    output.time(
        "Started onemac; the hosts divided the clients among themselves",
        start,
    );

    let prober = Prober::new(lab.clients(), CLIENTS, CLIENTS);
    let mut promises = Vec::new();
    output.title(&format!(
        "{CLIENTS} IPv4 and {CLIENTS} IPv6 clients send DNS queries over UDP and TCP"
    ));
    let before = round(
        output,
        &lab,
        &prober,
        "before the failure",
        usize::from(HOSTS),
        &mut promises,
    )?;

    let power_cut = cut_power(&lab, output, &prober, &mut promises)?;
    let victim = lab.host(VICTIM);
    output.title(&format!(
        "The other hosts have taken over the clients of {}",
        victim.name()
    ));
    let without = round(
        output,
        &lab,
        &prober,
        "after the failover",
        usize::from(HOSTS) - 1,
        &mut promises,
    )?;

    let recovery = restore_power(&lab, output, &prober, &mut promises)?;
    let after = round(
        output,
        &lab,
        &prober,
        "after the recovery",
        usize::from(HOSTS),
        &mut promises,
    )?;

    let sightings = switch.changes_for_mac(addr::CLUSTER_MAC)?;
    promises.push(invariant_check(
        "The switch never learned the cluster MAC",
        sightings.is_empty(),
        &format!("seen {} times", sightings.len()),
    ));
    let figures = Measurements {
        hosts: HOSTS,
        clients: prober.clients().len(),
        start_s: start.as_secs_f64(),
        before,
        power_cut,
        without,
        return_s: recovery.took.as_secs_f64(),
        return_longest_silence_s: recovery.longest_silence.as_secs_f64(),
        after,
        promises,
    };
    Ok((figures, lab))
}

fn cut_power(
    lab: &Lab,
    output: &Output,
    prober: &Prober,
    promises: &mut Vec<InvariantCheck>,
) -> Result<FailoverStats> {
    let victim = lab.host(VICTIM);
    output.title(&format!(
        "Cutting the power of {} while each client sends a query every {QUERY_INTERVAL:?}",
        victim.name()
    ));
    let watch = prober.watch(QUERY_INTERVAL)?;
    std::thread::sleep(QUERY_INTERVAL * 5);
    let cut = Instant::now();
    victim.power_off()?;
    lab.wait_settled()?;
    let log = watch.stop_when_served()?;
    Ok(evaluate_failover(output, &log, cut, promises))
}

struct Recovery {
    took: Duration,
    longest_silence: Duration,
}

fn restore_power(
    lab: &Lab,
    output: &Output,
    prober: &Prober,
    promises: &mut Vec<InvariantCheck>,
) -> Result<Recovery> {
    let victim = lab.host(VICTIM);
    output.title(&format!("Turning {} back on", victim.name()));
    let watch = prober.watch(QUERY_INTERVAL)?;
    std::thread::sleep(QUERY_INTERVAL * 5);
    let from = Instant::now();
    victim.power_on()?;
    lab.wait_settled()?;
    let returned = from.elapsed();

    std::thread::sleep(QUERY_INTERVAL * 10);
    let until = Instant::now();
    let log = watch.stop()?;
    let silence = log
        .longest_outage(from, until)
        .map(|(silence, _)| silence)
        .unwrap_or_default();
    output.time("Time to boot, rejoin and take its clients back", returned);
    output.time("Longest gap between replies for any client", silence);
    promises.push(invariant_check(
        "No duplicate replies during the recovery",
        log.duplicates().is_empty(),
        &format_duplicates(&log),
    ));
    Ok(Recovery {
        took: returned,
        longest_silence: silence,
    })
}

fn round(
    output: &Output,
    lab: &Lab,
    prober: &Prober,
    when: &str,
    serving: usize,
    promises: &mut Vec<InvariantCheck>,
) -> Result<Round> {
    let (udp, tcp) = (prober.udp()?, prober.tcp()?);
    let mut slices = Vec::new();
    for host in lab.hosts().iter().filter(|host| host.agent_is_running()) {
        slices.push((host.name(), owned_slices(&host.status()?)?));
    }
    output.print_shares(lab, &slices, &udp, &tcp);
    let asked = udp.queries() + tcp.queries();
    let once = udp.answered_once() + tcp.answered_once();
    promises.push(invariant_check(
        &format!("Every query got exactly one reply {when}"),
        once == asked && udp.errors().is_empty() && tcp.errors().is_empty(),
        &format!("{once} of {asked}"),
    ));
    for (client, who) in udp.clients_with_loss().into_iter().take(5) {
        output.note(&format!(
            "{client}: a UDP query was lost; the last reply came from {}",
            who.unwrap_or("no host")
        ));
    }
    for error in udp
        .errors()
        .iter()
        .chain(&tcp.errors())
        .chain(&udp.duplicates())
        .chain(&tcp.duplicates())
        .take(5)
    {
        output.note(error);
    }
    let servers = udp.shares().len();
    promises.push(invariant_check(
        &format!("Every running host served clients {when}"),
        servers == serving,
        &format!("{servers} of {serving}"),
    ));
    Ok(Round {
        slices: slices.into_iter().collect(),
        udp: query_stats(&udp),
        tcp: query_stats(&tcp),
    })
}

fn evaluate_failover(
    output: &Output,
    log: &Log,
    cut: Instant,
    promises: &mut Vec<InvariantCheck>,
) -> FailoverStats {
    let healed = log.recovery_time(cut);
    let hit = log
        .clients
        .iter()
        .filter(|client| client.recovered_at(cut).is_some())
        .count();
    output.print_value(
        "Clients that lost at least one query",
        &format!("{hit} of {}", log.clients.len()),
    );
    if let Some((time, _)) = healed {
        output.time(
            "Failover time, until the last of them got replies again",
            time,
        );
    }
    promises.push(invariant_check(
        &format!("Failover finished within {} s", FAILOVER_LIMIT.as_secs()),
        healed.is_some_and(|(time, _)| time <= FAILOVER_LIMIT),
        &healed.map_or("not finished".to_owned(), |(time, _)| {
            format!("{:.2} s", time.as_secs_f64())
        }),
    ));
    promises.push(invariant_check(
        "No duplicate replies during the failover",
        log.duplicates().is_empty(),
        &format_duplicates(log),
    ));
    FailoverStats {
        clients_hit: hit,
        last_client_served_again_s: healed.map(|(time, _)| time.as_secs_f64()),
        queries: log.queries(),
        answered_twice: log.duplicates().len(),
    }
}

fn format_duplicates(log: &Log) -> String {
    format!("{} of {}", log.duplicates().len(), log.queries())
}

fn query_stats(log: &Log) -> QueryStats {
    let shares = log.shares();
    QueryStats {
        queries: log.queries(),
        answered_once: log.answered_once(),
        answered_twice: log.duplicates().len(),
        unanswered: log.lost(),
        clients_v4_by_host: shares
            .iter()
            .map(|(host, (v4, _))| (host.clone(), *v4))
            .collect(),
        clients_v6_by_host: shares
            .iter()
            .map(|(host, (_, v6))| (host.clone(), *v6))
            .collect(),
    }
}

fn invariant_check(text: &str, kept: bool, seen: &str) -> InvariantCheck {
    InvariantCheck {
        promise: text.to_owned(),
        kept,
        seen: seen.to_owned(),
    }
}
