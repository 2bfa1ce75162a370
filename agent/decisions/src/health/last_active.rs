//! The rule by which only the last active host of a database resumes by itself after a blackout.
//!
//! A former primary and the promoted replica both pass the role check when they boot. Each host
//! therefore stores a [`LastActive`] record, and adopts any record with a higher number. A host
//! takes the next number whenever it becomes active, and again if it then hears an equal or higher
//! one that names another host.
//!
//! After a boot, a host waits until it is *released* by one of these:
//!
//! - It hears every host that may serve, and the highest number names it alone.
//! - Its role check fails while another host is active, which shows that it is no second primary.
//! - The operator runs a switchover.
//!
//! A failing check on the last active host releases no other, because that server may still be in
//! recovery. The wait is suspended while no record is known, and beside a host of the previous
//! release, which keeps none.
//!
//! # Gaps
//!
//! Only the [bar](super::bars) covers an outdated server that starts slowly beside an active host,
//! or whose host has not booted.
//!
//! The numbers order two activations only if the later host knew of the earlier one. If a host has
//! missed several and the operator then makes it active, the other host keeps the higher number
//! until the active one hears it.
//!
//! The record is written while the first clients arrive, so a power cut at that moment can lose it.

use std::collections::BTreeSet;

use onemac_core::report::LastActive;

/// This host's state in one service.
#[derive(Clone, Debug, Default)]
pub(super) struct BootWait {
    pub record: Option<LastActive>,
    /// Whether this host has booted, and has not been released since.
    pub is_unreleased: bool,
    /// The hosts that this one waits for. It may become active only if there are none.
    pub awaited: Vec<String>,
    was_active: bool,
}

/// What this host knows about one service at the moment.
#[derive(Clone)]
pub(super) struct Facts<'a> {
    pub me: &'a str,
    /// The hosts that may serve the service.
    pub listed: Vec<&'a str>,
    pub peers: Vec<Peer<'a>>,
    pub is_active: bool,
    /// Whether the role check fails here while another host is active.
    pub has_stepped_down: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Peer<'a> {
    pub name: &'a str,
    pub contact: Contact,
    /// The record in its latest report, however old that is.
    pub record: Option<&'a LastActive>,
    pub is_active: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contact {
    /// The peer is alive, and would report a record if it had one.
    Heard,
    /// The peer is alive, and keeps no records.
    PreviousRelease,
    Unheard,
}

impl BootWait {
    /// Continues from an earlier agent. A host that is still active at the first update has only
    /// restarted its agent, and keeps its number.
    pub(super) fn inherited(record: Option<LastActive>, is_unreleased: bool) -> Self {
        BootWait {
            record,
            is_unreleased,
            awaited: Vec::new(),
            was_active: true,
        }
    }

    pub(super) fn update(&mut self, facts: &Facts) {
        self.update_record(facts);
        self.was_active = facts.is_active;

        if facts.is_active || facts.has_stepped_down {
            self.release();
        }
        if self.is_unreleased {
            self.update_wait(facts);
        }
    }

    pub(super) fn release(&mut self) {
        self.is_unreleased = false;
        self.awaited.clear();
    }

    fn update_record(&mut self, facts: &Facts) {
        let latest = self.latest_records(facts);
        let has_become_active = facts.is_active && !self.was_active;

        if let Some(active) = facts.host_to_record()
            && (has_become_active || named_hosts(&latest) != [active].into())
        {
            // An ignored record keeps its number, because its host may be listed again.
            let highest = self.records(facts).map(|record| record.number).max();
            self.record = Some(LastActive {
                number: highest.unwrap_or(0).saturating_add(1),
                host: active.into(),
            });
        } else if let Some(&first) = latest.first() {
            // After a tie, that is this host's own record.
            self.record = Some(first.clone());
        }
    }

