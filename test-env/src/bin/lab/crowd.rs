//! Runs many agents on one machine while every CPU is busy. With the default timing, no live host may be declared down.
//!
//! With `--idle`, there is no other load. That mode measures the overhead of idle agents and the time they take to
//! converge after starting together.
//!
//! Run it with `test-env/bench/crowd`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use onemac_test_env::faults::BusyLoops;
use onemac_test_env::numbered::{Clients, Load};
use onemac_test_env::watch::{
    CpuUsage, ProblemCounts, StallMonitor, cpu_percentages, log_length, logged_since, mean,
};
use onemac_test_env::{Host, Lab, Plan};
use onemac_testkit::{progress, say};
use serde::Serialize;

/// Number of busy-loop processes, which run at normal priority.
const BUSY_LOOPS: usize = 4;
/// A light client load, just enough to detect a slice with the wrong owner. The benchmark measures the agents, not the
/// clients.
const LOAD: Load = Load { v4: 25, v6: 25, interval: Duration::from_millis(100) };

#[derive(Serialize)]
struct Measurements {
    hosts: u8,
    seconds: u64,
    busy_loops: usize,
    /// This field and the next two are totals over the logs of all hosts.
    false_deaths: usize,
    #[serde(rename = "leases_lapsed")]
    leases_expired: usize,
    stalls: usize,
    /// Mean and maximum CPU usage of an agent, as a percentage of one CPU.
    agent_cpu_percent: f64,
    agent_cpu_percent_max: f64,
    /// Mean percentage of time that an agent was runnable but waiting for a CPU.
    agent_waits_percent: f64,
    lost: usize,
    answered_twice: usize,
    longest_silence_ms: u128,
    /// Longest period in which even the highest-priority thread did not run. Such stalls are caused by other guests on
    /// the same hardware.
    machine_stood_still_ms: u128,
}

/// Runs many agents under full CPU load and counts how often a live host is wrongly declared down. The target is never.
#[derive(Args)]
pub struct Options {
    /// Duration in minutes.
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u64,
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 16)]
    hosts: u8,
    /// Run for 20 seconds only.
    #[arg(long)]
    quick: bool,
    /// Measure the CPU time and traffic of idle agents instead.
    #[arg(long)]
    idle: bool,
    /// With --idle, use a separate network for gossip.
    #[arg(long)]
    apart: bool,
    /// With --idle, use this lease, for example 3s.
    #[arg(long, value_name = "TIME")]
    lease: Option<String>,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    /// Print the agents' logs.
    #[arg(long)]
    verbose: bool,
}

pub fn run(options: Options) -> Result<()> {
    let Options { minutes, hosts, quick, idle, apart, lease, json, verbose } = options;
    let span = Duration::from_secs(if quick { 20 } else { 60 * minutes });
    let _line = progress::show();
    if idle {
        let idle = measure_idle(hosts, span, apart, lease.as_deref())?;
        if json {
            say!("{}", serde_json::to_string(&idle)?);
        } else {
            say!(
                "{} idle agents converged {:.1} s after starting together. Each sent {:.1} KiB/s ({:.0} frames/s), \
                 received {:.1} KiB/s ({:.0} frames/s) and used {:.2} % of a CPU (maximum {:.2} %). Load average: {}",
                idle.hosts,
                idle.agreed_s,
                idle.out_kib_s,
                idle.out_frames_s,
                idle.in_kib_s,
                idle.in_frames_s,
                idle.agent_cpu_percent,
                idle.agent_cpu_percent_max,
                idle.load
            );
        }
        return Ok(());
    }
    let figures = measure(hosts, span, verbose)?;
    if json {
        say!("{}", serde_json::to_string(&figures)?);
    } else {
        say!(
            "{} agents, {} busy loops, {} s: {} hosts wrongly declared down (target 0), {} leases expired, {} stalls.\n\
             An agent used {:.2} % of a CPU (maximum {:.2} %) and waited for one {:.2} % of the time.\n\
             Longest client outage {} ms, {} queries lost, {} duplicate replies. Longest machine stall {} ms.",
            figures.hosts,
            figures.busy_loops,
            figures.seconds,
            figures.false_deaths,
            figures.leases_expired,
            figures.stalls,
            figures.agent_cpu_percent,
            figures.agent_cpu_percent_max,
            figures.agent_waits_percent,
            figures.longest_silence_ms,
            figures.lost,
            figures.answered_twice,
            figures.machine_stood_still_ms
        );
    }
    if figures.false_deaths > 0 || figures.answered_twice > 0 {
        bail!("the target was missed");
    }
    Ok(())
}

/// Resource usage of idle agents.
#[derive(Serialize)]
struct IdleUsage {
    hosts: u8,
    gossip_apart: bool,
    seconds: u64,
    /// Time from the start of the first agent until the cluster has converged and every slice has an owner.
    agreed_s: f64,
    /// Mean traffic per host, counting whole frames on all of its interfaces.
    out_kib_s: f64,
    out_frames_s: f64,
    in_kib_s: f64,
    in_frames_s: f64,
    /// Mean and maximum CPU usage of an agent.
    agent_cpu_percent: f64,
    agent_cpu_percent_max: f64,
    /// The machine's one-minute load average.
    load: String,
}

/// The second interface of each host.
const GOSSIP_INTERFACE: &str = "eth1";

