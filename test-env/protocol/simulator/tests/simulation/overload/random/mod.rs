//! Puts random web servers through random incidents, with and without the comparison of retries.
//!
//! `OVERLOAD_SEEDS=1000..2000` selects other seeds. `--nocapture` shows the results by kind of
//! incident, and the timelines of a single seed.
//!
//! Each seed runs two to four agents for three simulated minutes, and then again as a control
//! without the comparison. The invariants are:
//!
//! - A working host does not stay out for long while the queue of an equally slow or slower one
//!   grows. That does not apply to a host that is held down for errors or too slow for its retry,
//!   or while a serving host is quick enough for its check.
//! - A broken host returns beside a working one no more often than in the control.
//! - Under steady conditions, there are no more moves in the last minute than in the control.
//!
//! The last two are totals over all seeds, with an allowance for chance. Many incidents exceed the
//! servers' capacity, so the lost requests are only meaningful beside those of the control. The
//! comparison saves many requests when all hosts are slow. It loses slightly more when all but one
//! are slow, or when one is slow and the others have a spike. This command shows that with 30
//! incidents of each kind, in about two minutes of CPU time:
//!
//! ```sh
//! OVERLOAD_SEEDS=20000..20270 cargo test -p onemac-sim --test simulation overload::random \
//!     -- --ignored --nocapture
//! ```

mod checker;
mod incident;
mod invariants;
mod run;
mod server;
mod totals;

use std::collections::BTreeMap;
use std::ops::Range;

use self::checker::Retries;
use self::incident::{Incident, KINDS, Kind};
use self::invariants::has_lock_out;
use self::run::run;
use self::totals::Totals;

const DEFAULT_SEEDS: Range<u64> = 0..4 * KINDS.len() as u64;
/// By how many percentage points a kind of incident may lose more requests than in the control.
const TOLERATED_LOSS: f64 = 5.0;

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn comparing_retries_ends_lock_outs_and_makes_nothing_worse() {
    let is_single_seed = seeds().count() == 1;
    let mut by_kind: BTreeMap<Kind, [Totals; 2]> = BTreeMap::new();
    let mut overall = <[Totals; 2]>::default();

    for incident in seeds().map(Incident::from_seed) {
        for (column, retries) in [Retries::Untimed, Retries::Timed].into_iter().enumerate() {
            let record = run(&incident, retries);
            if is_single_seed || (retries == Retries::Timed && has_lock_out(&record)) {
                println!("{retries:?}: {incident:?}\n{record}");
            }

            by_kind.entry(incident.kind).or_default()[column].add(&record);
            overall[column].add(&record);
        }
    }

    for (kind, [control, compared]) in &by_kind {
        println!("{kind:?}\n  control:  {control}\n  compared: {compared}");
    }
    let [control, compared] = &overall;
    println!("All\n  control:  {control}\n  compared: {compared}");

    assert_eq!(compared.lock_outs, 0);
    if is_single_seed {
        return;
    }

    assert!(control.lock_outs > 0, "the seeds must include a lock-out");
    assert!(compared.excused_broken_returns <= control.excused_broken_returns);
    assert!(is_no_more_frequent(
        compared.last_resort_returns,
        control.last_resort_returns
    ));
    assert!(is_no_more_frequent(
        compared.late_departures,
        control.late_departures
    ));

    // A very slow host returns during its peers' spike, which is a known limit.
    by_kind.remove(&Kind::Spike);
    for (kind, [control, compared]) in by_kind {
        assert!(
            compared.lost_percent() < control.lost_percent() + TOLERATED_LOSS,
            "{kind:?}"
        );
    }
}

fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("OVERLOAD_SEEDS") else {
        return DEFAULT_SEEDS;
    };

    let (from, to) = range.split_once("..").expect("OVERLOAD_SEEDS is FROM..TO");
    from.parse().expect("FROM is a number")..to.parse().expect("TO is a number")
}

/// Compares two counts of random events, allowing for two standard deviations.
fn is_no_more_frequent(count: usize, control: usize) -> bool {
    count <= control + 2 * (count + control).isqrt()
}
