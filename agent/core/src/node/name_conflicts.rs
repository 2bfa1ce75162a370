//! Handles reports that carry our own host name and a later incarnation.

use core::time::Duration;

use serde::Serialize;

use super::{Broken, Event, Node, Phase};
use crate::report::Stamp;
use crate::time::Time;

/// Number of times a host yields to another machine with the same name. After that, it waits and
/// reports the conflict until the other machine is down. The limit allows for a host whose clock
/// jumped backwards, which may hear of several of its own earlier incarnations.
const NAME_CONFLICTS_MAX: u32 = 8;

/// The conflicts with another machine that uses our name.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct NameConflicts {
    pub count: u32,
    /// The stamp and arrival time of the last report that another machine sent under our name.
    pub last: Option<(Stamp, Time)>,
}

impl NameConflicts {
    /// Records a conflict, and returns whether this host should yield by starting a later
    /// incarnation.
    fn record(&mut self, now: Time, stamp: Stamp, expiry: Duration) -> bool {
        match self.last {
            Some((last, at)) if stamp <= last => {
                // The other machine is down, and the peers only remember its last report.
                if now.since(at) >= expiry {
                    self.count = 0;
                }
            }
            _ => self.last = Some((stamp, now)),
        }

        self.count += 1;
        self.count <= NAME_CONFLICTS_MAX + 1
    }

    /// Returns whether this host has yielded too often to a machine that is still running.
    pub(super) fn is_name_taken(&self, now: Time, expiry: Duration) -> bool {
        self.count > NAME_CONFLICTS_MAX && self.last.is_some_and(|(_, at)| now.since(at) < expiry)
    }
}

impl Node {
    /// Handles a stamp with our own host name, which only matters if it is later than ours. In that
    /// case, either our clock jumped backwards or another machine is using the name, and this host
    /// may stop or rejoin.
    pub(super) fn handle_stamp_with_our_name(&mut self, now: Time, of_us: Stamp) {
        let later = of_us > self.stamp && of_us.is_valid();
        if !later || self.phase == Phase::Left || self.is_rule_disabled(Broken::NoIncarnations) {
            return;
        }

        let incarnation = of_us.incarnation;
        let rejoins = self.name_conflicts.record(now, of_us, self.expiry());
        self.emit(Event::DuplicateName { incarnation });

        if let Phase::Leaving(_) = self.phase {
            self.stop();
        } else if rejoins {
            self.start_incarnation(now, incarnation + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{NOW, ms};
    use super::*;

    #[test]
    fn name_is_taken_from_the_ninth_conflict_until_the_other_machine_is_silent() {
        let (mut conflicts, expiry) = (NameConflicts::default(), ms(870));
        let stamp = |incarnation| Stamp {
            incarnation,
            seq: 1,
        };
        for n in 1..=10 {
            assert_eq!(conflicts.record(NOW, stamp(n), expiry), n <= 9);
            assert_eq!(conflicts.is_name_taken(NOW, expiry), n >= 9);
        }
        assert!(!conflicts.is_name_taken(NOW + expiry, expiry));
        assert!(conflicts.record(NOW + expiry, stamp(10), expiry));
    }
}
