//! Queries lost by an unhealthy nameserver, and the cost of sharing for each query: with Debian's knot and dnsperf.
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

/// Hosts of the cluster.
const HOSTS: u8 = 4;
/// The check of the service: a busy machine answers within the timeout at least once in three times.
const INTERVAL: Duration = Duration::from_millis(500);
const FALL: u32 = 3;
/// Factor for the interval of checks, which come up to a tenth late.
const JITTER: f64 = 1.1;
/// Time of a view change, from a host's report that it is unhealthy to the others' kernels: the default heartbeat.
const VIEW_CHANGE: Duration = Duration::from_millis(100);
/// Rate of queries as a part of the highest: the checks, the agents and the death itself need processors too.
const SHARE_OF_HIGHEST: f64 = 0.75;
const PATIENCE: Duration = Duration::from_secs(60);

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
struct Sharing {
    /// Queries a second, the median of the rounds.
    four_hosts: f64,
    one_host: f64,
    /// Cost of a query for the machine if four hosts share, as a multiple of that of one host; the median of the rounds' ratios.
    ratio: f64,
}

#[derive(Serialize)]
struct Deaths {
    per_second: u32,
    /// Queries lost in an equal time without a death.
    lost_calm: u64,
    /// Results of each death.
    deaths: Vec<Death>,
    /// Additional queries lost by a death, as a part of those allowed: the median and the worst.
    ratio: f64,
    worst: f64,
}

#[derive(Serialize)]
struct Death {
    lost: u64,
    /// Part of the clients that belonged to the host.
    share: f64,
    /// Queries of these clients during `fall` checks and one view change.
    allowed: f64,
}

pub fn run(options: Options) -> Result<()> {
    let Options { runs, quick, json } = options;
    let _line = progress::show();
    let runs = if quick { 1 } else { usize::from(runs) };
    let span = Duration::from_secs(if quick { 1 } else { 4 });
    let four = start(HOSTS)?;
    let sharing = share(&four, &start(1)?, runs, span)?;
    let deaths = die(&four, runs, sharing.four_hosts * SHARE_OF_HIGHEST, span)?;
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
        for Death { lost, share, allowed } in &deaths.deaths {
            say!("  {lost} lost, {allowed:.0} allowed; the host had {:.1} % of the clients", share * 100.0);
        }
    }
    if !quick && deaths.worst > 1.0 {
        bail!("the target was missed");
    }
    Ok(())
}

/// A cluster whose nameservers are checked.
fn start(hosts: u8) -> Result<Lab> {
    // The lease is longer than usual: this does not test a machine at its limit.
    let mut plan = Plan::hosts(hosts).lease("3s");
    let interval = INTERVAL.as_millis();
    let check = format!(
        "type: dns, query: example.org, record: TXT, interval: {interval}ms, timeout: {interval}ms, fall: {FALL}, rise: 2"
    );
    plan.definition.more =
        format!("services:\n  - {{ name: dns, ports: [53], protocols: [udp, tcp], check: {{ {check} }} }}\n");
    let lab = Lab::start(&plan)?;
    wait_even(&lab)?;
    Ok(lab)
}

/// Measures the two clusters in turns, each time with the other one first.
fn share(four: &Lab, one: &Lab, runs: usize, span: Duration) -> Result<Sharing> {
    let flat_out = |lab: &Lab| load(Dnsperf::start_flat_out(lab)?, span, || Ok(()))?.per_second();
    let (mut fours, mut ones, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for run in 0..runs {
        progress::part("comparison", run + 1, runs);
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
    Ok(Sharing { four_hosts: median(fours), one_host: median(ones), ratio: median(ratios) })
}

/// Kills one nameserver after another under load, each time until the other hosts serve all clients.
fn die(lab: &Lab, runs: usize, per_second: f64, span: Duration) -> Result<Deaths> {
    let per_second = per_second as u32;
    let lost_calm = load(Dnsperf::start(lab, per_second)?, span, || Ok(()))?.lost;
    let noticed = INTERVAL.mul_f64(JITTER) * FALL + VIEW_CHANGE;
    let clients = Prober::at(lab.clients(), Dnsperf::clients());
    let mut deaths = Vec::new();
    for run in 0..runs {
        progress::part("crash", run + 1, runs);
        let victim = lab.host(1 + run % usize::from(HOSTS));
        wait_even(lab)?;
        // Each death falls at another moment of the interval.
        sleep(INTERVAL.mul_f64(run as f64 * 0.3 % 1.0));
        let shares = clients.udp()?.shares();
        let (v4, v6) = shares.get(&victim.name()).copied().unwrap_or_default();
        let share = (v4 + v6) as f64 / clients.clients().len() as f64;
        let counts = load(Dnsperf::start(lab, per_second)?, span, || {
            victim.kill_nameserver();
            // No status is requested meanwhile: that would take processor time from the measured programs.
            sleep(noticed);
            let lost_all = || Ok(owned_slices(&victim.status()?)? == 0);
            lab.wait_until("the others to serve", PATIENCE, lost_all).map(drop)
        })?;
        let sent_per_second = counts.sent as f64 / counts.span.as_secs_f64();
        deaths.push(Death {
            lost: counts.lost,
            share,
            allowed: sent_per_second * share * noticed.as_secs_f64(),
        });
        victim.start_nameserver()?;
    }
    let ratio = |death: &Death| death.lost.saturating_sub(lost_calm) as f64 / death.allowed;
    let ratios: Vec<f64> = deaths.iter().map(ratio).collect();
    let ratio = median(ratios.clone());
    let worst = ratios.into_iter().reduce(f64::max).context("no runs")?;
    Ok(Deaths { per_second, lost_calm, deaths, ratio, worst })
}

/// Counts queries for the whole span; `act` runs after a quarter of it.
fn load(perf: Dnsperf, span: Duration, act: impl FnOnce() -> Result<()>) -> Result<Counts> {
    sleep(span / 4);
    act()?;
    sleep(span * 3 / 4);
    perf.stop()
}

/// Waits until the cluster agrees and all of its nameservers are healthy.
fn wait_even(lab: &Lab) -> Result<()> {
    lab.wait_until("every host to have its share", PATIENCE, || {
        for host in lab.hosts() {
            let status = host.status()?;
            ensure!(status["view"]["agreed"] == true && status["services"][0]["healthy"] == true, "{status}");
        }
        Ok(true)
    })?;
    lab.wait_settled().map(drop)
}
