//! Measures how long a planned handover takes. Hosts repeatedly leave gracefully and rejoin under a
//! steady load of numbered queries. With `--faults`, it measures the longest client outage for each
//! fault instead.
//!
//! Run it with `test-env/bench/handover`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load, Outage};
use onemac_test_env::faults::under_load::FAULTS;
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;

/// Number of hosts in the cluster.
const HOSTS: u8 = 4;
/// A few clients with a short query interval, so that gaps are measured with a resolution of 5 ms.
const LOAD: Load = Load {
    v4: 32,
    v6: 32,
    interval: Duration::from_millis(5),
};
/// Quiet period before and after each handover.
const QUIET_PERIOD: Duration = Duration::from_millis(400);
/// Targets for the longest outage of any client: the median and the worst case over all handovers.
const TARGET_MEDIAN_MS: f64 = 20.0;
const TARGET_WORST_MS: f64 = 60.0;

#[derive(Serialize)]
struct Measurements {
    /// `leave` or `join`.
    moved: &'static str,
    /// The longest outage of any client in each handover, sorted.
    silence_ms: Vec<f64>,
    median_ms: f64,
    worst_ms: f64,
    /// Baseline: the longest gap during an equally long period without a handover. It shows how
    /// much the clients and the machine contribute.
    calm_ms: f64,
    lost: usize,
    answered_twice: usize,
}

/// Measures the longest client outage when a host leaves gracefully or joins. Targets: median
/// 20 ms, worst 60 ms.
#[derive(Args)]
pub struct Options {
    /// Number of times that a host leaves and joins.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: one run.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    /// Print every run, and the hosts' logs for each fault.
    #[arg(long)]
    verbose: bool,
    /// Measure the outage for every kind of fault instead.
    #[arg(long)]
    faults: bool,
    /// Measure only the faults whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
}

pub fn run(options: Options) -> Result<()> {
    let Options {
        runs,
        quick,
        json,
        verbose,
        faults,
        only,
    } = options;
    let _line = progress::show();
    if faults || only.is_some() {
        return measure_faults(&only.unwrap_or_default(), json, verbose);
    }
    let runs = if quick { 1 } else { runs.into() };
    let figures = measure(runs, verbose)?;
    for figures in &figures {
        let Measurements {
            moved,
            median_ms,
            worst_ms,
            calm_ms,
            lost,
            answered_twice,
            ..
        } = *figures;
        if json {
            say!("{}", serde_json::to_string(figures)?);
        } else {
            say!(
                "{moved}, {runs} runs: {lost} queries lost, {answered_twice} duplicate replies; \
                 longest gap without a handover {calm_ms:.1} ms"
            );
            say!(
                "{}",
                Target::new(
                    format!("{moved}, median outage in ms"),
                    median_ms,
                    TARGET_MEDIAN_MS
                )
            );
            say!(
                "{}",
                Target::new(
                    format!("{moved}, worst outage in ms"),
                    worst_ms,
                    TARGET_WORST_MS
                )
            );
        }
    }
    ensure!(
        figures.iter().all(|figures| figures.answered_twice == 0),
        "queries were answered twice"
    );
    Ok(())
}

/// Makes each host in turn leave and rejoin, and measures every handover separately.
fn measure(runs: usize, verbose: bool) -> Result<[Measurements; 2]> {
    let lab = Lab::build(&Plan::hosts(HOSTS).default_timing())?;
    lab.start_responders()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    // Warm up first, because neighbour resolution delays the first packets.
    let warm = Clients::start(lab.clients(), LOAD)?;
    sleep(QUIET_PERIOD * 5);
    warm.stop()?;
    let mut leaves = HandoverStats::new("leave");
    let mut joins = HandoverStats::new("join");
    for run in 0..runs {
        progress::set_stage("move", run + 1, runs);
        let number = 1 + run % usize::from(HOSTS);
        let host = lab.host(number);
        // Start each handover at a different phase of the heartbeat interval.
        sleep(Duration::from_millis(13 * run as u64 % 100));
        leaves.watch(&lab, verbose, |_| {
            let status = host.stop_agent()?;
            ensure!(status.success(), "{status}:\n{}", host.agent_log(20));
            Ok(())
        })?;
        joins.watch(&lab, verbose, |clients| {
            host.start_agent()?;
            let served = || Ok(clients.served_by(u8::try_from(number)?) > 0);
            lab.wait_until("the new host serves", Duration::from_mins(1), served)
                .map(drop)
        })?;
    }
    Ok([leaves.into_measurements(), joins.into_measurements()])
}

