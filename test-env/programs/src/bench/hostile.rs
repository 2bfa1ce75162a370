//! Runs four hosts with the default timing on a machine under external stress. No live host may be
//! declared down or considered to receive no VIP traffic, no lease may expire, and no query may be
//! answered twice.
//!
//! Run it with `test-env/bench/hostile`.

use std::fmt;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::faults::flood::{Flood, Recording, Taps, junk_frames};
use onemac_test_env::faults::hostile::{
    CpuHogs, ForeignRules, LogPipe, MemoryPressure, Supervisor, Swapping, write_memory,
};
use onemac_test_env::measure::machine::backlog_drops;
use onemac_test_env::measure::watch::{
    CpuUsage, ProblemCounts, StallMonitor, cpu_percentages, log_length, logged_since, mean,
    set_niceness,
};
use onemac_test_env::{AgentOptions, Host, Lab, Plan};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;

/// Enough clients to detect any slice with the wrong owner. The benchmark measures the agents, not
/// the clients.
const CLIENTS: u16 = 50;
/// Number of the host whose log reader and supervisor stall.
const VICTIM: usize = 2;
/// Name of the host whose weight is changed during the run, so that every agent has something to
/// log.
const REWEIGHTED_HOST: &str = "h3";
const ADDRESSES: u32 = 5000;
/// Time limit for each step, long enough for an emulated machine.
const TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Stressor {
    /// No stress, as a baseline.
    Calm,
    /// CPU-bound processes at every priority below the agent's.
    Hogs,
    /// Memory pressure within a cgroup.
    Memory,
    /// Nothing reads the log output of h2.
    Logs,
    /// The supervisor of h2 does not read its socket.
    Systemd,
    /// Random, forged and replayed frames, sent to every agent.
    Junk,
    /// An unrelated nftables table with 5,000 addresses, loaded and listed every second.
    Rules,
    /// Swapping, by writing 1.5 times the machine's memory. Not included by default.
    Swap,
}

impl Stressor {
    /// The default stressors. `swap` is excluded because swapping slows down more than just the
    /// agents.
    const DEFAULT: [Self; 6] = [
        Self::Hogs,
        Self::Memory,
        Self::Logs,
        Self::Systemd,
        Self::Junk,
        Self::Rules,
    ];
}

/// Runs a cluster with default timing on an overloaded machine. No lease may expire, and no query
/// may be answered twice.
#[derive(Args)]
pub struct Options {
    /// Duration in seconds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 600,
        default_value_if("quick", "true", "20")
    )]
    seconds: u64,
    /// Run for 20 seconds only.
    #[arg(long)]
    quick: bool,
    /// Apply these stressors together.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Stressor::DEFAULT)]
    only: Vec<Stressor>,
    /// Apply one stressor at a time, each in a new lab.
    #[arg(long)]
    each: bool,
    /// Junk frames per second.
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    junk: u32,
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(3..))]
    hosts: u8,
    /// Interval between a client's queries, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    pause: u64,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    /// Print the agents' logs.
    #[arg(long)]
    verbose: bool,
    /// Do nothing but write to this many bytes of memory in a loop. Used internally by `swap`.
    #[arg(long, value_name = "BYTES", hide = true)]
    write_memory: Option<usize>,
}

#[derive(Debug, Default, Serialize)]
struct Measurements {
    stressors: Vec<String>,
    seconds: f64,
    /// This field and the next three are totals over the logs of all hosts.
    false_deaths: usize,
    false_yields: usize,
    leases_expired: usize,
    stalls: usize,
    /// Number of agents that rejoined. It is derived from the hosts' incarnations, because a
    /// stalled log loses lines.
    rejoined: usize,
    sent: usize,
    lost: usize,
    answered_twice: usize,
    longest_silence_ms: u128,
    /// Mean and maximum CPU usage of an agent, followed by the time that it spent waiting for a
    /// CPU.
    agent_cpu_percent: f64,
    agent_cpu_percent_max: f64,
    agent_waits_percent: f64,
    /// Amount of the agents' own memory that was swapped out at the end of the run. It should be
    /// zero, because that memory is locked.
    agents_swapped_kib: u64,
    /// Longest period in which even the highest-priority thread did not run. Such stalls are caused
    /// by other guests on the same hardware.
    machine_stood_still_ms: u128,
    /// Number of frames dropped before they reached any host, because the per-CPU backlog queues
    /// were full.
    machine_dropped: u64,
    /// `agreed` if the cluster converged again at the end, otherwise the reason why it did not.
    in_the_end: String,
    /// Notes on the effect of each stressor.
    notes: Vec<String>,
}

