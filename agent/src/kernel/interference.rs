//! Detects another program that keeps undoing the agent's changes to the packet path.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Kernel;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::RULES_OVERWRITTEN;

/// Number of ruleset repairs within the [`INTERFERENCE`] window that indicates interference by
/// another process. A firewall reload causes one or two repairs and interrupts only this host's
/// clients for a few milliseconds, so a burst of reloads should not make the host release its
/// slices.
const RULE_REPAIRS: usize = 100;

/// This many repairs within this window indicate that another process keeps undoing the agent's
/// changes. The condition clears after a full window without repairs.
const INTERFERENCE: (usize, Duration) = (20, Duration::from_secs(10));

impl Kernel {
    /// Records a check of the packet path, and raises or clears the warning.
    pub(super) fn track_interference(
        &self,
        interference: &mut Interference,
        repaired: bool,
        rules: u64,
        what: Option<&String>,
    ) {
        let before = interference.on;
        interference.note(Instant::now(), repaired, rules);
        match (before, interference.on) {
            (false, true) => {
                let (last_change, quiet_s) = (what.cloned(), INTERFERENCE.1.as_secs());
                self.warnings.raise(KernelFault::RulesOverwritten {
                    last_change,
                    quiet_s,
                });
            }
            (true, false) => self.warnings.clear(&RULES_OVERWRITTEN),
            _ => {}
        }
    }
}

/// Tracks recent repairs to detect another process that keeps undoing the agent's changes.
#[derive(Debug, Default)]
pub(super) struct Interference {
    repairs: VecDeque<Instant>,
    rule_repairs: VecDeque<Instant>,
    rules: u64,
    pub on: bool,
}

impl Interference {
    /// Records a check of the packet path. `rules` is the total number of ruleset repairs since
    /// startup.
    fn note(&mut self, now: Instant, repaired: bool, rules: u64) {
        let (many, span) = INTERFERENCE;
        let rules = rules.saturating_sub(std::mem::replace(&mut self.rules, rules));
        let rules = usize::try_from(rules)
            .unwrap_or(RULE_REPAIRS)
            .min(RULE_REPAIRS);
        let mut is_frequent = false;
        for (times, new, limit) in [
            (&mut self.repairs, usize::from(repaired), many),
            (&mut self.rule_repairs, rules, RULE_REPAIRS),
        ] {
            times.extend(std::iter::repeat_n(now, new));
            while times.len() > limit
                || times
                    .front()
                    .is_some_and(|&at| now.duration_since(at) >= span)
            {
                times.pop_front();
            }
            is_frequent |= times.len() >= limit;
        }
        self.on =
            is_frequent || self.on && !(self.repairs.is_empty() && self.rule_repairs.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_repairs_count_as_interference_until_they_stop() {
        let (start, mut interference) = (Instant::now(), Interference::default());
        let at = |ms| start + Duration::from_millis(ms);
        (0..19).for_each(|n| interference.note(at(n * 50), true, 0));
        assert!(!interference.on);
        interference.note(at(1000), false, 0);
        assert!(!interference.on, "nothing was repaired");
        interference.note(at(1100), true, 1);
        assert!(interference.on);
        interference.note(at(9000), true, 1);
        interference.note(at(18_900), false, 1);
        assert!(interference.on, "the last one is less than ten seconds ago");
        interference.note(at(19_000), false, 1);
        assert!(!interference.on);
    }

    #[test]
    fn tolerates_firewall_reload_burst_but_not_a_loop() {
        let (now, mut interference) = (Instant::now(), Interference::default());
        interference.note(now, false, 40);
        assert!(!interference.on);
        interference.note(now, false, 100);
        assert!(interference.on);
    }
}
