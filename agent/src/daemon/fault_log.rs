//! Logs the faults that are derived from the cluster's state, and that therefore have no event of
//! their own.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

use crate::control::messages::Problem;

/// How long a problem must last to be logged. The hosts' probe results disagree briefly whenever
/// one of them starts.
const GRACE: Duration = Duration::from_secs(5);

/// The current problems. One that keeps its key is the same problem, even if its text changes.
pub type ProblemsByKey = BTreeMap<String, Problem>;

#[derive(Debug, PartialEq, Eq)]
enum Line {
    Warning(String),
    Info(String),
}

#[derive(Default)]
pub struct FaultLog {
    is_held_down: bool,
    /// The problems by their key in [`ProblemsByKey`].
    problems: BTreeMap<String, Ongoing>,
}

struct Ongoing {
    since: Time,
    /// The text with which it has been logged.
    logged: Option<String>,
}

impl FaultLog {
    /// Logs the start and the end of this host's hold-down and of the problems. Call this
    /// about once per second.
    pub fn update(&mut self, now: Time, is_held_down: bool, problems: &ProblemsByKey) {
        for line in self.record(now, is_held_down, problems) {
            match line {
                Line::Warning(text) => tracing::warn!("{text}"),
                Line::Info(text) => tracing::info!("{text}"),
            }
        }
    }

    /// Records the current faults, and returns the lines to log for those that have started or
    /// ended. A problem that ends within [`GRACE`] gets no lines.
    fn record(&mut self, now: Time, is_held_down: bool, problems: &ProblemsByKey) -> Vec<Line> {
        let mut lines = Vec::new();
        if is_held_down && !self.is_held_down {
            lines.push(Line::Info(
                "this host is held down after repeated pauses or network faults: it gets new \
                 clients only if no other host can serve them, and returns automatically after 10 \
                 s to 5 min without a fault"
                    .into(),
            ));
        } else if !is_held_down && self.is_held_down {
            lines.push(Line::Info("this host is no longer held down".into()));
        }
        self.is_held_down = is_held_down;

        let mut previous = std::mem::take(&mut self.problems);
        for (key, problem) in problems {
            let Problem {
                what, code, advice, ..
            } = problem;
            let mut ongoing = previous.remove(key).unwrap_or(Ongoing {
                since: now,
                logged: None,
            });

            let is_due = now.since(ongoing.since) >= GRACE;
            if is_due && ongoing.logged.is_none() {
                lines.push(Line::Warning(format!("{what} [{code}]; {advice}")));
                ongoing.logged = Some(what.clone());
            }
            self.problems.insert(key.clone(), ongoing);
        }

        // The problems that are left over have ended.
        for ended in previous.into_values() {
            if let Some(what) = ended.logged {
                lines.push(Line::Info(format!("resolved: {what}")));
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::{Condition, ProbeFault};

    #[test]
    fn lasting_problem_is_logged_once_and_then_resolved() {
        let problem = Problem::from(Condition::Probe(ProbeFault::HostsIsolated { port: 7953 }));
        let (mut log, mut lines) = (FaultLog::default(), Vec::new());
        for second in 0..30 {
            let mut problems = ProblemsByKey::new();
            if matches!(second, 0..3 | 10..20) {
                let what = format!("text {second}");
                problems.insert(
                    "key".into(),
                    Problem {
                        what,
                        ..problem.clone()
                    },
                );
            }
            let changes = log.record(Time::from_millis(second * 1000), false, &problems);
            lines.extend(changes.into_iter().map(|line| (second, line)));
        }
        let [(15, Line::Warning(began)), (20, Line::Info(ended))] = &lines[..] else {
            panic!("{lines:?}")
        };
        assert!(
            began.contains("[vip-traffic-not-received]") && ended == "resolved: text 15",
            "{lines:?}"
        );
    }

    #[test]
    fn hold_down_is_logged_when_it_begins_and_ends() {
        let mut log = FaultLog::default();
        let counts = [false, true, true, false, false]
            .map(|it| log.record(Time::default(), it, &ProblemsByKey::new()).len());
        assert_eq!(counts, [0, 1, 0, 1, 0]);
    }
}
