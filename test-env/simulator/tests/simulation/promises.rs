//! The protocol keeps its promises, and the simulator tests them as intended.

use onemac_core::node::Partition;
use onemac_sim::config::Config;
use onemac_sim::fault::plan;
use onemac_sim::run::run;
use onemac_sim::summary::{Series, run_all};

fn series(seeds: u64) -> Series {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    Series { from: 0, seeds, hosts: None, partition: None, admin: false, mutation: None, threads, enough: 1 }
}

#[test]
fn two_thousand_runs_break_no_promise() {
    let summary = run_all(&series(2000), |_| {});
    assert_eq!(summary.violations, []);
    assert_eq!(summary.runs, 2000);
    // The faults are real: many of them, of each kind, and partitions with an owner on either side.
    let counts = summary.counts;
    // Vanishing replies are planned only behind an ordinary router.
    let is_frequent = |(kind, count): (&String, &u64)| *count > if kind == "AnswersVanish" { 15 } else { 30 };
    assert!(counts.faults.values().sum::<u64>() > 20_000 && summary.excused.times > 5, "{counts:?}");
    assert!(counts.faults.len() == 34 && counts.faults.iter().all(is_frequent), "{counts:?}");
    // The runs are real in which only one host may notice a fault.
    assert!(counts.judged > 350, "{counts:?}");
}

/// Connections live on a host outside the view: in run 10030 while an heir answers for the dead, in 26010 while an agent restarts.
#[test]
fn an_admin_breaks_no_promise() {
    for from in [10_000, 26_000] {
        let summary = run_all(&Series { from, admin: true, ..series(250) }, |_| {});
        assert_eq!((summary.violations, summary.runs), (vec![], 250));
    }
}

#[test]
fn a_majority_is_never_excused() {
    let all = Series { partition: Some(Partition::Majority), ..series(300) };
    let summary = run_all(&all, |_| {});
    assert_eq!((summary.violations, summary.excused.times), (vec![], 0));
}

#[test]
fn a_seed_is_the_same_run_to_the_letter() {
    for seed in [1, 7, 42] {
        let config = Config::of_seed(seed, None, None);
        let once = run(&config, &plan(&config), true);
        let again = run(&config, &plan(&config), true);
        assert!(once.story.len() > 100);
        assert_eq!(once.story, again.story);
    }
}