impl Measurements {
    /// Lost queries and stalls are left out, because they depend on the speed of the machine.
    fn is_correct(&self) -> bool {
        [
            self.false_deaths,
            self.false_yields,
            self.leases_expired,
            self.rejoined,
            self.answered_twice,
        ] == [0; 5]
            && self.agents_swapped_kib == 0
            && self.in_the_end == "agreed"
    }
}

impl fmt::Display for Measurements {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stressors = if self.stressors.is_empty() {
            "calm".to_owned()
        } else {
            self.stressors.join("+")
        };
        writeln!(
            out,
            "{stressors}, {:.0} s: {} leases expired, {} hosts wrongly declared down, {} needless \
             releases, {} stalls, {} hosts rejoined, {} of {} queries lost, {} duplicate replies; \
             final state: {}",
            self.seconds,
            self.leases_expired,
            self.false_deaths,
            self.false_yields,
            self.stalls,
            self.rejoined,
            self.lost,
            self.sent,
            self.answered_twice,
            self.in_the_end
        )?;
        write!(
            out,
            "  longest client outage {} ms; an agent used {:.1} % of a CPU (maximum {:.1} %) and \
             waited for one {:.1} % of the time; longest machine stall {} ms; the machine dropped \
             {} frames",
            self.longest_silence_ms,
            self.agent_cpu_percent,
            self.agent_cpu_percent_max,
            self.agent_waits_percent,
            self.machine_stood_still_ms,
            self.machine_dropped
        )?;
        for (what, count) in [("queries lost", self.lost), ("stalls", self.stalls)] {
            write!(out, "\n  {}", Target::new(what, count as f64, 0.0))?;
        }
        self.notes
            .iter()
            .try_for_each(|note| write!(out, "\n  {note}"))
    }
}

