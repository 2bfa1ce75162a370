//! Measures how much of its servers' capacity a cluster uses under overload and uneven load, and
//! whether it tells a broken server from a busy one.
//!
//! Fixed shares are the control, and dnsdist is the peer. Each setup has a lab of its own, and the
//! labs run side by side, so that the machine's speed affects them alike.
//!
//! Run it with `test-env/bench/load`.

mod capacity;
mod cases;
mod clients;
mod cluster;
mod report;
mod servers;
mod timeline;
mod trial;

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread::{self, ScopedJoinHandle};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use onemac_testkit::say;

use self::cases::{Case, Scenario};
use self::cluster::{Cluster, Contender, Setup};
use self::report::Row;
use self::servers::Server;

/// Measures how much of its servers' capacity a cluster uses under overload and uneven load.
#[derive(Args)]
pub struct Options {
    /// The situations to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Case::value_variants().to_vec())]
    cases: Vec<Case>,
    /// The servers to load.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Server::value_variants().to_vec())]
    servers: Vec<Server>,
    /// The cluster sizes to measure.
    #[arg(long, value_delimiter = ',', default_value = "2,3,4")]
    hosts: Vec<u8>,
    /// A further onemac binary to measure, such as an earlier release. Can be repeated.
    #[arg(long, value_name = "FILE")]
    baseline: Vec<PathBuf>,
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

impl Options {
    fn scenarios(&self) -> Vec<Scenario> {
        let all = self.cases.iter().flat_map(|case| case.scenarios());
        all.filter(|scenario| self.servers.contains(&scenario.server))
            .filter(|scenario| self.hosts.contains(&scenario.hosts))
            .filter(|scenario| self.setups.iter().any(|setup| setup.suits(*scenario)))
            .collect()
    }

    fn contenders(&self, scenario: Scenario) -> Vec<Contender> {
        let mut contenders = Vec::new();
        for &setup in self.setups.iter().filter(|setup| setup.suits(scenario)) {
            contenders.push(Contender {
                setup,
                baseline: None,
            });
            if setup.has_agents() {
                let baselines = self.baseline.iter().cloned().map(Some);
                contenders.extend(baselines.map(|baseline| Contender { setup, baseline }));
            }
        }
        contenders
    }
}

pub fn run(options: &Options) -> Result<()> {
    // Every client and every pending download has a socket.
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files)?;

    let scenarios = options.scenarios();
    ensure!(
        !scenarios.is_empty(),
        "none of these cases runs with these servers, hosts and setups; see test-env/bench/load \
         --help"
    );

    for scenario in scenarios {
        for row in compare(options, scenario)? {
            if options.json {
                say!("{}", serde_json::to_string(&row)?);
            } else {
                say!("{row}");
            }
        }
    }
    Ok(())
}

fn compare(options: &Options, scenario: Scenario) -> Result<Vec<Row>> {
    let speedup = if options.quick { 10 } else { 1 };
    let results = side_by_side(options.contenders(scenario), |contender| {
        let cluster = Cluster::start(&contender, scenario, &options.link)?;
        let rows = trial::run(&cluster, scenario, speedup);

        if options.logs && contender.setup.has_agents() {
            for host in cluster.lab.hosts() {
                eprintln!("== {contender}, {}\n{}", host.name(), host.agent_log(200));
            }
        }
        rows.context(contender)
    })?;

    let mut rows: Vec<Row> = results.into_iter().flatten().collect();
    report::compare_with_control(&mut rows);
    Ok(rows)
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
        threads.into_iter().map(join).collect()
    })
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
