//! Compares onemac and keepalived with one VIP on two hosts. It measures the outage when a host fails, and how often a
//! live host is declared down while the CPUs are busy.
//!
//! Run it with `test-env/bench/takeover`.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use onemac_test_env::faults::BusyLoops;
use onemac_test_env::numbered::{Clients, Load};
use onemac_test_env::watch::{ProblemCounts, logged_since};
use onemac_test_env::{Lab, Plan, Process, Vrrp, addr};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::power_cut::{QUERY_LOAD, cut_power};

const BFD_TIMEOUT: Duration = Duration::from_secs(30);

/// The high-availability software that manages the VIP.
#[derive(Clone, Copy)]
enum Setup {
    /// One host holds the VIP and sends VRRP advertisements at this interval, in milliseconds. The second value is the
    /// interval of BFD, if it is used.
    Keepalived(u32, Option<u32>),
    /// Both hosts hold the VIP. The values are the heartbeat interval and the lease in milliseconds, or `None` for the
    /// defaults.
    Onemac(Option<(u32, u32)>),
}

/// 10 ms is the shortest interval that VRRP and keepalived's BFD support, and onemac's shortest heartbeat.
const SETUPS: [Setup; 10] = [
    Setup::Keepalived(1000, None),
    Setup::Keepalived(1000, Some(10)),
    Setup::Keepalived(100, None),
    Setup::Keepalived(100, Some(10)),
    Setup::Keepalived(10, None),
    Setup::Onemac(None),
    Setup::Onemac(Some((50, 250))),
    Setup::Onemac(Some((25, 150))),
    Setup::Onemac(Some((20, 100))),
    Setup::Onemac(Some((10, 50))),
];

/// Compares onemac with keepalived on two hosts: outage after a power failure, and false failovers under CPU load.
#[derive(Args)]
pub struct Options {
    /// Power failures per setup.
    #[arg(long, value_name = "N", default_value_t = 5, default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Minutes of CPU load, during which all setups run side by side.
    #[arg(long, value_name = "N", default_value_t = 10, default_value_if("quick", "true", "0"))]
    minutes: u64,
    /// Number of busy loops that create the load.
    #[arg(long, value_name = "N", default_value_t = 4)]
    loops: usize,
    /// Test only onemac, with these heartbeats and leases in milliseconds, for example 50/250.
    #[arg(long, value_name = "H/L", value_delimiter = ',', value_parser = timing)]
    timing: Vec<(u32, u32)>,
    /// Smoke test: one power failure per setup, no load.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Measurements {
    keeper: String,
    /// The longest outage of any client in each power cut, sorted.
    outages_ms: Vec<u128>,
    load_minutes: u64,
    false_takeovers: usize,
    numbers_lost: usize,
    numbers_sent: usize,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let timings: Vec<Setup> = options.timing.iter().map(|&timing| Setup::Onemac(Some(timing))).collect();
    let keepers = if timings.is_empty() { &SETUPS[..] } else { &timings };
    let mut all = Vec::new();
    for &keeper in keepers {
        let cut = |run: u16| {
            progress::set_stage(
                &format!("{}, power failure", keeper.name()),
                usize::from(run) + 1,
                options.runs.into(),
            );
            cut(keeper).with_context(|| keeper.name())
        };
        let mut outages_ms = (0..options.runs).map(cut).collect::<Result<Vec<_>>>()?;
        outages_ms.sort_unstable();
        all.push((keeper, outages_ms));
    }
    let load = load(keepers, Duration::from_secs(60 * options.minutes), options.loops)?;
    if !options.json {
        say!("{:<36}{:>18}{:>22}{:>18}", "", "outage (worst)", "false failovers", "queries lost");
    }
    for ((keeper, outages_ms), (false_takeovers, numbers_lost, numbers_sent)) in all.into_iter().zip(load) {
        let (keeper, load_minutes) = (keeper.name(), options.minutes);
        let figures =
            Measurements { keeper, outages_ms, load_minutes, false_takeovers, numbers_lost, numbers_sent };
        match options.json {
            true => say!("{}", serde_json::to_string(&figures)?),
            false => say!("{}", figures.row()),
        }
    }
    Ok(())
}

/// Parses a `HEARTBEAT/LEASE` pair.
fn timing(text: &str) -> Result<(u32, u32)> {
    let (heartbeat, lease) = text.split_once('/').context("expected HEARTBEAT/LEASE, for example 50/250")?;
    Ok((heartbeat.parse()?, lease.parse()?))
}

