//! Draws configurations and sites from a seed, and checks the manual's promises with real agents
//! and packets. See `README.md` in this folder.
//!
//! A [`case`] says what to build, and [`site`] builds it. [`scenario`] operates the [`cluster`]
//! while [`traffic`] flows, and [`judge`] compares what happened with the manual. [`reduce`] makes
//! a failing case smaller.

mod case;
mod cluster;
mod judge;
mod reduce;
mod scenario;
mod site;
mod traffic;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::case::{Case, Density};

/// Tests random configurations with real agents and packets. Needs root.
#[derive(Parser)]
struct Options {
    /// Cases to run instead of drawn ones, as a failure prints them.
    #[arg(conflicts_with_all = ["from", "seeds", "dense"])]
    cases: Vec<String>,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds.
    #[arg(long, default_value_t = 10)]
    seeds: usize,
    /// Set about half of all factors instead of a few.
    #[arg(long)]
    dense: bool,
    /// The number of labs that run at a time.
    #[arg(long, default_value = "2")]
    jobs: NonZeroUsize,
    /// How long to spend on reducing each failing case.
    #[arg(long, value_name = "SECONDS", default_value_t = 240)]
    reduce_for: u64,
    /// Print the cases and their configurations without running them.
    #[arg(long)]
    print: bool,
    /// Print the hosts' rules, status and logs after the first step that fails.
    #[arg(long)]
    verbose: bool,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    let cases = select_cases(&options)?;

    if options.print {
        for case in &cases {
            println!("{}: '{case}'\n{}", case.origin, case.config_files());
        }
        return Ok(ExitCode::SUCCESS);
    }

    // This process has both ends of every connection.
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;

    let failed = count_failures(&cases, &options);
    println!("{} passed, {failed} failed", cases.len() - failed);
    Ok(ExitCode::from(u8::from(failed > 0)))
}

fn select_cases(options: &Options) -> Result<Vec<Case>> {
    if !options.cases.is_empty() {
        return options.cases.iter().map(|text| text.parse()).collect();
    }

    let density = if options.dense {
        Density::Dense
    } else {
        Density::Small
    };
    let seeds = (options.from..=u64::MAX).take(options.seeds);
    seeds.map(|seed| Case::draw(seed, density)).collect()
}

fn count_failures(cases: &[Case], options: &Options) -> usize {
    let next = AtomicUsize::new(0);
    let failed = AtomicUsize::new(0);

    let worker = || {
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            if !run_and_report(case, options) {
                failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..options.jobs.get() {
            scope.spawn(worker);
        }
    });
    failed.into_inner()
}

/// Returns whether the case passed.
fn run_and_report(case: &Case, options: &Options) -> bool {
    let started = Instant::now();
    let report = scenario::run(case, options.verbose);
    let title = format!(
        "{} ({} s): '{case}'",
        case.origin,
        started.elapsed().as_secs()
    );

    let Some(symptom) = report.first_symptom() else {
        println!("ok {title}\n{report}");
        return true;
    };
    println!("FAILED {title}\n{report}");

    if options.reduce_for > 0 {
        let limit = Duration::from_secs(options.reduce_for);
        let still_fails = |smaller: &Case| scenario::run(smaller, false).has(symptom);
        let reduced = reduce::reduce(case, symptom.step.part(), limit, still_fails);
        println!(
            "{} reduces to: test-env/combinations '{reduced}'\n{}",
            case.origin,
            reduced.config_files()
        );
    }
    false
}
