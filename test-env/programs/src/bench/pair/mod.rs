//! Puts pairs with onemac and with keepalived through the same seeded series of everyday faults.
//!
//! Run it with `test-env/bench/pair`.

mod report;
mod series;
mod site;
mod traffic;

use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use onemac_test_env::measure::watch::StallMonitor;
use onemac_testkit::{progress, say};

use report::{Outcome, Run};
use series::{Fault, Kind};
use site::{Contender, Setup, Site};
use traffic::{Load, Traffic};

/// Delay between the starts of the pairs, so that their failovers do not compete for the CPUs.
const STAGGER: Duration = Duration::from_millis(1300);
/// Time for every client to connect, and for keepalived to repeat its gratuitous ARP.
const WARM_UP: Duration = Duration::from_secs(8);

/// Compares onemac and keepalived in a series of everyday faults. Fails if onemac answers a query
/// twice.
#[derive(Args)]
pub struct Options {
    /// Selects the order, the lengths and the moments of the faults.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of rounds. In each one, every kind of fault occurs twice.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Seconds from a repair to the next fault.
    #[arg(long, value_name = "N", default_value_t = 14)]
    rest: u64,
    /// The kinds of faults. The default is all of them.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    faults: Vec<Kind>,
    /// The setups to measure. The default is all of them.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    setups: Vec<Setup>,
    /// The kinds of clients. The default is both.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    clients: Vec<Load>,
    /// Also measure this onemac binary, such as an earlier release.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Print each pair's faults and logs on standard error.
    #[arg(long)]
    logs: bool,
}

pub fn run(options: Options) -> Result<()> {
    let series = series::generate(options.seed, options.rounds, or_all(&options.faults));
    let contenders = contenders(&options)?;
    let (shown, stalls) = (
        progress::show(),
        StallMonitor::with_resolution(Duration::from_millis(20))?,
    );
    let runs = thread::scope(|scope| {
        let (series, options) = (&series, &options);
        let mut threads = Vec::new();
        for &load in or_all(&options.clients) {
            for contender in &contenders {
                threads.push(scope.spawn(move || {
                    measure(contender, load, series, options)
                        .with_context(|| format!("{contender} with {load} clients"))
                }));
                sleep(STAGGER);
            }
        }
        threads
            .into_iter()
            .map(|it| unwind(it.join()))
            .collect::<Result<Vec<Run>>>()
    })?;
    drop(shown);
    let (count, seed, stall) = (series.len(), options.seed, stalls.longest()?.as_millis());
    say!("{count} faults from seed {seed}. The longest stall of this machine was {stall} ms.");
    for same_load in runs.chunks(contenders.len()) {
        report::print(same_load);
    }
    let under_test = runs.iter().filter(|run| run.contender.is_under_test());
    let duplicates: usize = under_test
        .flat_map(|run| &run.outcomes)
        .map(|it| it.harm.duplicates)
        .sum();
    ensure!(
        duplicates == 0,
        "onemac answered {duplicates} queries twice"
    );
    Ok(())
}

fn contenders(options: &Options) -> Result<Vec<Contender>> {
    let mut contenders = Vec::new();
    for &setup in or_all(&options.setups) {
        contenders.push(Contender {
            setup,
            baseline: None,
        });
        if let Some(path) = &options.baseline
            && setup != Setup::Keepalived
        {
            ensure!(
                path.is_file(),
                "{} is not a file; --baseline needs a onemac binary",
                path.display()
            );
            contenders.push(Contender {
                setup,
                baseline: Some(path.canonicalize()?),
            });
        }
    }
    Ok(contenders)
}

/// Puts one pair through the whole series.
fn measure(contender: &Contender, load: Load, series: &[Fault], options: &Options) -> Result<Run> {
    let mut site = Site::start(contender)?;
    let traffic = Traffic::start(site.clients(), load)?;
    sleep(WARM_UP);
    let mut observed = Vec::new();
    for (index, fault) in series.iter().enumerate() {
        progress::set_stage("fault", index + 1, series.len());
        progress::set_message(fault.kind.description());
        let serving = site.serving_host()?;
        let host = if fault.hits_serving_host {
            serving
        } else {
            3 - serving
        };
        sleep(fault.delay);
        let (start, takeovers) = (Instant::now(), site.takeovers()?);
        site.inject(fault, host)
            .with_context(|| format!("{fault:?}"))?;
        sleep(Duration::from_secs(options.rest));
        observed.push((fault, host, start, site.takeovers()? > takeovers));
    }
    let ends = observed
        .iter()
        .skip(1)
        .map(|(_, _, start, _)| *start)
        .chain([Instant::now()]);
    let record = traffic.stop()?;
    let (mut outcomes, mut details) = (Vec::new(), String::new());
    for (&(fault, host, start, has_failover), end) in observed.iter().zip(ends) {
        let outcome = Outcome {
            kind: fault.kind,
            harm: record.harm(start..end),
            has_failover,
        };
        details += &format!("h{host} for {:?}: {outcome:?}\n", fault.length);
        outcomes.push(outcome);
    }
    if options.logs {
        eprintln!(
            "{contender} with {load} clients:\n{details}{}",
            site.logs()?
        );
    }
    Ok(Run {
        contender: contender.clone(),
        load,
        outcomes,
    })
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() {
        T::value_variants()
    } else {
        chosen
    }
}

/// Returns the result of a thread, or continues its panic.
fn unwind<T>(joined: thread::Result<T>) -> T {
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
