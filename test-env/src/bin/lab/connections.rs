//! Full-scale benchmark of TCP connections during maintenance operations and a host failure, and of DNS queries during
//! the same operations. The results are printed as tables.
//!
//! Run it with `test-env/bench/connections`.

use std::collections::BTreeMap;
use std::fs;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use onemac_test_env::moves::{Kind, Operation, Script};
use onemac_test_env::tcp::trial::{self, COLUMN_HEADERS, Traffic};
use onemac_test_env::tcp::{ConnectionGenerator, ConnectionPool, Load};
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};

/// Measures how drains, joins, reloads, restarts and a host failure affect open connections, new connections and DNS queries.
#[derive(Args)]
pub struct Options {
    /// Number of long-lived connections.
    #[arg(long, value_name = "N", default_value_t = 2000, default_value_if("quick", "true", "300"))]
    connections: usize,
    /// New connections per second.
    #[arg(long, value_name = "N", default_value_t = 100)]
    newcomers: u32,
    /// Number of operations (drain, resume, reload and so on).
    #[arg(long, value_name = "N", default_value_t = 40, default_value_if("quick", "true", "10"))]
    moves: usize,
    /// Queries per second.
    #[arg(long, value_name = "N", default_value_t = 10_000, default_value_if("quick", "true", "2000"))]
    queries: u32,
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 4)]
    hosts: u8,
    /// Random seed for operations and clients.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Interval between bytes sent on each connection, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    every: u64,
    /// Kinds of operations (default: all).
    #[arg(long, value_delimiter = ',', value_parser = kind)]
    kinds: Vec<Kind>,
    /// Run only this part (default: moves, death and dns).
    #[arg(long, value_parser = ["moves", "death", "dns", "cost"])]
    only: Option<String>,
    /// Use 300 connections, 10 operations and 2,000 queries per second.
    #[arg(long)]
    quick: bool,
    /// Print the operations and exit.
    #[arg(long)]
    script: bool,
}

impl Options {
    fn should_run(&self, part: &str) -> bool {
        self.only.as_deref().map_or(part != "cost", |only| only == part)
    }

    fn load(&self, connections: usize) -> Load {
        Load { interval: Duration::from_millis(self.every), ..Load::with_connections(connections) }
    }

    fn traffic(&self) -> Traffic {
        Traffic { load: self.load(self.connections), newcomers: self.newcomers, seed: self.seed }
    }
}

fn kind(name: &str) -> Result<Kind> {
    let all = Kind::ALL.map(|kind| kind.to_string()).join(", ");
    let found = Kind::ALL.into_iter().find(|kind| kind.to_string() == name);
    found.with_context(|| format!("expected one of: {all}"))
}

