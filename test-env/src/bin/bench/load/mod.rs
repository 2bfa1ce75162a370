//! Measures how much of its servers' capacity a cluster uses under overload and uneven load.
//!
//! Fixed shares are the control, and dnsdist is the peer. Each setup has a lab of its own, and the
//! labs run side by side, so that the machine's speed affects them alike.
//!
//! Run it with `test-env/bench/load`.

mod capacity;
mod cases;
mod clients;
mod cluster;
mod servers;

use std::fmt;
use std::panic::resume_unwind;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use onemac_test_env::client_v4;
use onemac_test_env::clients::numbered::{AGENT_PRIORITY, set_realtime_priority};
use onemac_testkit::say;
use serde::Serialize;

use self::cases::Case;
use self::clients::{Demand, Tally};
use self::cluster::{Cluster, Setup};
use self::servers::Server;

/// Measures how much of its servers' capacity a cluster uses under overload and uneven load.
#[derive(Args)]
pub struct Options {
    /// The situations to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Case::value_variants().to_vec())]
    cases: Vec<Case>,
    /// The servers to load.
    #[arg(long, value_delimiter = ',', default_value = "dns,web")]
    servers: Vec<Server>,
    /// The setups to compare.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "fixed,balanced,dnsdist,direct"
    )]
    setups: Vec<Setup>,
    /// The link mode.
    #[arg(long, value_name = "MODE", default_value = "unicast")]
    link: String,
    /// Print the agents' logs on standard error.
    #[arg(long)]
    logs: bool,
    /// Smoke test: a tenth of each duration.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

/// The result of one phase.
#[derive(Serialize)]
struct Row {
    case: Case,
    server: Server,
    setup: Setup,
    phase: &'static str,
    capacity_per_second: f64,
    capacity_used_percent: f64,
    lost_percent: f64,
    clients_moved: usize,
    failover_ms: Option<u128>,
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = format!(
            "{:?}, {:?}, {:?}, {}",
            self.case, self.server, self.setup, self.phase
        );
        write!(
            out,
            "{label:<40}{:>4.0} % of {:>5.0}/s used,{:>6.2} % lost,{:>5} clients moved",
            self.capacity_used_percent,
            self.capacity_per_second,
            self.lost_percent,
            self.clients_moved
        )?;

        match self.failover_ms {
            Some(ms) => write!(out, ", failover in {ms} ms"),
            None => Ok(()),
        }
    }
}

pub fn run(options: &Options) -> Result<()> {
    // Every client and every pending download has a socket.
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files)?;

    for &case in &options.cases {
        for &server in &options.servers {
            for row in compare_setups(options, case, server)? {
                if options.json {
                    say!("{}", serde_json::to_string(&row)?);
                } else {
                    say!("{row}");
                }
            }
        }
    }
    Ok(())
}

fn compare_setups(options: &Options, case: Case, server: Server) -> Result<Vec<Row>> {
    let mut setups = options.setups.clone();
    if server == Server::Web || case == Case::PowerCut {
        setups.retain(|setup| *setup != Setup::Dnsdist);
    }
    // This control shows how much of their capacity the servers themselves lose in a surge.
    if case != Case::Surge {
        setups.retain(|setup| *setup != Setup::Direct);
    }

    let rows = side_by_side(setups, |setup| {
        let cluster = Cluster::start(setup, server, case.quotas(), &options.link)?;
        let rows = measure(options, &cluster, case, server);

        if options.logs && setup.has_agents() {
            for host in cluster.lab.hosts() {
                eprintln!("== {setup:?}, {}\n{}", host.name(), host.agent_log(200));
            }
        }
        rows
    })?;
    Ok(rows.into_iter().flatten().collect())
}

fn measure(options: &Options, cluster: &Cluster, case: Case, server: Server) -> Result<Vec<Row>> {
    let phases = case.phases();
    let speedup = if options.quick { 10 } else { 1 };
    let demands: Vec<Demand> = phases
        .iter()
        .map(|phase| Demand {
            duration: Duration::from_secs(phase.seconds) / speedup,
            per_second: phase.load * cluster.capacity,
        })
        .collect();

    // A power cut breaks the connections of its host.
    let mut connections = None;
    if cluster.setup.has_agents() && case != Case::PowerCut {
        connections = Some(cluster.open_connections()?);
    }
    let (tallies, failover) = apply_load(cluster, case, server, &demands)?;
    if let Some(connections) = connections {
        connections.close()?.ensure_unbroken("under load")?;
    }

    let mut rows = Vec::new();
    for ((phase, demand), tally) in phases.iter().zip(&demands).zip(tallies) {
        ensure!(
            tally.duplicates == 0,
            "{} queries were answered twice",
            tally.duplicates
        );

        let deliverable = cluster.capacity * demand.duration.as_secs_f64();
        rows.push(Row {
            case,
            server,
            setup: cluster.setup,
            phase: phase.name,
            capacity_per_second: cluster.capacity,
            capacity_used_percent: 100.0 * f64::from(tally.delivered) / deliverable,
            lost_percent: 100.0 * f64::from(tally.sent - tally.answered) / f64::from(tally.sent),
            clients_moved: tally.moved.len(),
            failover_ms: None,
        });
    }
    if let Some(last) = rows.last_mut() {
        last.failover_ms = failover.map(|outage| outage.as_millis());
    }
    Ok(rows)
}

/// Runs the clients. Also returns the failover time, if the case has a power cut.
fn apply_load(
    cluster: &Cluster,
    case: Case,
    server: Server,
    demands: &[Demand],
) -> Result<(Vec<Tally>, Option<Duration>)> {
    let addresses = client_v4(case.clients());

    thread::scope(|scope| {
        let sender = scope.spawn(|| {
            cluster.lab.clients().within(|| {
                set_realtime_priority(AGENT_PRIORITY);
                clients::run(server, &cluster.targets, &addresses, demands)
            })
        });

        let mut failover = None;
        if case == Case::PowerCut {
            sleep(demands[0].duration);
            failover = Some(cluster.cut_power()?);
        }

        let tallies = sender.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        Ok((tallies, failover))
    })
}

/// Runs `job` for every input, each on a thread of its own.
fn side_by_side<I: Send, O: Send>(
    inputs: impl IntoIterator<Item = I>,
    job: impl Fn(I) -> Result<O> + Sync,
) -> Result<Vec<O>> {
    thread::scope(|scope| {
        let threads: Vec<_> = inputs
            .into_iter()
            .map(|input| scope.spawn(|| job(input)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}
