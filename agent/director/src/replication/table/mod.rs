//! The records of one kernel map. [`observe`] updates them from this director's entries, and
//! [`install`] copies the others' into the map.

mod install;
mod observe;

use std::collections::BTreeMap;

use onemac_core::time::Time;

use super::kernel::{Key, Kind, State};
use super::record::Record;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// The record describes an entry of this director, so the kernel needs no copy.
    Own,
    Inherited,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    record: Record,
    origin: Origin,
    /// Whether the row has been found to fit. It then has precedence over new ones.
    is_admitted: bool,
    /// Whether the current reading has an entry for it.
    is_seen: bool,
}

#[derive(Debug)]
pub(super) struct Table {
    kind: Kind,
    rows: BTreeMap<Key, Row>,
    /// When the kernel's map is next compared with the rows.
    pub install_at: Option<Time>,
    /// Whether the elements that the previous agent left in the map have become rows.
    has_adopted: bool,
    /// When an open connection or a client last did not fit.
    pub overflowed_at: Option<Time>,
    /// The last use of each closing exception, according to the previous reading.
    closing: BTreeMap<Key, Time>,
    /// The last use of each open connection that is about to expire, likewise.
    expiring: BTreeMap<Key, Time>,
    pass: observe::Pass,
}

impl Table {
    pub fn new(kind: Kind) -> Self {
        Table {
            kind,
            rows: BTreeMap::new(),
            install_at: None,
            has_adopted: false,
            overflowed_at: None,
            closing: BTreeMap::new(),
            expiring: BTreeMap::new(),
            pass: observe::Pass::default(),
        }
    }

    pub fn get(&self, key: Key) -> Option<&Record> {
        self.rows.get(&key).map(|row| &row.record)
    }

    pub fn records(&self) -> impl Iterator<Item = (Key, Record)> {
        self.rows.iter().map(|(key, row)| (*key, row.record))
    }

    /// Stores another director's record, unless a newer one is known.
    pub fn merge(&mut self, now: Time, key: Key, record: Record) {
        let merged = match self.get(key) {
            Some(known) if known.expires_at > now => known.merged_with(record, &self.kind),
            _ => Some(record),
        };

        if let Some(record) = merged {
            self.store(key, record, Origin::Inherited);
            self.install_at = Some(now);
        }
    }

    pub fn expire(&mut self, now: Time) {
        self.rows.retain(|_, row| row.record.expires_at > now);
    }

    fn store(&mut self, key: Key, record: Record, origin: Origin) {
        let row = self.rows.entry(key).or_insert(Row {
            record,
            origin,
            is_admitted: false,
            is_seen: false,
        });
        row.record = record;
        row.origin = origin;
        row.is_seen = origin == Origin::Own;
    }

    /// Drops the least important rows of one origin, until at most `limit` are left.
    fn trim(&mut self, now: Time, origin: Origin, limit: usize) {
        let mut ranked = Vec::new();
        for (key, row) in self.rows.iter_mut().filter(|(_, row)| row.origin == origin) {
            let record = &row.record;
            let is_in_use = record.state >= State::HalfClosed && record.used_at.is_some();
            let rank = (is_in_use, record.state, row.is_admitted, record.expires_at);
            ranked.push((rank, *key));
            row.is_admitted = true;
        }
        if ranked.len() <= limit {
            return;
        }

        let excess = ranked.len() - limit;
        ranked.select_nth_unstable(excess - 1);
        for ((is_in_use, state, ..), key) in &ranked[..excess] {
            self.rows.remove(key);
            if *is_in_use && *state == State::Open {
                self.overflowed_at = Some(now);
            }
        }
    }
}
