//! The grade that a host gives its own connectivity. Hosts compare their grades to decide which of
//! them yields.

use serde::{Deserialize, Serialize};

use crate::delivery::{IpVersion, PerVersion};

/// Whether a machine outside the cluster answers a host's probes. `None` means that this is
/// unknown.
pub type Answered = PerVersion<Option<bool>>;

/// The state of a host's own router probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeState {
    /// Whether they are answered.
    pub answered: Answered,
    /// Whether the latest one was answered in an IP version whose probes still count as failing.
    pub is_improving: bool,
    /// Whether there are VIPs of both IP versions.
    pub is_dual_stack: bool,
}

/// How well a host is connected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grade {
    /// The result of the host's router probes.
    pub probes: Answered,
    /// Whether the host has had repeated faults, and gets slices only if no other host can serve
    /// them.
    pub is_held_down: bool,
    /// Whether the host can serve the clients of one IP version although it reports a delivery
    /// failure.
    pub serves_some_clients: bool,
}

impl Grade {
    /// Returns whether the probes of any IP version fail.
    pub fn has_fault(&self) -> bool {
        [self.probes.v4, self.probes.v6].contains(&Some(false))
    }

    /// Returns whether probes fail, and none of any IP version are answered.
    pub fn has_failed(&self) -> bool {
        self.probes.v4.max(self.probes.v6) == Some(false)
    }

    /// Returns whether `other` gets replies that this host does not, and not the other way round.
    pub fn is_worse_than(&self, other: &Grade) -> bool {
        self.lacks_replies_of(other) && !other.lacks_replies_of(self)
    }

    /// Returns whether, for some IP version, this host's probes fail and `other`'s are answered.
    fn lacks_replies_of(&self, other: &Grade) -> bool {
        IpVersion::BOTH.into_iter().any(|version| {
            *self.probes.get(version) == Some(false) && *other.probes.get(version) == Some(true)
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    fn all() -> Vec<Grade> {
        let results = [None, Some(false), Some(true)];
        let grade = |v4, v6| Grade {
            probes: PerVersion { v4, v6 },
            ..Grade::default()
        };
        results
            .iter()
            .flat_map(|v4| results.map(|v6| grade(*v4, v6)))
            .collect()
    }

    /// Otherwise every host of a group could yield to another one.
    #[test]
    fn every_group_has_a_host_that_is_worse_than_no_other() {
        let all = all();
        for members in 1..1_u32 << all.len() {
            let group = || {
                all.iter()
                    .enumerate()
                    .filter(|(i, _)| members & 1 << i != 0)
                    .map(|(_, it)| it)
            };
            assert!(
                group().any(|a| !group().any(|b| a.is_worse_than(b))),
                "{members:b}"
            );
        }
    }

    #[test]
    fn unknown_grade_is_neither_better_nor_worse() {
        let unknown = Grade::default();
        assert!(
            !all()
                .iter()
                .any(|other| unknown.is_worse_than(other) || other.is_worse_than(&unknown))
        );
    }
}