    fn update_wait(&mut self, facts: &Facts) {
        let latest = self.latest_records(facts);
        let mut awaited = named_hosts(&latest);
        let is_named = awaited.remove(facts.me);
        if is_named && awaited.is_empty() {
            awaited.extend(facts.possible_successors());
        }
        self.awaited = awaited.into_iter().map(String::from).collect();

        if is_named && self.awaited.is_empty() {
            self.release();
        } else if facts.has_previous_release() || !facts.listed.contains(&facts.me) {
            self.awaited.clear();
        }
    }

    /// Returns all known records, beginning with this host's.
    fn records<'a>(&'a self, facts: &'a Facts<'a>) -> impl Iterator<Item = &'a LastActive> {
        let heard = facts.peers.iter().filter_map(|peer| peer.record);
        self.record.iter().chain(heard)
    }

    /// Returns those with the highest number, among the ones that name a listed host.
    fn latest_records<'a>(&'a self, facts: &'a Facts<'a>) -> Vec<&'a LastActive> {
        let mut records = Vec::from_iter(self.records(facts));
        records.retain(|record| facts.listed.contains(&record.host.as_str()));

        let highest = records.iter().map(|record| record.number).max();
        records.retain(|record| Some(record.number) == highest);
        records
    }
}

impl<'a> Facts<'a> {
    /// Returns the active host, if it is up to this host to record it. A host of the previous
    /// release cannot record itself, and an earlier record would outlast its upgrade.
    fn host_to_record(&self) -> Option<&'a str> {
        if self.is_active {
            return self.listed.contains(&self.me).then_some(self.me);
        }

        self.listed_peers()
            .find(|peer| peer.is_active && peer.contact == Contact::PreviousRelease)
            .map(|peer| peer.name)
    }

    /// Returns the peers that may have been active without this host knowing their number. A peer
    /// claims its slices a moment before it reports that number.
    fn possible_successors(&self) -> impl Iterator<Item = &'a str> {
        self.listed_peers()
            .filter(|peer| peer.contact != Contact::Heard || peer.is_active)
            .map(|peer| peer.name)
    }

    fn has_previous_release(&self) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| peer.contact == Contact::PreviousRelease)
    }

    fn listed_peers(&self) -> impl Iterator<Item = &Peer<'a>> {
        let peers = self.peers.iter();
        peers.filter(|peer| self.listed.contains(&peer.name))
    }
}