pub fn run(options: Options) -> Result<ExitCode> {
    let kinds = if options.kinds.is_empty() { &Kind::ALL[..] } else { &options.kinds };
    let script = Script::random(options.seed, options.hosts, options.moves, kinds);
    if options.script {
        print!("{script}");
        return Ok(ExitCode::SUCCESS);
    }
    let _line = progress::show();
    let mut missed = Vec::new();
    if options.should_run("cost") {
        cost(&options)?;
    }
    if options.should_run("moves") {
        missed.extend(moves(&options, &script)?);
    }
    if options.should_run("death") {
        // The second run covers the case where other hosts hold connections in the failed host's slices.
        let drained = [Operation::Drain(3), Operation::Drain(1), Operation::Resume(3)];
        for (before, when) in [(&[][..], ""), (&drained, " whose slices have connections on other hosts")] {
            // Keep the total number of connections the same in both runs.
            let crowds = 1 + before.len();
            let traffic = Traffic { load: options.load(options.connections / crowds), ..options.traffic() };
            let death = trial::run_host_failure(&Plan::hosts(options.hosts), before, traffic)?;
            say!("\nFailure of a host{when}: {death}");
            missed.extend(death.ensure_clients_reset(0).err().map(|error| error.to_string()));
        }
    }
    if options.should_run("dns") {
        missed.extend(queries(&options, &script)?);
    }
    for goal in &missed {
        eprintln!("Target missed: {goal}");
    }
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn moves(options: &Options, script: &Script) -> Result<Vec<String>> {
    let Options { connections, newcomers, hosts, seed, .. } = options;
    say!(
        "{connections} connections, {newcomers} new ones per second, {hosts} hosts, {} operations (seed {seed})\n{COLUMN_HEADERS}",
        script.moves.len()
    );
    let mut missed = Vec::new();
    let report = trial::run_operations(&Plan::hosts(options.hosts), script, options.traffic(), |row| {
        say!("{row}");
        missed.extend(row.ensure_no_disruption().err().map(|error| error.to_string()));
        Ok(())
    })?;
    say!("Final state: {report}");
    Ok(missed)
}

/// Reports the number of queries sent and lost for each kind of operation.
fn queries(options: &Options, script: &Script) -> Result<Vec<String>> {
    say!("\n{} queries per second during {} operations", options.queries, script.moves.len());
    let mut by_kind: BTreeMap<Kind, (u32, u64, u64)> = BTreeMap::new();
    let mut missed = Vec::new();
    let calm = |counts| {
        say!("{:<32} {counts}", "baseline");
        Ok(())
    };
    trial::run_queries(&Plan::hosts(options.hosts), script, options.queries, calm, |row| {
        let (what, counts) = (row.done.operation, row.counts);
        say!("{:<32} {counts}", what.to_string());
        let (times, sent, lost) = by_kind.entry(what.kind()).or_default();
        (*times, *sent, *lost) = (*times + 1, *sent + counts.sent, *lost + counts.lost);
        if row.must_be_lossless() && counts.lost > 0 {
            missed.push(format!("{what}: {} queries lost", counts.lost));
        }
        Ok(())
    })?;
    say!("\n{:<8} {:>5} {:>9} {:>7}", "kind", "times", "sent", "lost");
    for (kind, (times, sent, lost)) in by_kind {
        say!("{kind:<8} {times:>5} {sent:>9} {lost:>7}");
    }
    Ok(missed)
}

/// Measures the CPU time that the load generators use while no operation is running.
fn cost(options: &Options) -> Result<()> {
    const SPAN: Duration = Duration::from_secs(10);
    let lab = Lab::build(&Plan::hosts(options.hosts))?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let measure = |what: &str| -> Result<()> {
        sleep(Duration::from_secs(1));
        let (threads, machine, at) = (cpu_time_by_thread()?, machine_busy_time()?, Instant::now());
        let agents = agents_cpu_time(&lab)?;
        sleep(SPAN);
        let spent = at.elapsed().as_secs_f64();
        let percent = |now: Duration, then: Duration| now.saturating_sub(then).as_secs_f64() / spent * 100.0;
        say!("\n{what}: the machine used {:.1} % of one CPU", percent(machine_busy_time()?, machine));
        say!("  {:<12} {:5.1} %", "agents", percent(agents_cpu_time(&lab)?, agents));
        for (name, now) in cpu_time_by_thread()? {
            let share = percent(now, threads.get(&name).copied().unwrap_or_default());
            if share >= 0.05 {
                say!("  {name:<12} {share:5.1} %");
            }
        }
        Ok(())
    };
    measure("Agents only")?;
    let crowd = ConnectionPool::open_with(lab.clients(), options.traffic().load)?;
    measure(&format!("{} connections, a byte each way every {} ms", options.connections, options.every))?;
    say!("  {}", crowd.report());
    let newcomers = ConnectionGenerator::start(lab.clients(), options.newcomers, options.seed)?;
    measure(&format!("Plus {} new connections per second", options.newcomers))?;
    say!("  {}\n  {}", crowd.report(), newcomers.stop()?);
    say!("  Final state: {}", crowd.close()?);
    Ok(())
}

/// Returns the CPU time of this process's threads, by thread name. `schedstat` reports nanoseconds, see proc(5).
fn cpu_time_by_thread() -> Result<BTreeMap<String, Duration>> {
    let mut times = BTreeMap::new();
    for task in fs::read_dir("/proc/self/task")? {
        let task = task?.path();
        let name = fs::read_to_string(task.join("comm"))?.trim().to_owned();
        *times.entry(name).or_default() += task_cpu_time(&task)?;
    }
    Ok(times)
}

fn agents_cpu_time(lab: &Lab) -> Result<Duration> {
    let mut sum = Duration::ZERO;
    for pid in lab.hosts().iter().filter_map(|host| host.agent_pid()) {
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            sum += task_cpu_time(&task?.path())?;
        }
    }
    Ok(sum)
}

fn task_cpu_time(task: &std::path::Path) -> Result<Duration> {
    let text = fs::read_to_string(task.join("schedstat"))?;
    let nanos = text.split_whitespace().next().context("schedstat is empty")?;
    Ok(Duration::from_nanos(nanos.parse()?))
}

/// Returns the total non-idle time of all CPUs. `/proc/stat` counts ticks of 10 ms, see proc(5).
fn machine_busy_time() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat")?;
    let line = text.lines().next().context("/proc/stat is empty")?;
    let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|word| word.parse().ok()).collect();
    // The columns are user, nice, system, idle, iowait, irq, softirq and steal.
    let busy: u64 = ticks.iter().take(8).sum::<u64>() - ticks.iter().skip(3).take(2).sum::<u64>();
    Ok(Duration::from_millis(10 * busy))
}