struct HandoverStats {
    moved: &'static str,
    silences: Vec<Outage>,
    calm: Duration,
    lost: usize,
    twice: usize,
}

impl HandoverStats {
    fn new(moved: &'static str) -> Self {
        Self {
            moved,
            silences: Vec::new(),
            calm: Duration::ZERO,
            lost: 0,
            twice: 0,
        }
    }

    fn watch(
        &mut self,
        lab: &Lab,
        verbose: bool,
        act: impl FnOnce(&Clients) -> Result<()>,
    ) -> Result<()> {
        let clients = Clients::start(lab.clients(), LOAD)?;
        let started = Instant::now();
        let served = || Ok(clients.all_answered_since(started));
        lab.wait_until("every client is served", Duration::from_mins(1), served)?;
        let calm = Instant::now();
        sleep(QUIET_PERIOD);
        let moved = Instant::now();
        act(&clients)?;
        sleep(QUIET_PERIOD);
        let ended = Instant::now();
        let results = clients.stop()?;
        // Do this only after the measurement, because the processes that query the hosts' status
        // would disturb the clients.
        lab.wait_settled()?;
        let silence = results.longest_outage(moved, ended).context("no clients")?;
        let undisturbed = results.longest_outage(calm, moved).context("no clients")?;
        if verbose {
            say!(
                "{}: {:.1} ms from {:.6} s on, for {}; before {:.1} ms",
                self.moved,
                ms(silence.length),
                results.unix_time(silence.from).as_secs_f64() % 60.0,
                silence.client,
                ms(undisturbed.length)
            );
            for (silence, host) in results.outages(moved, ended, Duration::from_millis(20)) {
                let at = results.unix_time(silence.from).as_secs_f64() % 60.0;
                say!(
                    "  {} {:?} from {at:.6} s until h{}",
                    silence.client,
                    silence.length,
                    host.unwrap_or(0)
                );
            }
            for host in lab
                .hosts()
                .iter()
                .filter(|_| ms(silence.length) > TARGET_MEDIAN_MS)
            {
                say!("{}:\n{}", host.name(), host.agent_log(12));
            }
        }
        self.calm = self.calm.max(undisturbed.length);
        self.silences.push(silence);
        self.lost += results.lost();
        self.twice += results.duplicates().len();
        Ok(())
    }

    fn into_measurements(mut self) -> Measurements {
        self.silences.sort_unstable();
        let silence_ms: Vec<f64> = self
            .silences
            .iter()
            .map(|silence| ms(silence.length))
            .collect();
        let count = silence_ms.len();
        Measurements {
            moved: self.moved,
            median_ms: (silence_ms[(count - 1) / 2] + silence_ms[count / 2]) / 2.0,
            worst_ms: silence_ms[count - 1],
            silence_ms,
            calm_ms: ms(self.calm),
            lost: self.lost,
            answered_twice: self.twice,
        }
    }
}

fn ms(span: Duration) -> f64 {
    (span.as_secs_f64() * 10_000.0).round() / 10.0
}

/// Runs each fault once, and prints a table.
fn measure_faults(only: &str, json: bool, verbose: bool) -> Result<()> {
    if !json {
        say!(
            "{:<55} {:>9} {:>8} {:>6} {:>5}",
            "fault",
            "outage",
            "sent",
            "lost",
            "dups"
        );
    }
    for fault in FAULTS.iter().filter(|fault| fault.name.contains(only)) {
        progress::set_message(fault.name);
        let outcome = fault.run_and_inspect(|lab| {
            for host in lab.hosts().iter().filter(|_| verbose) {
                say!("{}:\n{}", host.name(), host.agent_log(80));
            }
        })?;
        if verbose {
            let from = outcome.silent_from_unix.as_secs_f64() % 60.0;
            say!(
                "the longest outage began at second {from:.6} of the minute, for {}",
                outcome.silence.client
            );
        }
        let silence_ms = ms(outcome.silence.length);
        let (name, sent, lost, twice) =
            (fault.name, outcome.sent, outcome.lost, outcome.duplicates);
        if json {
            let line = serde_json::json!({
                "fault": name, "silence_ms": silence_ms, "sent": sent, "lost": lost, "answered_twice": twice
            });
            say!("{line}");
        } else {
            say!("{name:<55} {silence_ms:>6.0} ms {sent:>8} {lost:>6} {twice:>5}");
        }
    }
    Ok(())
}