fn named_hosts<'a>(records: &[&'a LastActive]) -> BTreeSet<&'a str> {
    records.iter().map(|record| record.host.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u64, host: &str) -> LastActive {
        let host = host.into();
        LastActive { number, host }
    }

    fn booted(record: Option<LastActive>) -> BootWait {
        let is_unreleased = true;
        BootWait::inherited(record, is_unreleased)
    }

    fn heard<'a>(name: &'a str, record: &'a LastActive) -> Peer<'a> {
        Peer {
            contact: Contact::Heard,
            record: Some(record),
            ..unheard(name)
        }
    }

    fn unheard(name: &str) -> Peer<'_> {
        Peer {
            name,
            contact: Contact::Unheard,
            record: None,
            is_active: false,
        }
    }

    fn previous_release(name: &str) -> Peer<'_> {
        Peer {
            contact: Contact::PreviousRelease,
            ..unheard(name)
        }
    }

    /// Returns the facts of the standby `a`. It may serve, and so may `b` and `c`.
    fn standby<'a>(peers: &[Peer<'a>]) -> Facts<'a> {
        Facts {
            me: "a",
            listed: vec!["a", "b", "c"],
            peers: peers.to_vec(),
            is_active: false,
            has_stepped_down: false,
        }
    }

    fn active<'a>(peers: &[Peer<'a>]) -> Facts<'a> {
        Facts {
            is_active: true,
            ..standby(peers)
        }
    }

    #[test]
    fn last_active_host_resumes_once_it_hears_all_listed_hosts() {
        let own = record(5, "a");
        let mut wait = booted(Some(own.clone()));

        wait.update(&standby(&[heard("b", &own), unheard("c")]));
        assert_eq!(wait.awaited, ["c"]);

        let witness = unheard("witness");
        wait.update(&standby(&[heard("b", &own), heard("c", &own), witness]));
        assert!(wait.awaited.is_empty() && !wait.is_unreleased);

        wait.update(&standby(&[unheard("b"), unheard("c")]));
        assert!(wait.awaited.is_empty());
    }

    #[test]
    fn former_primary_adopts_the_higher_record_and_waits() {
        let newer = record(6, "b");
        let mut wait = booted(Some(record(5, "a")));

        for peer in [heard("b", &newer), unheard("b")] {
            wait.update(&standby(&[peer]));
            assert_eq!(wait.record.as_ref(), Some(&newer));
            assert_eq!(wait.awaited, ["b"]);
        }
    }

    #[test]
    fn tie_releases_nobody() {
        let mut wait = booted(Some(record(5, "a")));
        wait.update(&standby(&[heard("b", &record(5, "b"))]));

        assert_eq!(wait.record, Some(record(5, "a")));
        assert_eq!(wait.awaited, ["b"]);
    }

    #[test]
    fn active_peer_is_awaited_before_it_reports_its_number() {
        let own = record(5, "a");
        let mut wait = booted(Some(own.clone()));
        let peer = Peer {
            is_active: true,
            ..heard("b", &own)
        };

        wait.update(&standby(&[peer]));
        assert_eq!(wait.awaited, ["b"]);
    }

    #[test]
    fn replica_of_an_active_host_is_released() {
        let mut wait = booted(Some(record(5, "b")));
        wait.update(&Facts {
            has_stepped_down: true,
            ..standby(&[])
        });
        assert!(wait.awaited.is_empty() && !wait.is_unreleased);
    }

    #[test]
    fn each_activation_takes_the_next_number() {
        let mut wait = BootWait::default();
        for (facts, number) in [
            (active(&[]), 1),
            (active(&[]), 1),
            (standby(&[]), 1),
            (active(&[]), 2),
        ] {
            wait.update(&facts);
            assert_eq!(wait.record, Some(record(number, "a")));
        }
    }

    #[test]
    fn active_host_outbids_only_an_equal_or_higher_number() {
        let mut wait = booted(Some(record(5, "a")));

        for (other, expected) in [(4, 5), (5, 6), (9, 10)] {
            wait.update(&active(&[heard("b", &record(other, "b"))]));
            assert_eq!(wait.record, Some(record(expected, "a")));
        }
    }

    #[test]
    fn wait_begins_with_the_first_record() {
        let mut wait = booted(None);
        wait.update(&standby(&[unheard("b")]));
        assert!(wait.awaited.is_empty());

        wait.update(&standby(&[heard("b", &record(1, "b"))]));
        assert_eq!(wait.awaited, ["b"]);
    }

    #[test]
    fn record_of_an_unlisted_host_is_ignored_but_outbid() {
        let mut wait = booted(Some(record(5, "removed")));
        wait.update(&standby(&[unheard("b")]));
        assert!(wait.awaited.is_empty());

        wait.update(&active(&[]));
        assert_eq!(wait.record, Some(record(6, "a")));
    }

    #[test]
    fn unlisted_host_keeps_the_record_without_waiting() {
        let mut wait = booted(None);
        let heard_record = record(1, "b");
        wait.update(&Facts {
            me: "witness",
            ..standby(&[heard("b", &heard_record)])
        });

        assert_eq!(wait.record, Some(heard_record));
        assert!(wait.awaited.is_empty());
    }

    #[test]
    fn previous_release_suspends_the_wait() {
        let mut wait = booted(Some(record(5, "b")));
        wait.update(&standby(&[previous_release("c")]));
        assert!(wait.awaited.is_empty());

        wait.update(&standby(&[unheard("c")]));
        assert_eq!(wait.awaited, ["b"]);
    }

    #[test]
    fn active_host_of_the_previous_release_is_recorded_once() {
        let mut wait = booted(Some(record(5, "a")));
        let peer = Peer {
            is_active: true,
            ..previous_release("b")
        };

        for _ in 0..2 {
            wait.update(&standby(&[peer]));
            assert_eq!(wait.record, Some(record(6, "b")));
        }
    }
}
