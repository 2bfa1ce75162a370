//! Prints the results as Markdown tables.

use clap::ValueEnum;
use onemac_testkit::say;

use super::series::Kind;
use super::site::Contender;
use super::traffic::{Harm, Load};

/// The results of one pair.
pub struct Run {
    pub contender: Contender,
    pub load: Load,
    pub outcomes: Vec<Outcome>,
}

/// The effects of one fault.
#[derive(Debug)]
pub struct Outcome {
    pub kind: Kind,
    pub harm: Harm,
    pub has_failover: bool,
}

#[derive(Default)]
struct Totals {
    faults: usize,
    outage_s: f64,
    stalls_s: f64,
    broken: usize,
    duplicates: usize,
    failovers: usize,
}

impl Run {
    fn totals(&self, includes: impl Fn(Kind) -> bool) -> Totals {
        let mut totals = Totals::default();
        for Outcome {
            harm, has_failover, ..
        } in self.outcomes.iter().filter(|it| includes(it.kind))
        {
            totals.faults += 1;
            totals.outage_s += harm.outage.as_secs_f64();
            totals.stalls_s += harm.stalls.as_secs_f64();
            totals.broken += harm.broken;
            totals.duplicates += harm.duplicates;
            totals.failovers += usize::from(*has_failover);
        }
        totals
    }
}

/// Prints the totals of pairs that had the same clients, and then their results for each kind of
/// fault.
pub fn print(runs: &[Run]) {
    let Some(first) = runs.first() else { return };
    say!(
        "\n| With {} clients | Outage per client | Broken connections | TCP stalls per client | \
         Needless failovers | Duplicate replies |\n|---|---|---|---|---|---|",
        first.load
    );
    for run in runs {
        let Totals {
            outage_s,
            broken,
            stalls_s,
            duplicates,
            ..
        } = run.totals(|_| true);
        let Totals {
            failovers, faults, ..
        } = run.totals(Kind::needs_no_failover);
        let name = &run.contender;
        say!(
            "| {name} | {outage_s:.1} s | {broken} | {stalls_s:.1} s | {failovers} of {faults} | \
             {duplicates} |"
        );
    }
    let cells =
        |cell: &dyn Fn(&Run) -> String| runs.iter().map(cell).collect::<Vec<_>>().join(" | ");
    say!(
        "\n| Outage / broken / stalls / failovers | {} |",
        cells(&|run| run.contender.to_string())
    );
    say!("|---|{}", "---|".repeat(runs.len()));
    for &kind in Kind::value_variants() {
        if first.totals(|it| it == kind).faults == 0 {
            continue;
        }
        let results = cells(&|run| {
            let Totals {
                outage_s,
                broken,
                stalls_s,
                failovers,
                ..
            } = run.totals(|it| it == kind);
            format!("{outage_s:.1} s / {broken} / {stalls_s:.1} s / {failovers}")
        });
        let [from, to] = [kind.length_ms().start, kind.length_ms().end].map(|ms| ms as f64 / 1e3);
        say!("| {}, {from} to {to} s | {results} |", kind.description());
    }
}
