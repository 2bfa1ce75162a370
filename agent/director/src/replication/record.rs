//! What the directors know about one connection or persistent client, and which of two versions of
//! that is the newer one.

use std::time::Duration;

use onemac_core::time::Time;

use super::kernel::{Element, Entry, Kind, State};

/// Times that differ by less are the same time, measured twice.
pub const TOLERANCE: Duration = Duration::from_millis(500);
/// A delayed message makes a use seem later than it was, so closer uses are ordered by revision.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Longest time for which a further use of a shared entry goes unreported.
const MAX_RENEWAL_DELAY: Duration = Duration::from_secs(90);
/// Time allowed for noticing that a renewal is due, and for delivering it.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5);

/// Returns how long a record with this lifetime may lag behind its entry.
pub fn renewal_delay(lifetime: Duration) -> Duration {
    MAX_RENEWAL_DELAY.min(lifetime / 10)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub server: u32,
    pub state: State,
    /// Time of the last packet. A record without one only fills gaps.
    pub used_at: Option<Time>,
    pub expires_at: Time,
    /// One more than in the record that its author has replaced with it.
    pub revision: u32,
}

impl Record {
    pub fn of_entry(entry: &Entry, kind: &Kind) -> Self {
        // A copy must outlast a use that is not reported yet. A client's copy cannot, because it
        // shares the map with the packets, where a later expiry means a later use.
        let extra = match entry.used_at {
            Some(used_at) if !kind.is_clients() => {
                renewal_delay(entry.expires_at.since(used_at)) + RENEWAL_MARGIN
            }
            _ => Duration::ZERO,
        };

        Record {
            server: entry.server,
            state: entry.state,
            used_at: entry.used_at,
            expires_at: entry.expires_at + extra,
            revision: 0,
        }
    }

    pub fn undated(element: Element) -> Self {
        Record {
            server: element.server,
            state: State::Open,
            used_at: None,
            expires_at: element.expires_at,
            revision: 0,
        }
    }

    pub fn element(&self) -> Element {
        Element {
            server: self.server,
            expires_at: self.expires_at,
        }
    }

    /// Returns the record that replaces this one when `other` arrives, if any does.
    pub fn merged_with(&self, other: Record, kind: &Kind) -> Option<Record> {
        let is_same_connection = self.server == other.server && !kind.is_clients();
        let expires_at = self.expires_at.max(other.expires_at);

        match (self.used_at, other.used_at) {
            (Some(ours), Some(theirs)) => {
                let is_close = ours < theirs + MAX_DELAY && theirs < ours + MAX_DELAY;
                let is_newer = if is_close && self.revision != other.revision {
                    other.revision > self.revision
                } else if self.server == other.server && self.state == other.state {
                    theirs > ours + TOLERANCE
                } else {
                    theirs > ours
                };
                is_newer.then_some(other)
            }
            (None, Some(_)) if is_same_connection && other.state == State::Open => Some(Record {
                expires_at,
                ..other
            }),
            (None, Some(_)) => Some(other),
            (_, None) if is_same_connection && other.outlasts(self) => Some(Record {
                expires_at,
                ..*self
            }),
            (_, None) => None,
        }
    }

    pub fn outlasts(&self, other: &Record) -> bool {
        self.expires_at > other.expires_at + TOLERANCE
    }

    /// Returns whether it is time to report `seen`, which has the same server.
    pub fn needs_renewal(&self, now: Time, seen: &Record, kind: &Kind) -> bool {
        let Some(reported) = self.used_at else {
            // A client's entry may be nothing but the copy of this record.
            return !kind.is_clients() || seen.outlasts(self);
        };

        let delay = renewal_delay(self.expires_at.since(reported));
        seen.used_at > Some(reported + TOLERANCE) && now >= reported + delay
    }
}