pub fn run(options: Options) -> Result<ExitCode> {
    if let Some(bytes) = options.write_memory {
        write_memory(bytes);
    }
    let _line = progress::show();
    let stressors = options
        .only
        .iter()
        .filter(|stressor| **stressor != Stressor::Calm);
    let rounds: Vec<Vec<Stressor>> = match options.each {
        true => std::iter::once(Vec::new())
            .chain(stressors.map(|stressor| vec![*stressor]))
            .collect(),
        false => vec![stressors.copied().collect()],
    };
    let mut good = true;
    for stressors in rounds {
        let figures = measure(&options, &stressors)?;
        good &= figures.is_correct();
        match options.json {
            true => say!("{}", serde_json::to_string(&figures)?),
            false => say!("{figures}"),
        }
    }
    if !good {
        eprintln!("Failed: the load has disrupted the cluster.");
    }
    Ok(if good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn stressor_names(stressors: &[Stressor]) -> Vec<String> {
    let all = Stressor::value_variants()
        .iter()
        .filter(|stressor| stressors.contains(stressor));
    all.filter_map(|stressor| Some(stressor.to_possible_value()?.get_name().to_owned()))
        .collect()
}

fn measure(options: &Options, stressors: &[Stressor]) -> Result<Measurements> {
    set_niceness(0)?;
    let lab = Lab::build(&Plan::hosts(options.hosts).default_timing())?;
    lab.start_responders()?;
    let mut prepared = start_cluster(&lab, stressors)?;
    let clients = start_clients(&lab, options)?;

    // Skip the lines that were logged during startup.
    let logged = for_each_host(&lab, log_length)?;
    let lives = for_each_host(&lab, Host::incarnation)?;
    let before = for_each_host(&lab, CpuUsage::for_agent)?;
    let from = Instant::now();
    let stills = StallMonitor::start()?;
    let dropped = backlog_drops()?;
    let stress = apply_stress(&lab, options, stressors, &mut prepared)?;
    let to = stress.ended_at;

    let machine_stood_still_ms = stills.longest()?.as_millis();
    let results = clients.stop()?;
    let machine_dropped = backlog_drops()? - dropped;
    // The log reader and the supervisor are still stalled, and the cluster must converge
    // regardless.
    let in_the_end = match lab.hosts().iter().find(|host| !is_responsive(host)) {
        Some(host) => format!("the agent of {} does not respond", host.name()),
        None => lab
            .settles_within(TIMEOUT)
            .map_or_else(|why| format!("{why:#}"), |()| "agreed".to_owned()),
    };
    // An agent that does not respond is counted as having restarted.
    let goes_on = |(host, life): &(&Host, &u64)| host.incarnation().is_ok_and(|now| now == **life);
    let rejoined = lab
        .hosts()
        .iter()
        .zip(&lives)
        .filter(|of| !goes_on(of))
        .count();

    if let Some(pipe) = &prepared.pipe {
        flush_stalled_log(&lab, pipe)?;
    }
    let mut signs = ProblemCounts::default();
    for (host, logged) in lab.hosts().iter().zip(logged) {
        for line in logged_since(host, logged)? {
            signs.record_line(&line);
            if options.verbose {
                say!("{}: {line}", host.name());
            }
        }
    }

    let (ran, waited) = cpu_percentages(&before, &stress.cpu_at_end, to - from);
    Ok(Measurements {
        stressors: stressor_names(stressors),
        seconds: (to - from).as_secs_f64(),
        false_deaths: signs.hosts_down,
        false_yields: signs.slice_releases,
        leases_expired: signs.lease_expiries,
        stalls: signs.stalls,
        rejoined,
        sent: results.sent(),
        lost: results.lost(),
        answered_twice: results.duplicates().len(),
        longest_silence_ms: results
            .longest_outage(from, to)
            .context("no clients")?
            .length
            .as_millis(),
        agent_cpu_percent: mean(&ran),
        agent_cpu_percent_max: ran.iter().copied().fold(0.0, f64::max),
        agent_waits_percent: mean(&waited),
        agents_swapped_kib: stress.agents_swapped_kib,
        machine_stood_still_ms,
        machine_dropped,
        in_the_end,
        notes: stress.notes,
    })
}

/// The stressors that have to be set up together with the agents.
struct Prepared {
    pipe: Option<LogPipe>,
    supervisor: Option<Supervisor>,
    junk: Option<Vec<Vec<u8>>>,
}

/// What was observed while the stressors ran.
struct Stress {
    cpu_at_end: Vec<CpuUsage>,
    ended_at: Instant,
    agents_swapped_kib: u64,
    notes: Vec<String>,
}

fn for_each_host<T>(lab: &Lab, read: impl Fn(&Host) -> Result<T>) -> Result<Vec<T>> {
    lab.hosts().iter().map(read).collect()
}

fn start_agents(lab: &Lab, pipe: Option<&LogPipe>, supervisor: Option<&Supervisor>) -> Result<()> {
    let victim = lab.host(VICTIM);
    for host in lab.hosts() {
        let mut surroundings = AgentOptions::default();
        if host.name() == victim.name() {
            surroundings.errors = pipe.map(LogPipe::write_end).transpose()?.map(Into::into);
            surroundings
                .environment
                .extend(supervisor.map(Supervisor::environment));
        }
        host.start_agent_with(surroundings)?;
    }
    lab.settles_within(TIMEOUT)?;
    Ok(())
}

fn start_cluster(lab: &Lab, stressors: &[Stressor]) -> Result<Prepared> {
    let does = |stressor: Stressor| stressors.contains(&stressor);
    let earlier = does(Stressor::Junk).then(|| earlier_run(lab)).transpose()?;
    let taps = earlier.is_some().then(|| Taps::start(lab)).transpose()?;
    let victim = lab.host(VICTIM);
    let pipe = does(Stressor::Logs)
        .then(|| LogPipe::open(&victim.agent_log_path()))
        .transpose()?;
    let supervisor = does(Stressor::Systemd)
        .then(|| Supervisor::listen(&victim.dir().join("notify")))
        .transpose()?;
    start_agents(lab, pipe.as_ref(), supervisor.as_ref())?;
    // The agents are already running, so the higher priority applies only to the observers and
    // stressors started below.
    set_niceness(-20)?;
    let junk = earlier
        .zip(taps)
        .map(|(earlier, taps)| junk_frames(lab, &earlier, &taps.finish()?))
        .transpose()?;
    Ok(Prepared {
        pipe,
        supervisor,
        junk,
    })
}

/// Warm up first, because the first packets between machines are lost until their neighbour
/// entries are resolved.
fn start_clients(lab: &Lab, options: &Options) -> Result<Clients> {
    let started = Instant::now();
    let load = Load {
        v4: CLIENTS,
        v6: CLIENTS,
        interval: Duration::from_millis(options.pause),
    };
    let acquainted = Clients::start(lab.clients(), load)?;
    lab.wait_until("every client is served", TIMEOUT, || {
        Ok(acquainted.all_answered_since(started))
    })?;
    acquainted.stop()?;
    Clients::start(lab.clients(), load)
}

fn wait_under_stress(lab: &Lab, options: &Options, changes_weights: bool) {
    let mut orders = 0;
    let all_loose = Instant::now();
    let span = Duration::from_secs(options.seconds);
    while all_loose.elapsed() < span {
        progress::set_message(format!(
            "measuring, {} s of {}",
            all_loose.elapsed().as_secs(),
            span.as_secs()
        ));
        sleep(Duration::from_secs(1).min(span.saturating_sub(all_loose.elapsed())));
        if changes_weights {
            // Ignore errors here. An unreachable agent shows up in the results.
            let weight = if orders % 2 == 0 { "2" } else { "1" };
            let _ = lab.host(1).onemac(&["weight", REWEIGHTED_HOST, weight]);
            orders += 1;
        }
    }
}

fn apply_stress(
    lab: &Lab,
    options: &Options,
    stressors: &[Stressor],
    prepared: &mut Prepared,
) -> Result<Stress> {
    let does = |stressor: Stressor| stressors.contains(&stressor);
    let Prepared {
        pipe,
        supervisor,
        junk,
    } = prepared;
    let mut notes = Vec::new();

    let hogs = does(Stressor::Hogs)
        .then(|| CpuHogs::start(lab))
        .transpose()?;
    let pressure = match does(Stressor::Memory)
        .then(|| MemoryPressure::start(lab))
        .transpose()
    {
        Ok(pressure) => pressure,
        Err(error) => {
            notes.push(format!("memory: NOT RUN: {error:#}"));
            None
        }
    };
    notes.extend(
        pressure
            .as_ref()
            .map(|pressure| format!("memory: {}", pressure.description)),
    );
    let swapping = does(Stressor::Swap)
        .then(|| Swapping::start(lab))
        .transpose()?;
    pipe.as_ref().map(LogPipe::stall).transpose()?;
    if let Some(supervisor) = supervisor {
        notes.push(format!(
            "systemd: {} messages before it stalled",
            supervisor.received()
        ));
        supervisor.stall();
    }
    let flood = junk
        .take()
        .map(|frames| Flood::start(lab.neighbour(), frames, options.junk))
        .transpose()?;
    let rules = does(Stressor::Rules).then(|| ForeignRules::start(lab, ADDRESSES));

    wait_under_stress(lab, options, pipe.is_some());

    let after = for_each_host(lab, CpuUsage::for_agent)?;
    let to = Instant::now();
    if let Some(flood) = flood {
        notes.push(format!("junk: {} frames per second", flood.stop()?));
    }
    if let Some(rules) = rules {
        let rounds = rules.stop()?;
        notes.push(format!(
            "rules: loaded and listed {} times, {} failed{}; slowest load {} ms, slowest list {} \
             ms",
            rounds.done,
            rounds.failed,
            rounds
                .first_error
                .map(|why| format!(" ({why})"))
                .unwrap_or_default(),
            rounds.slowest_load.as_millis(),
            rounds.slowest_list.as_millis()
        ));
    }
    let swapped = swapping
        .as_ref()
        .map(|swapping| swapping.stats(lab))
        .transpose()?;
    notes.extend(swapped.map(|swapped| format!("swap: {swapped}")));
    drop((hogs, pressure, swapping));

    Ok(Stress {
        cpu_at_end: after,
        ended_at: to,
        agents_swapped_kib: swapped.map_or(0, |swapped| swapped.agents_out >> 10),
        notes,
    })
}

/// Let the agent write the log lines that it has buffered so far.
fn flush_stalled_log(lab: &Lab, pipe: &LogPipe) -> Result<()> {
    let victim = lab.host(VICTIM);
    pipe.resume();
    let mut length = 0;
    lab.wait_until("the rest of the stalled log", TIMEOUT, || {
        let before = std::mem::replace(&mut length, log_length(victim)?);
        sleep(Duration::from_millis(500));
        Ok(length == before)
    })?;
    Ok(())
}

/// Starts the agents, records their messages, and stops them again.
fn earlier_run(lab: &Lab) -> Result<Recording> {
    let taps = Taps::start(lab)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let recording = taps.finish()?;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.stop_agent().map(drop))?;
    Ok(recording)
}

fn is_responsive(host: &Host) -> bool {
    host.onemac(&["status"])
        .is_ok_and(|output| output.code == 0)
}
