//! Sets each host's counts for one port against the sum of its peers'.

use super::ledger::WINDOWS_S;
use super::rule::{Sample, Side};
use super::tally::PortTally;

/// A host that owns slices of the port's service, and has sent a tally.
pub(super) struct Participant<'a> {
    pub host: &'a str,
    pub slices: u32,
    /// The number of windows for which it has been counting.
    pub windows: usize,
    /// `None` if it has served nobody.
    pub reported: Option<&'a PortTally>,
    /// The attempts in its slices that this host has seen.
    pub tried_here: Vec<u16>,
}

impl Participant<'_> {
    fn side(&self, window: usize) -> Side {
        // With flooding, a peer sees the attempts that never reach their owner. With XDP, and
        // behind the receiving host in relay mode, only the owner sees any.
        let tried_there = self.count(window, |tally| &tally.tried);
        let tried_here = self.tried_here.get(window).copied().map(u32::from);

        Side {
            slices: self.slices,
            served: self.count(window, |tally| &tally.served).unwrap_or(0),
            tried: tried_there
                .zip(tried_here)
                .map(|(there, here)| there.max(here)),
        }
    }

    fn count(&self, window: usize, counts: fn(&PortTally) -> &Vec<u16>) -> Option<u32> {
        let count = *counts(self.reported?).get(window)?;
        Some(u32::from(count).min(self.slices))
    }
}

/// Returns each host's samples, beginning with the shortest window. A window leaves out the hosts
/// that have not been counting for that long. A host without peers has samples only if it owns
/// `all_slices`, so that a lost tally is not mistaken for that.
pub(super) fn samples<'a>(
    participants: &[Participant<'a>],
    all_slices: u32,
) -> Vec<(&'a str, Vec<Sample>)> {
    let mut by_host: Vec<_> = participants
        .iter()
        .map(|participant| (participant.host, Vec::new()))
        .collect();

    for (window, &seconds) in WINDOWS_S.iter().enumerate() {
        let is_counting = |participant: &&Participant<'_>| window < participant.windows;
        let counting = participants.iter().filter(is_counting);
        let total = sum(counting.map(|participant| participant.side(window)));

        for (participant, (_, samples)) in participants.iter().zip(&mut by_host) {
            let has_peers = participant.slices < total.slices;
            if is_counting(&participant) && (has_peers || participant.slices == all_slices) {
                samples.push(sample(participant, window, seconds, total));
            }
        }
    }
    by_host
}

fn sample(participant: &Participant<'_>, window: usize, seconds: u16, total: Side) -> Sample {
    let own = participant.side(window);
    let with_margin = participant.count(window, |tally| &tally.served_with_margin);

    Sample {
        seconds,
        host: Side {
            served: with_margin.unwrap_or(0),
            ..own
        },
        served_without_margin: own.served,
        peers: Side {
            slices: total.slices - own.slices,
            served: total.served - own.served,
            tried: total.tried.zip(own.tried).map(|(all, own)| all - own),
        },
    }
}

fn sum(sides: impl Iterator<Item = Side>) -> Side {
    let mut total = Side {
        tried: Some(0),
        ..Side::default()
    };
    for side in sides {
        total.slices += side.slices;
        total.served += side.served;
        total.tried = total.tried.zip(side.tried).map(|(sum, more)| sum + more);
    }
    total
}
