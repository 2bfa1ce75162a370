//! Compares onemac and keepalived. It measures the outage when a host loses power, and how often a
//! live host is declared down while the CPUs are busy.
//!
//! Run it with `test-env/bench/takeover`.

mod setup;

use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::faults::under_load::BusyLoops;
use onemac_test_env::{addr, median};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;
use setup::{Setup, Timing};

const CLIENTS: u16 = 50;
/// Interval between a client's queries, which is the resolution of the outage measurement.
const QUERY_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_mins(1);
/// Target for how much longer than the lease the median outage may be.
const LEASE_MARGIN_MS: u32 = 200;
/// Target for how much longer the median outage may be in relay mode.
const RELAY_MARGIN_MS: f64 = 100.0;

/// Compares onemac with keepalived: outage after a power failure, and false failovers under CPU
/// load.
#[derive(Args)]
pub struct Options {
    /// Power failures per setup.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        default_value_if("quick", "true", "1")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Minutes of CPU load, during which all setups run side by side.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        default_value_if("quick", "true", "0")
    )]
    minutes: u64,
    /// Number of busy loops that create the load.
    #[arg(long, value_name = "N", default_value_t = 4)]
    loops: usize,
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=16))]
    hosts: u8,
    /// Use IPv6 clients.
    #[arg(long)]
    ipv6: bool,
    /// Test only the setups whose name contains this text, such as "default" or "keepalived".
    #[arg(long, value_name = "TEXT", conflicts_with = "timing")]
    only: Option<String>,
    /// Test only onemac, with these heartbeats and leases in milliseconds, for example 50/250.
    #[arg(long, value_name = "H/L", value_delimiter = ',', value_parser = timing)]
    timing: Vec<Timing>,
    /// Smoke test: one power failure per setup, no load.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Default, Serialize)]
struct Measurements {
    setup: String,
    /// The longest outage of any client in each power cut.
    outages_ms: Vec<f64>,
    load_minutes: u64,
    /// This field and the next two are counted under load, without a power cut.
    false_failovers: usize,
    queries_lost: usize,
    queries_sent: usize,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let setups = options.setups()?;
    let empty = |setup: &Setup| Measurements {
        setup: setup.to_string(),
        ..Measurements::default()
    };
    let mut results: Vec<Measurements> = setups.iter().map(empty).collect();
    // The setups take turns, so that a slow phase of the machine affects all of them.
    for run in 0..options.runs {
        for (setup, result) in setups.iter().zip(&mut results) {
            progress::set_stage(
                &format!("{setup}, power failure"),
                usize::from(run) + 1,
                options.runs.into(),
            );
            // The outage depends on how long after a heartbeat the power fails.
            let delay = setup.interval() * u32::from(run) / u32::from(options.runs);
            let outage = cut_power(&options, *setup, delay).with_context(|| setup.to_string())?;
            result.outages_ms.push(outage.as_millis() as f64);
        }
    }
    if options.minutes > 0 {
        run_under_load(&options, &setups, &mut results)?;
    }
    if options.json {
        for result in &results {
            say!("{}", serde_json::to_string(result)?);
        }
    } else {
        say!(
            "{:<36}{:>28}{:>18}{:>18}",
            "",
            "outage: median (range)",
            "false failovers",
            "queries lost"
        );
        results.iter().for_each(|result| say!("{}", result.row()));
        targets(&setups, &results)
            .iter()
            .for_each(|target| say!("{target}"));
    }
    Ok(())
}

/// Parses a `HEARTBEAT/LEASE` pair.
fn timing(text: &str) -> Result<Timing> {
    let (heartbeat, lease) = text
        .split_once('/')
        .context("expected HEARTBEAT/LEASE, for example 50/250")?;
    Ok((heartbeat.parse()?, lease.parse()?))
}

impl Options {
    fn setups(&self) -> Result<Vec<Setup>> {
        if !self.timing.is_empty() {
            return Ok(self.timing.iter().copied().map(Setup::Onemac).collect());
        }
        let only = self.only.as_deref().unwrap_or_default();
        let setups: Vec<Setup> = Setup::ALL
            .into_iter()
            .filter(|it| it.to_string().contains(only))
            .collect();
        let names = Setup::ALL.map(|setup| setup.to_string()).join("; ");
        ensure!(
            !setups.is_empty(),
            "no setup's name contains \"{only}\". The setups are: {names}"
        );
        Ok(setups)
    }

    fn load(&self, interval: Duration) -> Load {
        let (v4, v6) = if self.ipv6 {
            (0, CLIENTS)
        } else {
            (CLIENTS, 0)
        };
        Load { v4, v6, interval }
    }
}