/// Timeout for the cluster to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// Time to wait for the effects of startup to subside.
const SETTLE_TIME: Duration = Duration::from_secs(5);

fn measure_idle(hosts: u8, span: Duration, apart: bool, lease: Option<&str>) -> Result<IdleUsage> {
    let mut plan = Plan::hosts(hosts);
    if apart {
        plan = plan.with_gossip_network();
    }
    if let Some(lease) = lease {
        plan = plan.lease(lease);
    }
    let lab = Lab::build(&plan)?;
    let began = Instant::now();
    lab.start_agents()?;
    lab.settles_within(CONVERGENCE_TIMEOUT)?;
    let agreed_s = began.elapsed().as_secs_f64();
    sleep(SETTLE_TIME);
    let usage = || lab.hosts().iter().map(CpuUsage::for_agent).collect::<Result<Vec<_>>>();
    let traffic = || lab.hosts().iter().map(|host| traffic(host, apart)).collect::<Result<Vec<_>>>();
    let (before, sent, from) = (usage()?, traffic()?, Instant::now());
    progress::sleep_with_progress("measuring", span);
    let (sent_after, after, took) = (traffic()?, usage()?, from.elapsed());
    let rate = |n: usize| {
        let total: u64 = sent_after.iter().zip(&sent).map(|(after, before)| after[n] - before[n]).sum();
        total as f64 / f64::from(hosts) / took.as_secs_f64()
    };
    let (ran, _) = cpu_percentages(&before, &after, took);
    let load = std::fs::read_to_string("/proc/loadavg")?;
    Ok(IdleUsage {
        hosts,
        gossip_apart: apart,
        seconds: span.as_secs(),
        agreed_s,
        out_kib_s: rate(0) / 1024.0,
        out_frames_s: rate(1),
        in_kib_s: rate(2) / 1024.0,
        in_frames_s: rate(3),
        agent_cpu_percent: mean(&ran),
        agent_cpu_percent_max: ran.iter().copied().fold(0.0, f64::max),
        load: load.split(' ').next().unwrap_or_default().into(),
    })
}

/// Returns a host's traffic counters: bytes sent, frames sent, bytes received and frames received.
fn traffic(host: &Host, apart: bool) -> Result<[u64; 4]> {
    let mut sum = [0; 4];
    let devices: &[&str] = if apart { &["eth0", GOSSIP_INTERFACE] } else { &["eth0"] };
    for device in devices {
        for (sum, what) in sum.iter_mut().zip(["tx_bytes", "tx_packets", "rx_bytes", "rx_packets"]) {
            let file = format!("/sys/class/net/{device}/statistics/{what}");
            *sum += host.netns().run("cat", &[&file])?.trim().parse::<u64>()?;
        }
    }
    Ok(sum)
}

fn measure(hosts: u8, span: Duration, verbose: bool) -> Result<Measurements> {
    let lab = Lab::build(&Plan::hosts(hosts))?;
    lab.start_responders()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let clients = Clients::start(lab.clients(), LOAD)?;
    let started = Instant::now();
    lab.wait_until("every client is served", Duration::from_secs(60), || {
        Ok(clients.all_answered_since(started))
    })?;

    // Skip the lines that were logged during startup.
    let logged = lab.hosts().iter().map(log_length).collect::<Result<Vec<_>>>()?;
    let before = lab.hosts().iter().map(CpuUsage::for_agent).collect::<Result<Vec<_>>>()?;
    let from = Instant::now();
    let stills = StallMonitor::start()?;
    let busy = BusyLoops::start(&lab, BUSY_LOOPS)?;
    progress::sleep_with_progress("measuring", span);
    let after = lab.hosts().iter().map(CpuUsage::for_agent).collect::<Result<Vec<_>>>()?;
    let to = Instant::now();
    drop(busy);
    let machine_stood_still_ms = stills.longest()?.as_millis();

    let tally = clients.stop()?;
    let mut signs = ProblemCounts::default();
    for (host, logged) in lab.hosts().iter().zip(logged) {
        for line in logged_since(host, logged)? {
            signs.record_line(&line);
            if verbose {
                say!("{}: {line}", host.name());
            }
        }
    }
    for (silence, host) in tally.outages(from, to, LOAD.interval * 4).iter().filter(|_| verbose) {
        let at = tally.unix_time(silence.from).as_secs_f64() % 60.0;
        say!(
            "{} got no reply for {:?}, from second {at:.3} of the minute until h{} answered",
            silence.client,
            silence.length,
            host.unwrap_or(0)
        );
    }
    let (ran, waited) = cpu_percentages(&before, &after, to - from);
    Ok(Measurements {
        hosts,
        seconds: span.as_secs(),
        busy_loops: BUSY_LOOPS,
        false_deaths: signs.hosts_down,
        leases_expired: signs.lease_expiries,
        stalls: signs.stalls,
        agent_cpu_percent: mean(&ran),
        agent_cpu_percent_max: ran.iter().copied().fold(0.0, f64::max),
        agent_waits_percent: mean(&waited),
        lost: tally.lost(),
        answered_twice: tally.duplicates().len(),
        machine_stood_still_ms,
        longest_silence_ms: tally.longest_outage(from, to).context("no clients")?.length.as_millis(),
    })
}
