//! Measures the queries lost when a DNS server becomes unhealthy, and the per-query overhead of sharing the VIP. Uses
//! Debian's knot and dnsperf.
//!
//! Run it with `test-env/bench/health`.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use onemac_test_env::dns::{Counts, Dnsperf, Prober};
use onemac_test_env::{Lab, Plan, median, owned_slices};
use onemac_testkit::{progress, say};
use serde::Serialize;

/// Number of hosts in the cluster.
const HOSTS: u8 = 4;
/// Health check settings, chosen so that even a busy machine replies within the timeout on at least one attempt in
/// three.
const INTERVAL: Duration = Duration::from_millis(500);
const FALL: u32 = 3;
/// Multiplier for the check interval, because a check can run up to 10% late.
const JITTER: f64 = 1.1;
/// Duration of a view change, from a host reporting itself unhealthy until the other hosts' kernels are updated. This
/// is the default heartbeat interval.
const VIEW_CHANGE: Duration = Duration::from_millis(100);
/// Query rate as a fraction of the maximum rate. It leaves CPU time for the health checks, the agents and the crash
/// itself.
const LOAD_FRACTION: f64 = 0.75;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures the queries lost when one of four DNS servers crashes, and the query rate of four hosts compared with one.
#[derive(Args)]
pub struct Options {
    /// Number of crashes, and of rate measurements.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Smoke test: one run of one second, no targets checked.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct RateComparison {
    /// Queries per second, as the median over all rounds.
    four_hosts: f64,
    one_host: f64,
    /// Cost of a query with four hosts relative to its cost with one host, as the median of the per-round ratios.
    ratio: f64,
}

#[derive(Serialize)]
struct CrashSummary {
    per_second: u32,
    /// Number of queries lost during an equally long run without a crash.
    lost_calm: u64,
    /// Results of each crash.
    deaths: Vec<CrashResult>,
    /// Additional queries lost in a crash, as a fraction of the allowed loss. This field is the median and the next is
    /// the worst case.
    ratio: f64,
    worst: f64,
}

#[derive(Serialize)]
struct CrashResult {
    lost: u64,
    /// Fraction of the clients that the host was serving.
    share: f64,
    /// Allowed loss: the number of queries that these clients send during `fall` health checks and one view change.
    allowed: f64,
}

pub fn run(options: Options) -> Result<()> {
    let Options { runs, quick, json } = options;
    let _line = progress::show();
    let runs = if quick { 1 } else { usize::from(runs) };
    let span = Duration::from_secs(if quick { 1 } else { 4 });
    let four = start(HOSTS)?;
    let sharing = compare_rates(&four, &start(1)?, runs, span)?;
    let deaths = measure_crashes(&four, runs, sharing.four_hosts * LOAD_FRACTION, span)?;
    if json {
        say!("{}\n{}", serde_json::to_string(&sharing)?, serde_json::to_string(&deaths)?);
    } else {
        say!(
            "Maximum rate: {:.0} queries/s with four hosts, {:.0} with one. A query costs {:.2} times as much with four \
             (medians of {runs})",
            sharing.four_hosts,
            sharing.one_host,
            sharing.ratio
        );
        say!(
            "{runs} DNS server crashes at {} queries/s (baseline: {} lost). Additional loss, relative to the host's traffic \
             during {FALL} health checks and one view change: median {:.2}, worst {:.2} (target 1)",
            deaths.per_second,
            deaths.lost_calm,
            deaths.ratio,
            deaths.worst
        );
        for CrashResult { lost, share, allowed } in &deaths.deaths {
            say!("  {lost} lost, {allowed:.0} allowed; the host had {:.1} % of the clients", share * 100.0);
        }
    }
    if !quick && deaths.worst > 1.0 {
        bail!("the target was missed");
    }
    Ok(())
}

/// Starts a cluster with a health check on its DNS servers.
fn start(hosts: u8) -> Result<Lab> {
    // Use a longer lease than usual, because this benchmark is not about how the agent copes with an overloaded
    // machine.
    let mut plan = Plan::hosts(hosts).lease("3s");
    let interval = INTERVAL.as_millis();
    let check = format!(
        "type: dns, query: example.org, record: TXT, interval: {interval}ms, timeout: {interval}ms, fall: {FALL}, rise: 2"
    );
    plan.config.more =
        format!("services:\n  - {{ name: dns, ports: [53], protocols: [udp, tcp], check: {{ {check} }} }}\n");
    let lab = Lab::start(&plan)?;
    wait_all_healthy(&lab)?;
    Ok(lab)
}

/// Measures both clusters in each round, alternating which one goes first.
fn compare_rates(four: &Lab, one: &Lab, runs: usize, span: Duration) -> Result<RateComparison> {
    let flat_out = |lab: &Lab| load(Dnsperf::start_unthrottled(lab)?, span, || Ok(()))?.per_second();
    let (mut fours, mut ones, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..runs {
        progress::set_stage("comparison", run + 1, runs);
        let (of_four, of_one) = if run % 2 == 0 {
            let of_four = flat_out(four)?;
            (of_four, flat_out(one)?)
        } else {
            let of_one = flat_out(one)?;
            (flat_out(four)?, of_one)
        };
        fours.push(of_four);
        ones.push(of_one);
        ratios.push(of_one / of_four);
    }
    Ok(RateComparison { four_hosts: median(fours), one_host: median(ones), ratio: median(ratios) })
}

/// Kills each DNS server in turn under load, and waits each time until the other hosts serve all clients.
fn measure_crashes(lab: &Lab, runs: usize, per_second: f64, span: Duration) -> Result<CrashSummary> {
    let per_second = per_second as u32;
    let lost_calm = load(Dnsperf::start(lab, per_second)?, span, || Ok(()))?.lost;
    let noticed = INTERVAL.mul_f64(JITTER) * FALL + VIEW_CHANGE;
    let clients = Prober::with_clients(lab.clients(), Dnsperf::clients());
    let mut deaths = Vec::new();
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
            // Do not poll the status during this time, because that would take CPU time from the processes being
            // measured.
            sleep(noticed);
            let lost_all = || Ok(owned_slices(&victim.status()?)? == 0);
            lab.wait_until("the others to serve", TIMEOUT, lost_all).map(drop)
        })?;
        let sent_per_second = counts.sent as f64 / counts.span.as_secs_f64();
        deaths.push(CrashResult {
            lost: counts.lost,
            share,
            allowed: sent_per_second * share * noticed.as_secs_f64(),
        });
        victim.start_nameserver()?;
    }
    let ratio = |death: &CrashResult| death.lost.saturating_sub(lost_calm) as f64 / death.allowed;
    let ratios: Vec<f64> = deaths.iter().map(ratio).collect();
    let ratio = median(ratios.clone());
    let worst = ratios.into_iter().reduce(f64::max).context("no runs")?;
    Ok(CrashSummary { per_second, lost_calm, deaths, ratio, worst })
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
            ensure!(status["view"]["agreed"] == true && status["services"][0]["healthy"] == true, "{status}");
        }
        Ok(true)
    })?;
    lab.wait_settled().map(drop)
}
