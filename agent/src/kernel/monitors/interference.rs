//! Detects another program that keeps undoing the agent's changes to the packet path.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::kernel::Kernel;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::RULES_OVERWRITTEN;

/// Number of ruleset repairs within the [`WINDOW`] that indicates interference by
/// another process. A firewall reload causes one or two repairs and interrupts only this host's
/// clients for a few milliseconds, so a burst of reloads should not make the host release its
/// slices.
const RULE_REPAIRS: usize = 100;

/// This many repairs within this window indicate that another process keeps undoing the agent's
/// changes. The condition clears after a full window without repairs.
const REPAIRS: usize = 20;
const WINDOW: Duration = Duration::from_secs(10);

impl Kernel {
    /// Records a check of the packet path, and raises or clears the warning.
    pub(crate) fn track_interference(
        &self,
        interference: &mut Interference,
        repairs: &[String],
        total_rule_repairs: u64,
    ) {
        let was_on = interference.on;
        interference.note(Instant::now(), !repairs.is_empty(), total_rule_repairs);

        if interference.on && !was_on {
            self.warnings.raise(KernelFault::RulesOverwritten {
                last_change: repairs.first().cloned(),
                quiet_s: WINDOW.as_secs(),
            });
        } else if was_on && !interference.on {
            self.warnings.clear(&RULES_OVERWRITTEN);
        }
    }
}

/// Tracks recent repairs to detect another process that keeps undoing the agent's changes.
#[derive(Debug, Default)]
pub(crate) struct Interference {
    repairs: VecDeque<Instant>,
    rule_repairs: VecDeque<Instant>,
    total_rule_repairs: u64,
    pub on: bool,
}

impl Interference {
    /// Records a check of the packet path. `total_rule_repairs` counts from startup.
    fn note(&mut self, now: Instant, repaired: bool, total_rule_repairs: u64) {
        let new_rule_repairs = total_rule_repairs.saturating_sub(self.total_rule_repairs);
        self.total_rule_repairs = total_rule_repairs;

        record(&mut self.repairs, now, u64::from(repaired), REPAIRS);
        record(&mut self.rule_repairs, now, new_rule_repairs, RULE_REPAIRS);

        if self.repairs.len() >= REPAIRS || self.rule_repairs.len() >= RULE_REPAIRS {
            self.on = true;
        } else if self.repairs.is_empty() && self.rule_repairs.is_empty() {
            self.on = false;
        }
    }
}

/// Adds `count` repairs to `times`, and keeps only the last `limit` of those within the window.
fn record(times: &mut VecDeque<Instant>, now: Instant, count: u64, limit: usize) {
    let count = usize::try_from(count).unwrap_or(limit).min(limit);
    times.extend(std::iter::repeat_n(now, count));

    while let Some(&oldest) = times.front()
        && (times.len() > limit || now.duration_since(oldest) >= WINDOW)
    {
        times.pop_front();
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
