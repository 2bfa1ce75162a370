//! Compares this director's entries with the records. The more recently used of the two is right.

use std::collections::BTreeMap;
use std::mem::take;

use onemac_core::time::Time;

use super::{Origin, Row, Table};
use crate::replication::kernel::{Entry, Key, Kind, Prediction, State};
use crate::replication::record::{Record, TOLERANCE};
use crate::replication::{IDLE_TIMEOUT, SHORT_TIMEOUT};

/// What has been found so far in the current reading.
#[derive(Debug, Default)]
pub(super) struct Pass {
    news: Vec<(Key, Record)>,
    outdated: Vec<Entry>,
    closing: BTreeMap<Key, Time>,
    expiring: BTreeMap<Key, Time>,
}

/// The result of a reading.
pub struct Findings {
    /// Records for the other directors.
    pub news: Vec<(Key, Record)>,
    /// Entries of connections that have since been closed or replaced on another director.
    pub outdated: Vec<Entry>,
}

enum Verdict {
    Report,
    Outdated,
    Unchanged,
}

impl Table {
    /// Processes one entry of a reading.
    pub fn observe(&mut self, now: Time, entry: &Entry) {
        let entry = &self.with_last_use(now, *entry);
        let is_exception = entry.prediction == Prediction::Wrong;
        let known = self.rows.get(&entry.key).copied();
        if known.is_none() && !is_exception {
            return;
        }

        let mut seen = Record::of_entry(entry, &self.kind);
        if entry.state == State::Closing && is_exception {
            seen.state = self.closing_state(entry);
        }
        let Some(row) = known else {
            self.report(entry.key, seen);
            return;
        };

        match self.judge(now, &row, &seen, entry.prediction) {
            Verdict::Report => {
                seen.revision = row.record.revision.saturating_add(1);
                self.report(entry.key, seen);
                if row.origin == Origin::Inherited && !self.kind.is_clients() {
                    self.install_at = Some(now);
                }
            }
            Verdict::Outdated if self.kind == Kind::Direct => self.pass.outdated.push(*entry),
            Verdict::Outdated => self.install_at = Some(now),
            Verdict::Unchanged if self.is_own(&row, &seen) => {
                self.store(entry.key, row.record, Origin::Own);
            }
            Verdict::Unchanged => {}
        }
    }

    /// Ends a reading, and keeps at most `limit` records of this director's entries.
    pub fn finish_reading(&mut self, now: Time, limit: usize) -> Findings {
        let Pass {
            mut news,
            outdated,
            closing,
            expiring,
        } = take(&mut self.pass);
        self.closing = closing;
        self.expiring = expiring;

        // A missing entry proves nothing: listings skip some, and other programs flush tables.
        for row in self.rows.values_mut() {
            let is_seen = take(&mut row.is_seen);
            if row.origin == Origin::Own && row.record.state == State::Open && !is_seen {
                row.origin = Origin::Inherited;
                self.install_at = Some(now);
            }
        }

        // Even a record that does not fit must replace the one that the peers have.
        self.trim(now, Origin::Own, limit);
        news.retain(|(key, record)| record.revision > 0 || self.rows.contains_key(key));
        Findings { news, outdated }
    }

    fn judge(&self, now: Time, row: &Row, seen: &Record, prediction: Prediction) -> Verdict {
        let known = &row.record;
        let is_own = row.origin == Origin::Own;

        // Conntrack does not say when a connection was closed, so its port may be in use elsewhere.
        if seen.state == State::Closed && !is_own {
            return Verdict::Unchanged;
        }

        let is_other_server = seen.server != known.server;
        if seen.used_at.is_none() {
            let latest_possible_use = seen.expires_at - SHORT_TIMEOUT;
            let is_older = known.used_at > Some(latest_possible_use + TOLERANCE);
            return if is_other_server && is_older && !is_own {
                Verdict::Outdated
            } else {
                Verdict::Unchanged
            };
        }

        if !is_own && seen.used_at < known.used_at {
            let was_closed_elsewhere = seen.state == State::Open && known.state != State::Open;
            return if is_other_server || was_closed_elsewhere {
                Verdict::Outdated
            } else {
                Verdict::Unchanged
            };
        }

        let was_closed_here = known.state == State::Open && seen.state != State::Open;
        let has_changed = seen.state != known.state || known.needs_renewal(now, seen, &self.kind);
        if is_other_server || was_closed_here || (has_changed && prediction == Prediction::Wrong) {
            Verdict::Report
        } else {
            Verdict::Unchanged
        }
    }

    /// Returns whether an entry makes a copy of its record unnecessary.
    fn is_own(&self, row: &Row, seen: &Record) -> bool {
        if seen.server != row.record.server {
            return false;
        }

        // After a restart, a director gets its own records back from its peers.
        let has_returned = !self.kind.is_clients() && !row.record.outlasts(seen);
        row.origin == Origin::Own || has_returned
    }

    /// Remembers an idle connection's last use through its last minute, when the kernel hides it.
    fn with_last_use(&mut self, now: Time, mut entry: Entry) -> Entry {
        let is_expiring = entry.state == State::Open && entry.expires_at < now + 2 * SHORT_TIMEOUT;
        if self.kind != Kind::Direct || !is_expiring {
            return entry;
        }

        if let Some(&used_at) = self.expiring.get(&entry.key)
            && entry.expires_at.since(used_at).abs_diff(IDLE_TIMEOUT) < TOLERANCE
        {
            entry.used_at = Some(used_at);
        }
        if let Some(used_at) = entry.used_at {
            self.pass.expiring.insert(entry.key, used_at);
        }
        entry
    }

    /// Tells a half-closed connection from the many that have ended, by its further packets.
    fn closing_state(&mut self, entry: &Entry) -> State {
        let used_at = entry.used_at.unwrap_or_default();
        self.pass.closing.insert(entry.key, used_at);

        let previous_use = self.closing.get(&entry.key);
        let has_sent_more = previous_use.is_some_and(|previous| used_at > *previous + TOLERANCE);
        let known_state = self.get(entry.key).map(|record| record.state);
        if has_sent_more || known_state == Some(State::HalfClosed) {
            State::HalfClosed
        } else {
            State::Closing
        }
    }

    fn report(&mut self, key: Key, record: Record) {
        self.store(key, record, Origin::Own);
        self.pass.news.push((key, record));
    }
}