impl Measurements {
    fn median_ms(&self) -> f64 {
        median(self.outages_ms.clone())
    }

    fn row(&self) -> String {
        let least = self
            .outages_ms
            .iter()
            .copied()
            .fold(f64::INFINITY, f64::min);
        let most = self.outages_ms.iter().copied().fold(0.0, f64::max);
        let outage = format!("{:.0} ms ({least:.0} to {most:.0})", self.median_ms());
        let failovers = format!("{} in {} min", self.false_failovers, self.load_minutes);
        let lost = format!("{} of {}", self.queries_lost, self.queries_sent);
        format!("{:<36}{outage:>28}{failovers:>18}{lost:>18}", self.setup)
    }
}

fn targets(setups: &[Setup], results: &[Measurements]) -> Vec<Target> {
    let all = || setups.iter().copied().zip(results);
    let unicast = all()
        .find(|(setup, _)| *setup == Setup::DEFAULT)
        .map(|(_, result)| result.median_ms());
    let target = |(setup, result): (Setup, &Measurements)| {
        let at_most = match setup {
            Setup::Keepalived(..) => return None,
            Setup::Onemac((_, lease)) => f64::from(lease + LEASE_MARGIN_MS),
            Setup::Relay => unicast? + RELAY_MARGIN_MS,
        };
        Some(Target::new(
            format!("{setup}, median outage in ms"),
            result.median_ms(),
            at_most,
        ))
    };
    all().filter_map(target).collect()
}

/// Starts a cluster, waits for `delay` once every client is served, and cuts the power of one host.
/// Returns the longest outage of any client.
fn cut_power(options: &Options, setup: Setup, delay: Duration) -> Result<Duration> {
    let (lab, _programs) = setup.start(options.hosts, options.ipv6)?;
    let clients = Clients::start(lab.clients(), options.load(QUERY_INTERVAL))?;
    let served = |since| {
        lab.wait_until("every client is served", TIMEOUT, || {
            Ok(clients.all_answered_since(since))
        })
    };
    served(Instant::now())?;
    // The worst case is the failure of the host that the router sends to. With flooding, all hosts
    // are alike.
    let victim = if matches!(setup, Setup::Onemac(_)) {
        lab.host(1)
    } else {
        let vip: IpAddr = if options.ipv6 {
            addr::VIP6.into()
        } else {
            addr::VIP4.into()
        };
        let entry = lab.router().ip(&format!("neigh show {vip}"))?;
        let receiver = lab.hosts().iter().find(|host| entry.contains(&host.mac()));
        receiver.with_context(|| format!("the router does not send to any host: {entry}"))?
    };
    sleep(delay);
    let cut = Instant::now();
    // Stop the heartbeats and the replies together. Otherwise the kernel would keep replying after
    // the agent's last heartbeat, and the outage would look shorter than it is.
    victim.silence()?;
    victim.power_off()?;
    // Replies from before the power cut are still in flight.
    sleep(QUERY_INTERVAL * 10);
    served(Instant::now())?;
    let recovered = Instant::now();
    let results = clients.stop()?;
    if setup.is_onemac() {
        results.ensure_no_duplicates("a power failure")?;
    }
    Ok(results
        .longest_outage(cut, recovered)
        .context("no clients")?
        .length)
}

/// Runs all setups at once alongside busy loops, without any host failure, and adds the counts to
/// their results.
fn run_under_load(options: &Options, setups: &[Setup], results: &mut [Measurements]) -> Result<()> {
    let mut running = Vec::new();
    for &setup in setups {
        let (lab, programs) = setup.start(options.hosts, options.ipv6)?;
        let clients = Clients::start(lab.clients(), options.load(QUERY_INTERVAL * 50))?;
        running.push((setup, setup.failovers(&lab)?, clients, programs, lab));
    }
    let busy = BusyLoops::start(&running[0].4, options.loops)?;
    progress::sleep_with_progress("under load", Duration::from_mins(options.minutes));
    drop(busy);
    for ((setup, before, clients, _programs, lab), result) in running.into_iter().zip(results) {
        result.load_minutes = options.minutes;
        result.false_failovers = setup.failovers(&lab)? - before;
        let queries = clients.stop()?;
        if setup.is_onemac() {
            queries.ensure_no_duplicates(&format!("{setup}, under load"))?;
        }
        (result.queries_lost, result.queries_sent) = (queries.lost(), queries.sent());
    }
    Ok(())
}
