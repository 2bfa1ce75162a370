//! Measures what early takeover costs a healthy pair and an overloaded one. The pair under test and
//! that of the baseline run at the same time, so that a slow phase of the machine affects both.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use onemac_test_env::clients::dns::{Dnsperf, Prober};
use onemac_test_env::measure::watch::CpuUsage;
use onemac_test_env::{Cgroup, Direction, Lab, TrafficClass};
use onemac_testkit::{progress, say};

use super::pair::{Link, start_onemac};
use crate::target::Target;

/// Time for the checks that an agent runs once after it has started.
const WARM_UP: Duration = Duration::from_secs(17);
const IDLE: Duration = Duration::from_secs(20);
const HEALTHY: Duration = Duration::from_secs(10);
const OVERLOADED: Duration = Duration::from_secs(15);

const CLIENTS_PER_VERSION: u16 = 10;
const QUERY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_IDLE_CPU_RATIO: f64 = 1.1;

/// The share of one CPU that each server gets.
const QUOTA_PERCENT: u32 = 3;
/// The offered load, relative to what the servers can answer.
const OVERLOAD: f64 = 1.4;
/// The share of each host's frames that is lost in each direction.
const LOSS_PERCENT: u8 = 5;
/// How far the replies may fall short of the baseline's, which allows for the noise.
const MAX_SHORTFALL_PERCENT: f64 = 3.0;

/// Prints the CPU time of idle agents, and the duplicate replies of a healthy pair.
pub fn healthy(baseline: Option<&Path>, shortening: u32) -> Result<()> {
    for link in Link::ALL {
        let labs = start_pairs(link, baseline)?;
        progress::sleep_with_progress("warming up", WARM_UP / shortening);

        let percent = idle_cpu_percent(&labs, IDLE / shortening)?;
        say!("{link}: an idle agent uses {:.3} % of a CPU", percent[0]);
        if let [own, reference] = percent[..] {
            let description = format!("{link}, idle CPU time relative to the baseline");
            say!(
                "{}",
                Target::new(description, own / reference, MAX_IDLE_CPU_RATIO)
            );
        }

        let clients = Prober::new(labs[0].clients(), CLIENTS_PER_VERSION, CLIENTS_PER_VERSION);
        let watch = clients.watch(QUERY_INTERVAL)?;
        progress::sleep_with_progress("counting duplicate replies", HEALTHY / shortening);
        let log = watch.stop()?;

        let description = format!("{link}, duplicate replies to {} queries", log.queries());
        say!(
            "{}",
            Target::new(description, log.duplicates().len() as f64, 0.0)
        );
    }
    Ok(())
}

/// Prints the queries that a pair answers while its servers are overloaded and its links lose
/// frames, so that its hosts keep doubting each other.
pub fn overloaded(baseline: Option<&Path>, shortening: u32) -> Result<()> {
    for link in Link::ALL {
        let labs = start_pairs(link, baseline)?;
        let _quotas = labs.iter().map(limit_servers).collect::<Result<Vec<_>>>()?;

        let capacity = Dnsperf::start_unthrottled(&labs[0])?.stop()?.per_second()?;
        let offered = (capacity * OVERLOAD) as u32;
        labs.iter().try_for_each(lose_frames)?;

        let rates = replies_per_second(&labs, offered, OVERLOADED / shortening)?;
        say!(
            "{link}: an overloaded pair answers {:.0} of {offered} queries/s",
            rates[0]
        );
        if let [own, reference] = rates[..] {
            let description = format!("{link}, percent fewer replies than the baseline");
            let shortfall = 100.0 * (1.0 - own / reference);
            say!(
                "{}",
                Target::new(description, shortfall, MAX_SHORTFALL_PERCENT)
            );
        }
    }
    Ok(())
}

/// Returns the pair under test, followed by that of the baseline if there is one.
fn start_pairs(link: Link, baseline: Option<&Path>) -> Result<Vec<Lab>> {
    let start = |binary: Option<&Path>| -> Result<Lab> {
        let lab = Lab::build(&link.plan())?;
        start_onemac(&lab, binary)?;
        Ok(lab)
    };
    let mut labs = vec![start(None)?];
    if baseline.is_some() {
        labs.push(start(baseline)?);
    }

    labs.iter().try_for_each(|lab| lab.wait_passing("dns"))?;
    Ok(labs)
}

/// Returns the mean for the agents of each lab.
fn idle_cpu_percent(labs: &[Lab], span: Duration) -> Result<Vec<f64>> {
    let read_all = || {
        labs.iter()
            .map(cpu_time_per_agent)
            .collect::<Result<Vec<_>>>()
    };
    let before = read_all()?;
    let started = Instant::now();

    progress::sleep_with_progress("measuring the idle agents", span);
    let after = read_all()?;
    let elapsed = started.elapsed();

    let percent = |(after, before): (Duration, Duration)| {
        100.0 * after.saturating_sub(before).div_duration_f64(elapsed)
    };
    Ok(after.into_iter().zip(before).map(percent).collect())
}

fn cpu_time_per_agent(lab: &Lab) -> Result<Duration> {
    let mut total = Duration::ZERO;
    for host in lab.hosts() {
        total += CpuUsage::for_agent(host)?.ran;
    }
    Ok(total / u32::try_from(lab.hosts().len())?)
}

fn limit_servers(lab: &Lab) -> Result<Vec<Cgroup>> {
    let mut groups = Vec::new();
    for host in lab.hosts() {
        let name = format!("{}{}", lab.prefix(), host.name());
        let group = Cgroup::with_cpu_quota(&name, QUOTA_PERCENT)?;
        group.add(host.nameserver_pid().context("no DNS server")?)?;
        groups.push(group);
    }
    Ok(groups)
}

fn lose_frames(lab: &Lab) -> Result<()> {
    let switch = lab.switch();
    for host in lab.hosts() {
        for direction in [Direction::From, Direction::To] {
            switch.inject_loss(&host.port(), direction, TrafficClass::Frames, LOSS_PERCENT)?;
        }
    }
    Ok(())
}

fn replies_per_second(labs: &[Lab], offered: u32, span: Duration) -> Result<Vec<f64>> {
    let loads = labs.iter().map(|lab| Dnsperf::start(lab, offered));
    let loads = loads.collect::<Result<Vec<_>>>()?;
    progress::sleep_with_progress("overloading the servers", span);

    let rate = |load: Dnsperf| load.stop()?.per_second();
    loads.into_iter().map(rate).collect()
}
