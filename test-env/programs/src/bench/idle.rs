//! Measures the CPU time and the wake-ups of an idle agent next to those of an idle keepalived, the
//! agent's memory, and the traffic and the startup time of a larger cluster.
//!
//! Run it with `test-env/bench/idle`.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use nix::unistd::Pid;
use onemac_test_env::measure::watch::{CpuUsage, memory_kib};
use onemac_test_env::{Host, Lab, Plan, Process, Vrrp};
use onemac_testkit::{progress, say};

/// Time for the checks that an agent runs once after it has started.
const WARM_UP: Duration = Duration::from_secs(17);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(5);

/// Measures an idle onemac pair and idle keepalived pairs side by side, and then a larger cluster.
#[derive(Args)]
pub struct Options {
    /// Duration of each measurement.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 30,
        default_value_if("quick", "true", "1")
    )]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of hosts in the larger cluster.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u8).range(2..))]
    hosts: u8,
    /// Smoke test: one second, and only the pairs.
    #[arg(long)]
    quick: bool,
}

/// Threads whose usage is added up and divided among `hosts`.
struct Group {
    name: &'static str,
    hosts: usize,
    processes: Vec<Pid>,
    /// Count only the threads with this name.
    thread: Option<&'static str>,
}

struct PairResults {
    /// The CPU usage of plain keepalived, to which all rows are compared.
    keepalived_percent: f64,
    agent_resident_kib: u64,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    say!(
        "{:<44}{:>12}{:>12}{:>12}",
        "per host",
        "% of a CPU",
        "relative",
        "wake-ups/s"
    );
    let pair = pairs(&options)?;
    if !options.quick {
        larger_cluster(&options, pair.keepalived_percent)?;
    }

    let resident_mib = pair.agent_resident_kib as f64 / 1024.0;
    say!("An agent of the pair has {resident_mib:.1} MiB of resident memory.");
    Ok(())
}

fn larger_cluster(options: &Options, reference: f64) -> Result<()> {
    let (lab, startup) = cluster(options.hosts)?;
    measure(
        options,
        &[agents("onemac, larger cluster", &lab, None)?],
        Some(reference),
    )?;
    let (before, began) = (traffic(lab.host(1))?, Instant::now());
    progress::sleep_with_progress(
        "measuring the traffic",
        Duration::from_secs(options.seconds),
    );
    let (after, span) = (traffic(lab.host(1))?, began.elapsed().as_secs_f64());
    let [sent, received] = [0, 1].map(|n| (after[n] - before[n]) / span / 1024.0);
    say!(
        "{} agents agreed {:.1} s after starting together. One of them sends {sent:.1} KiB/s and \
         receives {received:.1} KiB/s.",
        options.hosts,
        startup.as_secs_f64()
    );
    Ok(())
}

/// Returns the bytes that a host has sent and received.
fn traffic(host: &Host) -> Result<[f64; 2]> {
    let read = |counter| host.netns().interface_counter("eth0", counter);
    Ok([read("tx_bytes")? as f64, read("rx_bytes")? as f64])
}

/// Measures the pairs, and prints their rows.
fn pairs(options: &Options) -> Result<PairResults> {
    let (one_way, two_way, ours) = (
        Lab::build(&Plan::hosts(2).default_timing())?,
        Lab::build(&Plan::hosts(2).default_timing())?,
        cluster(2)?.0,
    );
    let one_active = Vrrp::every(100).start(one_way.hosts())?;
    let both_active = Vrrp {
        both_active: true,
        ..Vrrp::every(100)
    }
    .start(two_way.hosts())?;
    let keepalived = |name, started: &[Process]| Group {
        name,
        hosts: started.len(),
        processes: started.iter().map(Process::pid).collect(),
        thread: None,
    };
    let groups = [
        keepalived("keepalived, 100 ms adverts", &one_active),
        keepalived("keepalived, both hosts active for one VIP", &both_active),
        agents("onemac", &ours, None)?,
        agents(
            "  of which renewing the kernel's lease",
            &ours,
            Some("lease"),
        )?,
        agents(
            "  of which checking interfaces and sysctls",
            &ours,
            Some("devices"),
        )?,
    ];
    let keepalived_percent = measure(options, &groups, None)?;

    let agent = ours.host(1).agent_pid().context("no agent")?;
    Ok(PairResults {
        keepalived_percent,
        agent_resident_kib: memory_kib(agent, "VmRSS")?,
    })
}

/// Starts a cluster, and also returns how long its agents took to agree.
fn cluster(hosts: u8) -> Result<(Lab, Duration)> {
    let mut plan = Plan::hosts(hosts).default_timing();
    plan.config.vips.truncate(1);
    let lab = Lab::build(&plan)?;
    let began = Instant::now();
    lab.start_agents()?;
    lab.settles_within(CONVERGENCE_TIMEOUT)?;
    Ok((lab, began.elapsed()))
}

fn agents(name: &'static str, lab: &Lab, thread: Option<&'static str>) -> Result<Group> {
    let processes = lab
        .hosts()
        .iter()
        .map(Host::agent_pid)
        .collect::<Option<_>>()
        .context("no agent")?;
    Ok(Group {
        name,
        hosts: lab.hosts().len(),
        processes,
        thread,
    })
}

/// Prints the usage of each group relative to `reference`, which defaults to the first group.
/// Returns the reference.
fn measure(options: &Options, groups: &[Group], mut reference: Option<f64>) -> Result<f64> {
    if !options.quick {
        progress::sleep_with_progress("warming up", WARM_UP);
    }
    let read = || groups.iter().map(Group::usage).collect::<Result<Vec<_>>>();
    let (before, began) = (read()?, Instant::now());
    progress::sleep_with_progress("measuring", Duration::from_secs(options.seconds));
    let (after, span) = (read()?, began.elapsed().as_secs_f64());
    for ((group, before), after) in groups.iter().zip(before).zip(after) {
        let [ns, wake_ups] = [0, 1].map(|n| (after[n] - before[n]) / span / group.hosts as f64);
        let percent = ns / 1e7;
        let relative = percent / *reference.get_or_insert(percent);
        say!(
            "{:<44}{percent:>12.3}{relative:>12.2}{wake_ups:>12.0}",
            group.name
        );
    }
    reference.context("nothing was measured")
}

impl Group {
    /// Returns the CPU time in nanoseconds and the number of times scheduled, including child
    /// processes.
    fn usage(&self) -> Result<[f64; 2]> {
        let (mut total, mut processes) = ([0.0; 2], self.processes.clone());
        while let Some(process) = processes.pop() {
            let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children"))?;
            processes.extend(
                children
                    .split_whitespace()
                    .flat_map(str::parse)
                    .map(Pid::from_raw),
            );
            let usage = CpuUsage::for_threads(process, self.thread)?;
            total = [
                total[0] + usage.ran.as_nanos() as f64,
                total[1] + usage.wake_ups as f64,
            ];
        }
        Ok(total)
    }
}
