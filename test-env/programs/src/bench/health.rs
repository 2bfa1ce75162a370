//! Measures the queries lost when a DNS server becomes unhealthy. Uses Debian's knot and dnsperf.
//!
//! Run it with `test-env/bench/health`.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use onemac_test_env::clients::dns::{Counts, Dnsperf, Prober};
use onemac_test_env::{Lab, Plan, median, owned_slices};
use onemac_testkit::{progress, say};
use serde::Serialize;

use crate::target::Target;

/// Number of hosts in the cluster.
const HOSTS: u8 = 4;
/// Health check settings, chosen so that even a busy machine replies within the timeout on at least
/// one attempt in three.
const INTERVAL: Duration = Duration::from_millis(500);
const FALL: u32 = 3;
/// Multiplier for the check interval, because a check can run up to 10% late.
const JITTER: f64 = 1.1;
/// Duration of a view change, from a host reporting itself unhealthy until the other hosts' kernels
/// are updated. This is the default heartbeat interval.
const VIEW_CHANGE: Duration = Duration::from_millis(100);
/// Query rate as a fraction of the maximum rate. It leaves CPU time for the health checks, the
/// agents and the crash itself.
const LOAD_FRACTION: f64 = 0.75;
const TIMEOUT: Duration = Duration::from_mins(1);

/// Measures the queries lost when one of four DNS servers crashes.
#[derive(Args)]
pub struct Options {
    /// Number of crashes.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: one run of one second.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct CrashSummary {
    per_second: u32,
    /// Number of queries lost during an equally long run without a crash.
    lost_calm: u64,
    /// Results of each crash.
    crashes: Vec<CrashResult>,
    /// Additional queries lost in a crash, as a fraction of the allowed loss. This field is the
    /// median and the next is the worst case.
    ratio: f64,
    worst: f64,
}

#[derive(Serialize)]
struct CrashResult {
    lost: u64,
    /// Fraction of the clients that the host was serving.
    share: f64,
    /// Allowed loss: the number of queries that these clients send during `fall` health checks and
    /// one view change.
    allowed: f64,
}

pub fn run(options: Options) -> Result<()> {
    let Options { runs, quick, json } = options;
    let _line = progress::show();
    let runs = if quick { 1 } else { usize::from(runs) };
    let span = Duration::from_secs(if quick { 1 } else { 4 });
    let lab = start()?;
    let maximum_rate = load(Dnsperf::start_unthrottled(&lab)?, span, || Ok(()))?.per_second()?;
    let summary = measure_crashes(&lab, runs, maximum_rate * LOAD_FRACTION, span)?;
    if json {
        say!("{}", serde_json::to_string(&summary)?);
        return Ok(());
    }
    let CrashSummary {
        per_second,
        lost_calm,
        crashes,
        ratio,
        worst,
    } = summary;
    say!("{runs} DNS server crashes at {per_second} queries/s ({lost_calm} lost without a crash)");
    for CrashResult {
        lost,
        share,
        allowed,
    } in crashes
    {
        say!(
            "  {lost} lost, {allowed:.0} allowed; the host had {:.1} % of the clients",
            share * 100.0
        );
    }
    say!("The allowed loss is the host's traffic during {FALL} health checks and one view change.");
    say!(
        "{}",
        Target::new("median loss, relative to the allowed loss", ratio, 1.0)
    );
    say!(
        "{}",
        Target::new("worst loss, relative to the allowed loss", worst, 1.0)
    );
    Ok(())
}

/// Starts a cluster in which only the health check moves the clients of a crashed DNS server.
fn start() -> Result<Lab> {
    // Use a longer lease than usual, because this benchmark is not about how the agent copes with
    // an overloaded machine.
    let mut plan = Plan::hosts(HOSTS).lease("3s");
    let interval = INTERVAL.as_millis();
    let check = format!(
        "type: dns, query: example.org, record: TXT, interval: {interval}ms, timeout: \
         {interval}ms, fall: {FALL}, rise: 2"
    );
    plan.config.more = format!(
        "services:\n  - {{ name: dns, ports: [53], protocols: [udp, tcp], early_takeover: false, \
         check: {{ {check} }} }}\n"
    );
    let lab = Lab::start(&plan)?;
    wait_all_healthy(&lab)?;
    Ok(lab)
}

/// Kills each DNS server in turn under load, and waits each time until the other hosts serve all
/// clients.
fn measure_crashes(
    lab: &Lab,
    runs: usize,
    per_second: f64,
    span: Duration,
) -> Result<CrashSummary> {
    let per_second = per_second as u32;
    let lost_calm = load(Dnsperf::start(lab, per_second)?, span, || Ok(()))?.lost;
    let noticed = INTERVAL.mul_f64(JITTER) * FALL + VIEW_CHANGE;
    let clients = Prober::with_clients(lab.clients(), Dnsperf::clients());
    let mut crashes = Vec::new();
    for run in 0..runs {
        progress::set_stage("crash", run + 1, runs);
        let victim = lab.host(1 + run % usize::from(HOSTS));
        wait_all_healthy(lab)?;
        // Trigger each crash at a different phase of the check interval.
        sleep(INTERVAL.mul_f64(run as f64 * 0.3 % 1.0));
        let shares = clients.udp()?.shares();
        let (v4, v6) = shares.get(&victim.name()).copied().unwrap_or_default();
        let share = (v4 + v6) as f64 / clients.clients().len() as f64;
        let counts = load(Dnsperf::start(lab, per_second)?, span, || {
            victim.kill_nameserver();
            // Do not poll the status during this time, because that would take CPU time from the
            // processes being measured.
            sleep(noticed);
            let lost_all = || Ok(owned_slices(&victim.status()?)? == 0);
            lab.wait_until("the others to serve", TIMEOUT, lost_all)
                .map(drop)
        })?;
        let sent_per_second = counts.sent as f64 / counts.span.as_secs_f64();
        crashes.push(CrashResult {
            lost: counts.lost,
            share,
            allowed: sent_per_second * share * noticed.as_secs_f64(),
        });
        victim.start_nameserver()?;
    }
    let ratio = |crash: &CrashResult| crash.lost.saturating_sub(lost_calm) as f64 / crash.allowed;
    let ratios: Vec<f64> = crashes.iter().map(ratio).collect();
    let ratio = median(ratios.clone());
    let worst = ratios.into_iter().reduce(f64::max).context("no runs")?;
    Ok(CrashSummary {
        per_second,
        lost_calm,
        crashes,
        ratio,
        worst,
    })
}

/// Counts queries for the whole of `span`, and runs `act` after the first quarter of it.
fn load(perf: Dnsperf, span: Duration, act: impl FnOnce() -> Result<()>) -> Result<Counts> {
    sleep(span / 4);
    act()?;
    sleep(span * 3 / 4);
    perf.stop()
}

/// Waits until the cluster has converged and all of its DNS servers are healthy.
fn wait_all_healthy(lab: &Lab) -> Result<()> {
    lab.wait_until("every host to have its share", TIMEOUT, || {
        for host in lab.hosts() {
            let status = host.status()?;
            ensure!(
                status["view"]["agreed"] == true && status["services"][0]["healthy"] == true,
                "{status}"
            );
        }
        Ok(true)
    })?;
    lab.wait_settled().map(drop)
}
