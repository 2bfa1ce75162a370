//! Renumbers reports and incarnations so that equivalent states become equal.
//!
//! A receiver only compares a report's stamp with earlier stamps of the same sender, and echoes it
//! as an acknowledgement. Each link can therefore have its own sequence numbers, of which only the
//! order matters. The sender's [`SentReports`] translates an acknowledgement back into the number
//! that its agent used.
//!
//! States that differ only in how many reports were sent earlier are equivalent, because a host's
//! next report is always ordered after all previous ones: it has a higher sequence number or a
//! later incarnation.

use onemac_core::report::Stamp;
use serde::Serialize;

use crate::network::{HostIndex, Link, MAX_HOSTS, MAX_LINKS};

/// The number of the latest report that a link has delivered. It exceeds the number of live reports
/// on a link.
///
/// Counting from that report, and not from the oldest, keeps the receiver's state the same when an
/// old report is forgotten, so that fewer host states have to be stored.
const ANCHOR: u64 = 16;

/// A number that a host or a report stores, and that may still be compared with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reference {
    /// An incarnation of a host.
    Incarnation(HostIndex, u64),
    /// A report on a link.
    Report(Link, Stamp),
}

/// The live incarnations and reports of one state, which determine the new numbers.
#[derive(Debug, Default)]
pub struct Numbering {
    /// For each host, its live incarnations in ascending order.
    incarnations: [Vec<u64>; MAX_HOSTS],
    /// For each link, its live reports in ascending order.
    reports: [Vec<Stamp>; MAX_LINKS],
    /// For each link, the latest report that the receiver has.
    delivered: [Stamp; MAX_LINKS],
}

impl Numbering {
    /// Replaces the live incarnations and reports.
    pub fn reset<'a>(
        &mut self,
        live: impl Iterator<Item = &'a Reference>,
        delivered: [Stamp; MAX_LINKS],
    ) {
        self.delivered = delivered;
        self.incarnations.iter_mut().for_each(Vec::clear);
        self.reports.iter_mut().for_each(Vec::clear);

        for &reference in live {
            let (host, incarnation) = match reference {
                Reference::Incarnation(host, incarnation) => (host, incarnation),
                Reference::Report(link, stamp) => {
                    if stamp.seq > 0 {
                        insert_sorted(&mut self.reports[link.index()], stamp);
                    }
                    (link.from, stamp.incarnation)
                }
            };

            if incarnation > 0 {
                insert_sorted(&mut self.incarnations[usize::from(host)], incarnation);
            }
        }
    }

    /// Returns the live reports on a link.
    pub fn live_reports(&self, link: Link) -> &[Stamp] {
        &self.reports[link.index()]
    }

    /// Returns the new number of a live incarnation. Zero is left unchanged.
    pub fn incarnation(&self, host: HostIndex, incarnation: u64) -> u64 {
        self.incarnations[usize::from(host)]
            .iter()
            .filter(|&&live| live <= incarnation)
            .count() as u64
    }

    /// Returns the new stamp of a live report. Zero is left unchanged.
    pub fn stamp(&self, link: Link, stamp: Stamp) -> Stamp {
        let delivered = self.delivered[link.index()];
        let rank = |seq| self.rank(link, Stamp { seq, ..stamp });

        let seq = match stamp.seq {
            0 => 0,
            seq if delivered.incarnation == stamp.incarnation && delivered.seq > 0 => {
                ANCHOR + rank(seq) - rank(delivered.seq)
            }
            seq => rank(seq),
        };
        Stamp {
            incarnation: self.incarnation(link.from, stamp.incarnation),
            seq,
        }
    }

    /// Returns the number of a link's live reports of the same incarnation, up to this one.
    fn rank(&self, link: Link, stamp: Stamp) -> u64 {
        let reports = self.live_reports(link).iter();
        reports
            .filter(|live| live.incarnation == stamp.incarnation && live.seq <= stamp.seq)
            .count() as u64
    }
}

fn insert_sorted<T: Ord>(set: &mut Vec<T>, value: T) {
    if let Err(position) = set.binary_search(&value) {
        set.insert(position, value);
    }
}

/// The reports on one link that may still be acknowledged, oldest first. Each has its stamp on the
/// link and the sequence number that the sender's agent gave it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SentReports(Vec<(Stamp, u64)>);

impl SentReports {
    /// Records a report that the agent sends, and returns its stamp on the link.
    pub fn send(&mut self, stamp: Stamp) -> Stamp {
        let previous = self
            .0
            .last()
            .filter(|(last, _)| last.incarnation == stamp.incarnation);
        let on_link = Stamp {
            seq: previous.map_or(1, |(last, _)| last.seq + 1),
            ..stamp
        };
        self.0.push((on_link, stamp.seq));
        on_link
    }

    /// Translates an acknowledgement from the link's numbers to the agent's.
    pub fn translate(&self, ack: Stamp) -> Stamp {
        let sent = self.0.iter().find(|(on_link, _)| *on_link == ack);
        assert!(
            sent.is_some() || ack.seq == 0,
            "{ack:?} acknowledges none of {self:?}"
        );
        Stamp {
            seq: sent.map_or(0, |&(_, seq)| seq),
            ..ack
        }
    }

    /// Drops the reports that are no longer live, and gives the others their new stamps on the
    /// link.
    pub fn renumber(&mut self, link: Link, numbering: &Numbering) {
        self.0
            .retain(|(on_link, _)| numbering.live_reports(link).contains(on_link));
        self.0
            .iter_mut()
            .for_each(|(on_link, _)| *on_link = numbering.stamp(link, *on_link));
    }

    /// Returns the agent's sequence numbers of the reports of one incarnation. Those of earlier
    /// incarnations no longer matter, and are reset.
    pub fn agent_numbers(&mut self, incarnation: u64) -> Vec<&mut u64> {
        let mut current = Vec::new();
        for (on_link, seq) in &mut self.0 {
            if on_link.incarnation == incarnation {
                current.push(seq);
            } else {
                *seq = 1;
            }
        }
        current
    }
}