impl Setup {
    fn name(self) -> String {
        match self {
            Self::Keepalived(adverts, None) => format!("keepalived, adverts every {adverts} ms"),
            Self::Keepalived(adverts, Some(bfd)) => format!("keepalived, {adverts} ms, BFD {bfd} ms"),
            Self::Onemac(None) => "onemac, default timing".into(),
            Self::Onemac(Some((heartbeat, lease))) => format!("onemac, {heartbeat} ms, lease {lease} ms"),
        }
    }

    /// Starts two hosts that manage the VIP. Returns the lab and any processes that the hosts run other than agents.
    fn start(self) -> Result<(Lab, Vec<Process>)> {
        let mut plan = Plan::hosts(2);
        plan.config.vips = vec![addr::VIP4.into()];
        if let Self::Onemac(Some((heartbeat, lease))) = self {
            plan.config.heartbeat = Some(format!("{heartbeat}ms"));
            plan.config.lease = Some(format!("{lease}ms"));
        }
        let lab = Lab::build(&plan)?;
        lab.start_responders()?;
        let programs = match self {
            Self::Keepalived(adverts, bfd_ms) => {
                Vrrp { bfd_ms, ..Vrrp::every(adverts) }.start(lab.hosts())?
            }
            Self::Onemac(_) => {
                lab.start_agents()?;
                lab.wait_settled()?;
                Vec::new()
            }
        };
        Ok((lab, programs))
    }

    /// Returns how many times a host has taken over or declared its peer down so far, according to the logs.
    fn takeovers(self, lab: &Lab) -> Result<usize> {
        let mut count = 0;
        for host in lab.hosts() {
            match self {
                Self::Keepalived(..) => {
                    let log = fs::read_to_string(host.dir().join("keepalived/log"))?;
                    count += log.matches("Entering MASTER STATE").count();
                }
                Self::Onemac(_) => {
                    let mut signs = ProblemCounts::default();
                    logged_since(host, 0)?.iter().for_each(|line| signs.record_line(line));
                    count += signs.hosts_down + signs.lease_expiries;
                }
            }
        }
        Ok(count)
    }
}

impl Measurements {
    fn row(&self) -> String {
        let seconds = |ms: u128| ms as f64 / 1e3;
        let (median, worst) =
            (self.outages_ms[self.outages_ms.len() / 2], self.outages_ms[self.outages_ms.len() - 1]);
        let outage = format!("{:.2} s ({:.2})", seconds(median), seconds(worst));
        let takeovers = format!("{} in {} min", self.false_takeovers, self.load_minutes);
        let lost = format!("{} of {}", self.numbers_lost, self.numbers_sent);
        format!("{:<36}{outage:>18}{takeovers:>22}{lost:>18}", self.keeper)
    }
}

/// Cuts the power of the first host, which holds the VIP under keepalived. Returns the outage in milliseconds.
fn cut(keeper: Setup) -> Result<u128> {
    let (lab, _programs) = keeper.start()?;
    let wait_for_bfd = || match keeper {
        Setup::Keepalived(_, Some(_)) => {
            lab.wait_until("BFD is up", BFD_TIMEOUT, || is_bfd_up(&lab)).map(drop)
        }
        _ => Ok(()),
    };
    Ok(cut_power(&lab, lab.host(1), QUERY_LOAD, wait_for_bfd)?.as_millis())
}

fn is_bfd_up(lab: &Lab) -> Result<bool> {
    Ok(fs::read_to_string(lab.host(2).dir().join("keepalived/log"))?.contains("Entering Up state"))
}

/// Runs all setups at once alongside busy loops, without any host failure. Returns the number of takeovers, lost
/// queries and sent queries for each setup.
fn load(keepers: &[Setup], span: Duration, loops: usize) -> Result<Vec<(usize, usize, usize)>> {
    if span.is_zero() {
        return Ok(vec![(0, 0, 0); keepers.len()]);
    }
    let mut running = Vec::new();
    for &keeper in keepers {
        let (lab, programs) = keeper.start()?;
        let clients =
            Clients::start(lab.clients(), Load { interval: QUERY_LOAD.interval * 50, ..QUERY_LOAD })?;
        running.push((keeper, keeper.takeovers(&lab)?, clients, programs, lab));
    }
    let busy = BusyLoops::start(&running[0].4, loops)?;
    progress::sleep_with_progress("under load", span);
    drop(busy);
    let count = |(keeper, before, clients, _programs, lab): (Setup, usize, Clients, Vec<Process>, Lab)| {
        let takeovers = keeper.takeovers(&lab)? - before;
        let results = clients.stop()?;
        Ok((takeovers, results.lost(), results.sent()))
    };
    running.into_iter().map(count).collect()
}
