//! Puts one cluster through the phases of its scenario.

use std::net::IpAddr;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::client_v4;
use onemac_test_env::clients::numbered::{AGENT_PRIORITY, set_realtime_priority};

use super::cases::{Case, Fault, Scenario};
use super::clients::{self, Demand, ROGUE_CLIENT, Tally};
use super::cluster::Cluster;
use super::join;
use super::report::Row;
use super::timeline::{self, Timeline};

/// Clients count as served again once no request has been lost for this long.
const CALM: Duration = Duration::from_secs(3);

struct Outcome {
    tallies: Vec<Tally>,
    /// Empty without agents.
    timelines: Vec<Timeline>,
    failover: Option<Duration>,
}

pub fn run(cluster: &Cluster, scenario: Scenario, speedup: u32) -> Result<Vec<Row>> {
    let phases = scenario.case.phases();
    let demands: Vec<Demand> = phases
        .iter()
        .map(|phase| Demand {
            duration: Duration::from_secs(phase.seconds) / speedup,
            per_second: phase.load * cluster.capacity,
            skips_waiting_clients: scenario.has_waiting_clients(),
        })
        .collect();

    // A power cut breaks the connections of its host.
    let mut connections = None;
    if cluster.contender.setup.has_agents() && scenario.case != Case::PowerCut {
        connections = Some(cluster.open_connections()?);
    }
    let outcome = apply_load(cluster, scenario, &demands)?;
    if let Some(connections) = connections {
        connections.close()?.ensure_unbroken("under load")?;
    }

    let mut rows = Vec::new();
    let mut timelines = outcome.timelines.into_iter();
    for ((phase, demand), tally) in phases.iter().zip(&demands).zip(outcome.tallies) {
        ensure!(
            tally.duplicates == 0,
            "{} queries were answered twice",
            tally.duplicates
        );

        let deliverable = cluster.capacity * demand.duration.as_secs_f64();
        rows.push(Row {
            scenario,
            contender: cluster.contender.clone(),
            phase: phase.name,
            capacity_per_second: cluster.capacity,
            capacity_used_percent: 100.0 * f64::from(tally.delivered) / deliverable,
            percent_of_control: None,
            lost_percent: 100.0 * tally.lost.len() as f64 / f64::from(tally.sent),
            clients_hurt: tally.hurt.len(),
            clients_moved: tally.moved.len(),
            failover_ms: None,
            timeline: timelines.next(),
        });
    }
    if let Some(last) = rows.last_mut() {
        last.failover_ms = outcome.failover.map(|outage| outage.as_millis());
    }
    Ok(rows)
}

/// Runs the clients, and injects the case's fault.
fn apply_load(cluster: &Cluster, scenario: Scenario, demands: &[Demand]) -> Result<Outcome> {
    let duration = demands.iter().map(|demand| demand.duration).sum();
    let end = Instant::now() + duration;
    let rogue_demand = scenario.case.rogue_load().map(|load| Demand {
        duration,
        per_second: load * cluster.capacity,
        skips_waiting_clients: false,
    });
    let send = |addresses: &[IpAddr], demands: &[Demand]| {
        cluster.lab.clients().within(|| {
            set_realtime_priority(AGENT_PRIORITY);
            clients::run(scenario.server, &cluster.targets, addresses, demands)
        })
    };

    thread::scope(|scope| {
        let clients = scope.spawn(|| send(&client_v4(scenario.clients()), demands));
        let rogue = scope.spawn(|| send(&[ROGUE_CLIENT], rogue_demand.as_slice()));
        let observer = scope.spawn(|| observe(cluster, demands));

        sleep(demands[0].duration);
        let fault_at = Instant::now();
        let fault = scenario.case.fault();
        let mut failover = None;
        match fault {
            Some(Fault::PowerCut) => failover = Some(cluster.cut_power()?),
            Some(Fault::HungThread) => cluster.hang_thread_until(end + clients::TIMEOUT)?,
            Some(Fault::Pages(page)) => page.install(cluster.lab.host(1))?,
            Some(Fault::AllPages { page, errors_for }) => {
                cluster.install_everywhere(page, errors_for)?
            }
            None => {}
        }

        join(rogue)?;
        let tallies = join(clients)?;
        if fault.is_some() && failover.is_none() {
            failover = end_of_first_outage(&tallies[1..], end).map(|at| at - fault_at);
        }
        Ok(Outcome {
            tallies,
            timelines: join(observer)?,
            failover,
        })
    })
}

fn observe(cluster: &Cluster, demands: &[Demand]) -> Result<Vec<Timeline>> {
    if !cluster.contender.setup.has_agents() {
        return Ok(Vec::new());
    }

    // The first host may lose power.
    timeline::record(cluster.lab.host(2), demands)
}

/// Returns when the last request of the first series of losses was sent.
fn end_of_first_outage(tallies: &[Tally], end: Instant) -> Option<Instant> {
    let mut times: Vec<_> = tallies
        .iter()
        .flat_map(|tally| tally.lost.clone())
        .collect();
    times.sort();
    times.push(end);

    let [gap_start, _] = times
        .array_windows()
        .find(|&&[time, next]| next - time >= CALM)?;
    Some(*gap_start)
}
