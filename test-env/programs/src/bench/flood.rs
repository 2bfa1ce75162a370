//! Measures the load that unauthenticated datagrams and frames put on an agent.
//!
//! Run it with `test-env/bench/flood`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load};
use onemac_test_env::faults::flood::{Flood, interleave, kinds};
use onemac_test_env::measure::watch::CpuUsage;
use onemac_test_env::{AgentOptions, Host, Lab, Plan};
use onemac_testkit::{progress, say};

const LOAD: Load = Load {
    v4: 25,
    v6: 25,
    interval: Duration::from_millis(100),
};

/// Measures the CPU time that an agent spends on junk, forged and replayed datagrams. No lease may
/// expire.
#[derive(Args)]
pub struct Options {
    /// Datagrams per second.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Duration for each kind of datagram, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
}

pub fn run(options: Options) -> Result<()> {
    let Options { rate, seconds } = options;
    let _line = progress::show();
    let span = Duration::from_secs(seconds);
    let lab = Lab::build(&Plan::hosts(3).default_timing())?;
    lab.start_responders()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let victim = lab.host(1);
    let kinds = kinds(&lab, victim, AgentOptions::default(), lab.host(2))?;
    let (names, mut frames): (Vec<_>, Vec<_>) = kinds
        .into_iter()
        .map(|kind| (kind.name, kind.frames))
        .unzip();
    frames.push(interleave(&frames));
    frames.insert(0, Vec::new());
    let names = ["none"].into_iter().chain(names).chain(["all kinds mixed"]);

    let lives = |lab: &Lab| {
        lab.hosts()
            .iter()
            .map(Host::incarnation)
            .collect::<Result<Vec<_>>>()
    };
    let before = lives(&lab)?;
    say!(
        "| frames sent to one agent | per second | share of a CPU | gossip dropped | queries lost \
         | leases |\n|---|---|---|---|---|---|"
    );
    for (name, frames) in names.zip(frames) {
        let clients = Clients::start(lab.clients(), LOAD)?;
        let (ran, dropped, began) = (
            CpuUsage::for_agent(victim)?.ran,
            drops(victim)?,
            Instant::now(),
        );
        let flood = Flood::start(lab.neighbour(), frames, rate)?;
        progress::sleep_with_progress(name, span);
        let share =
            (CpuUsage::for_agent(victim)?.ran - ran).as_secs_f64() / began.elapsed().as_secs_f64();
        let sent = flood.stop()?;
        let results = clients.stop()?;
        results.ensure_no_duplicates(name)?;
        say!(
            "| {name} | {sent} | {share:.3} | {} | {} of {} | {} |",
            drops(victim)? - dropped,
            results.lost(),
            results.sent(),
            if lives(&lab)? == before {
                "kept"
            } else {
                "EXPIRED"
            }
        );
    }
    if lives(&lab)? != before {
        bail!("a host lost its lease");
    }
    Ok(())
}

/// Returns the number of datagrams dropped because the gossip socket's buffer was full.
fn drops(host: &Host) -> Result<u64> {
    let table = host.netns().run("cat", &["/proc/net/udp"])?;
    let gossip = table
        .lines()
        .find(|line| line.contains(":1F0A "))
        .context("no gossip socket")?;
    Ok(gossip
        .split_whitespace()
        .last()
        .context("an empty line")?
        .parse()?)
}
