//! The invariant: an open connection or a persistent client reaches the same real server through
//! whichever director owns its slice. Each exemption has its reason beside it.
//!
//! A promise lasts only as long as the directors remember its subject. With `direct`, that is 15
//! minutes after the last packet, and one minute if the client has closed its end or the director
//! has seen only one packet. One minute also applies to a connection that reuses the port of a
//! closed one while its slice moves away and back, all within a minute.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_director::replication::{Prediction, renewal_delay};

use crate::kernel::{Client, Slots};

/// Time for a report, a correction and the removal of the outdated entry, with a reading for each
/// and room for retries.
pub const REPORT_TIME: Duration = Duration::from_secs(10);

/// A client, with the port of a connection or with `None` for its persistence.
pub type Subject = (Client, Option<u16>);

#[derive(Clone, Copy, Debug)]
struct Promise {
    server: u32,
    made_at: Time,
    used_at: Time,
    /// An earlier use, for whose report there has been time.
    reported_use: Time,
    lifetime: Duration,
    /// The director that forwarded the last packet, unless it has failed since.
    carrier: Option<usize>,
    /// Whether it had followed the hash when that director failed, so that no other knows it.
    is_unknown: bool,
    /// Whether no director knows its last use: after a single packet, or after a restart.
    is_undated: bool,
    is_exempt: bool,
}

impl Promise {
    /// A failed director's persistent clients can be forgotten early, because their renewals are
    /// reported with a delay: a tenth of `persistence`, and at most 90 s.
    fn ends_at(&self, (_, port): Subject) -> Time {
        let end = self.used_at + self.lifetime;
        match (port, self.carrier) {
            (None, None) => end - renewal_delay(self.lifetime) - REPORT_TIME,
            _ => end,
        }
    }
}

#[derive(Default)]
pub struct Promises {
    promises: BTreeMap<Subject, Promise>,
    slots_changed_at: Time,
    /// When each persistent client last got a server.
    bound_at: BTreeMap<Client, Time>,
    pub violations: Vec<String>,
    /// Number of promises that were checked just after a move.
    pub checked_moves: usize,
}

/// A packet that a director has forwarded.
#[derive(Clone, Copy, Debug)]
pub struct Use {
    pub at: Time,
    pub director: usize,
    pub server: u32,
    pub lifetime: Duration,
}

impl Promises {
    /// Checks and renews a promise, or makes a new one. Returns whether the server has changed.
    pub fn record(&mut self, subject @ (client, port): Subject, packet: Use) -> bool {
        let old = self.promises.get(&subject).copied();
        let has_changed = old.is_some_and(|old| old.server != packet.server);

        let mut made_at = packet.at;
        if let Some(old) = old
            && !old.is_exempt
            && packet.at < old.ends_at(subject)
        {
            self.checked_moves += usize::from(old.carrier != Some(packet.director));
            if has_changed {
                self.violations
                    .push(format!("{subject:?}: {packet:?} breaks {old:?}"));
            } else if packet.at + REPORT_TIME < old.ends_at(subject) && !old.is_unknown {
                made_at = old.made_at;
            }
        }

        if port.is_none() && made_at == packet.at {
            self.bound_at.insert(client, packet.at);
            self.exempt(|(other, _), promise| other == client && promise.is_unknown);
        }
        let reported_use = match old {
            Some(old) if packet.at < old.used_at + REPORT_TIME => old.reported_use,
            Some(old) => old.used_at,
            None => packet.at,
        };
        let promise = Promise {
            server: packet.server,
            made_at,
            used_at: packet.at,
            reported_use,
            lifetime: packet.lifetime,
            carrier: Some(packet.director),
            is_unknown: false,
            is_undated: port.is_some()
                && old.is_none_or(|old| old.carrier != Some(packet.director)),
            is_exempt: false,
        };
        self.promises.insert(subject, promise);
        has_changed
    }

    pub fn server(&self, subject: Subject) -> Option<u32> {
        self.promises.get(&subject).map(|promise| promise.server)
    }

    pub fn end(&mut self, subject: Subject) {
        self.promises.remove(&subject);
    }

    /// A change cannot spare what no director knows.
    ///
    /// Directors share only what differs from the hash. After a director has failed or rebooted,
    /// its other connections and persistent clients are therefore unknown until they send again.
    /// Those that are still idle when the servers change follow the new hash.
    pub fn record_slot_change(&mut self, now: Time) {
        self.slots_changed_at = now;
        self.exempt(|_, promise| promise.is_unknown);
    }

    /// Nor can anything correct the outdated entries that a director brings back.
    ///
    /// A director that was cut off while the real servers changed has outdated entries. If it
    /// reconnects just as another director fails, it can misdirect the connections that have sent
    /// at most one packet since.
    pub fn record_reconnection(&mut self) {
        self.exempt(|_, promise| promise.is_unknown || promise.is_undated);
    }

    /// A new agent finds a failed director's connections in the kernel, but not their times.
    pub fn record_restart(&mut self) {
        for ((_, port), promise) in &mut self.promises {
            promise.is_undated |= port.is_some() && promise.carrier.is_none();
        }
    }

    /// Exempts what there was no time to report, when it is used through this director.
    ///
    /// Sharing takes up to five seconds, twice as long with packet loss, and longer on a director
    /// with more than about 50,000 connections. The time counts from a change of the slots, which
    /// includes each step of a slow start. It starts again for a persistent client that has just
    /// got another server, and for a new connection from the port of one that was shared.
    pub fn excuse_unreported(&mut self, now: Time, client: Client, director: usize) {
        let changed_at = self.changed_at(client);
        self.exempt(|(other, _), promise| {
            let is_recent = now < promise.made_at.max(changed_at) + REPORT_TIME;
            other == client && promise.carrier != Some(director) && is_recent
        });
    }

    /// The packets of a failed director's last seconds may not have been reported, so they do not
    /// restart the idle timeouts. Its newest promises may not have been shared at all.
    pub fn record_failure(&mut self, now: Time, director: usize, slots: Slots) {
        let mut promises = std::mem::take(&mut self.promises);
        for ((client, _), promise) in &mut promises {
            if promise.carrier == Some(director) {
                if now < promise.used_at + REPORT_TIME {
                    promise.used_at = promise.reported_use;
                }
                promise.carrier = None;
                promise.is_unknown = slots.predict(*client, promise.server) == Prediction::Right;
                promise.is_exempt |=
                    now < promise.made_at.max(self.changed_at(*client)) + REPORT_TIME;
            }
        }
        self.promises = promises;
    }

    fn changed_at(&self, client: Client) -> Time {
        let bound_at = self.bound_at.get(&client).copied().unwrap_or_default();
        bound_at.max(self.slots_changed_at)
    }

    fn exempt(&mut self, applies: impl Fn(Subject, &Promise) -> bool) {
        for (subject, promise) in &mut self.promises {
            promise.is_exempt |= applies(*subject, promise);
        }
    }
}
