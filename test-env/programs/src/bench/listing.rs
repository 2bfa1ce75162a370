//! Measures how long it takes to list another application's large ruleset, on a host with an agent
//! and on one without.
//!
//! Run it with `test-env/bench/listing`.

use std::net::Ipv4Addr;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::{Host, Lab, Plan, generation, median};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;

/// Target for the ratio of the listing time with an agent to the time without one.
const MAX_RATIO: f64 = 1.2;
/// Timeout for one listing.
const LIMIT: Duration = Duration::from_mins(1);

#[derive(Serialize)]
struct Measurements {
    elements: u32,
    runs: usize,
    without_ms: f64,
    with_ms: f64,
    ratio: f64,
    /// Number of nftables transactions on the agent's host while its ruleset was being listed.
    transactions: u32,
    /// Number of listings that timed out after a minute.
    given_up: usize,
}

/// Measures how much an agent slows down `nft list ruleset` for another program's large set.
/// Target: at most 1.2 times.
#[derive(Args)]
pub struct Options {
    /// Number of elements in the set.
    #[arg(long, default_value_t = 200_000)]
    elements: u32,
    /// Number of listings on each host.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: 20,000 elements, three listings.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(options: Options) -> Result<()> {
    let Options {
        elements,
        runs,
        quick,
        json,
    } = options;
    let _line = progress::show();
    let (elements, runs) = if quick {
        (20_000, 3)
    } else {
        (elements, runs.into())
    };
    let figures = measure(elements, runs)?;
    if json {
        say!("{}", serde_json::to_string(&figures)?);
    } else {
        say!(
            "`nft list ruleset` with a set of {} elements: {:.0} ms without an agent, {:.0} ms \
             with one; medians of {}, {} transactions meanwhile",
            figures.elements,
            figures.without_ms,
            figures.with_ms,
            figures.runs,
            figures.transactions,
        );
        say!(
            "{}",
            Target::new(
                "listing time, relative to a host without an agent",
                figures.ratio,
                MAX_RATIO
            )
        );
    }
    ensure!(
        figures.given_up == 0,
        "{} listings did not finish within {LIMIT:?}",
        figures.given_up
    );
    Ok(())
}

fn measure(elements: u32, runs: usize) -> Result<Measurements> {
    let lab = Lab::build(&Plan::hosts(2).default_timing())?;
    let (with, without) = (lab.host(1), lab.host(2));
    for host in [with, without] {
        load(host, elements)?;
    }
    // This agent owns all slices, because the other host runs no agent.
    with.start_agent()?;
    lab.wait_until("the host serves", LIMIT, || {
        Ok(with.status().is_ok_and(|s| s["state"] == "serving"))
    })?;
    sleep(Duration::from_secs(2));
    let before = generation(with.netns())?;
    let (mut took, mut given_up) = ([Vec::new(), Vec::new()], 0);
    for run in 0..runs {
        progress::set_stage("listing", run + 1, runs);
        // Alternate between the hosts, so that each goes first equally often.
        for which in [run % 2, 1 - run % 2] {
            match list([with, without][which])? {
                Some(time) => took[which].push(time),
                None => {
                    took[which].push(LIMIT);
                    given_up += 1;
                }
            }
        }
        if given_up > 2 {
            break;
        }
    }
    let transactions = generation(with.netns())?.wrapping_sub(before);
    let [with_ms, without_ms] = took.map(median_ms);
    Ok(Measurements {
        elements,
        runs,
        without_ms,
        with_ms,
        ratio: with_ms / without_ms,
        transactions,
        given_up,
    })
}

fn load(host: &Host, elements: u32) -> Result<()> {
    let all: Vec<String> = (0..elements)
        .map(|n| Ipv4Addr::from(0x0a00_0000 + n).to_string())
        .collect();
    let file = host.dir().join("foreign.nft");
    let all = all.join(", ");
    std::fs::write(
        &file,
        format!("table ip foreign {{ set s {{ type ipv4_addr; elements = {{ {all} }}; }}; }}\n"),
    )?;
    host.netns()
        .run("nft", &["-f", &file.display().to_string()])
        .map(drop)
}

/// Returns the duration of one listing, or `None` if it timed out.
fn list(host: &Host) -> Result<Option<Duration>> {
    let mut command = host.netns().command("nft");
    command.args(["list", "ruleset"]).stdout(Stdio::null());
    let started = Instant::now();
    let mut child = command.spawn().context("cannot start nft")?;
    loop {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "nft ended with {status}");
            return Ok(Some(started.elapsed()));
        }
        if started.elapsed() > LIMIT {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        sleep(Duration::from_millis(1));
    }
}

fn median_ms(times: Vec<Duration>) -> f64 {
    median(
        times
            .iter()
            .map(|time| time.as_secs_f64() * 1000.0)
            .collect(),
    )
}
