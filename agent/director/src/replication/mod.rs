//! Lets every director forward a connection or a persistent client to the same real server.
//!
//! The hash does that for most. For the exceptions, all directors hold the same records, and the
//! most recent use of a key decides its server.
//!
//! An *exception* is a connection or client that stays on a server which the hash no longer
//! selects. A `Replica` takes the time, messages and readings of the kernel, and returns messages
//! and edits, which `agent/src/director/replication` carries out. It follows five rules:
//!
//! 1. **Report exceptions.** A director makes a record of each kernel entry whose server differs
//!    from the hash, now or once all servers are healthy. It reports when the connection closes,
//!    and renews the record after further use. Every packet restarts its entry's timeout, so the
//!    remaining lifetime tells when the entry was last used.
//! 2. **The latest use wins.** An entry that contradicts a record and was used later replaces it,
//!    even if the entry is no exception. If the record is later, the director drops its entry. This
//!    corrects reused ports and reassigned clients.
//! 3. **Silence removes nothing.** A record ends only by expiring, by being replaced, or for lack
//!    of room. A failed reading, or a peer that has just rebooted, therefore does no harm.
//! 4. **Every peer gets every record.** Batches are repeated until they are acknowledged. A peer
//!    that appears or restarts is sent all records, including those of directors that are gone.
//! 5. **A returning director waits.** It reports its health as pending until it has installed each
//!    serving peer's records, has the same slots, and considers the same servers down. `briefing`
//!    limits that wait. Beside IPVS, which sends no digest, the director waits the whole time.
//!
//! No rule asks who owns a slice. IPv6 keys would not reveal that, and the owner changes while
//! messages are in transit.
//!
//! A connection to a `local` server also becomes an exception when its slice has moved, so that the
//! new owner leaves it alone. `exceptions` has the further cases.
//!
//! The last use is unknown for a connection that has sent only one packet, and for the inherited
//! connections that a restarted agent finds in the kernel. Such a record fills a gap, but never
//! replaces another server.
//!
//! The rules make two assumptions:
//!
//! - Clocks keep running. After a virtual machine was paused with its clocks, its entries seem
//!   newer by the length of the pause. That matters only for a key that got another server during
//!   the pause, and has been idle since.
//! - Conntrack does not reveal the last use, so a `nat` connection counts as used for as long as it
//!   is open there. If a director has missed its end and the port is reused elsewhere, two
//!   directors report it. Each keeps forwarding by its own entry.

pub mod briefing;
mod exceptions;
mod kernel;
mod link;
mod message;
mod record;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;

pub use self::kernel::{
    Edit, Element, Endpoint, Entry, Key, Kind, Map, Prediction, Reading, ServiceReading, State,
};
use self::link::{Batch, Link};
pub use self::message::{Message, SentRecord};
pub use self::record::{TOLERANCE, renewal_delay};
use self::table::Table;

/// How long an open connection is remembered after its last packet.
pub const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
/// The same for a connection that is closing, or has sent only one packet.
pub const SHORT_TIMEOUT: Duration = Duration::from_mins(1);
/// What a [`Replica`]'s clock must show at least, so that it can express uses before the last boot.
pub const CLOCK_OFFSET: Duration = Duration::from_hours(365 * 24);
/// Time after an overflow at which the dropped records are requested again.
const OVERFLOW_RETRY: Duration = Duration::from_mins(1);
/// Time after which a failed installation is repeated.
const INSTALL_RETRY: Duration = Duration::from_millis(500);

/// Maximum numbers of records for each map.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Records of this director's entries.
    pub own: usize,
    /// Records from all other directors together.
    pub inherited: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            own: 50_000,
            // The kernel's map has 65,536 places, and frees those of expired elements late.
            inherited: 65_000,
        }
    }
}

/// Another director that is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its incarnation.
    pub incarnation: u64,
    /// Its state.
    pub state: HostState,
    /// Whether it is known to take part. After a restart of this agent, that is unknown until the
    /// peer's first report.
    pub replicates: bool,
}

/// What a [`Replica`] asks its driver to do.
#[derive(Debug, Default)]
pub struct Actions {
    /// Messages to send, each with its receiver.
    pub messages: Vec<(String, Message)>,
    /// Whether to bring the next reading forward.
    pub wants_reading: bool,
    /// The ID of a briefing that is now complete.
    pub briefed: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct LastReading {
    started_at: Time,
    slots: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct BriefingRequest {
    id: Time,
    ends_at: Time,
}

/// One director's part in replication.
#[derive(Debug)]
pub struct Replica {
    limits: Limits,
    tables: BTreeMap<Map, Table>,
    peers: BTreeMap<String, Peer>,
    /// One for each peer that replicates.
    links: BTreeMap<String, Link>,
    last_reading: Option<LastReading>,
    briefing: Option<BriefingRequest>,
    /// When the records that did not fit were last requested again.
    overflow_retried_at: Option<Time>,
    actions: Actions,
}

impl Replica {
    /// Creates a replica, which first looks for what the previous agent has inherited.
    pub fn new(now: Time, limits: Limits) -> Self {
        let mut replica = Replica {
            limits,
            tables: BTreeMap::new(),
            peers: BTreeMap::new(),
            links: BTreeMap::new(),
            last_reading: None,
            briefing: None,
            overflow_retried_at: None,
            actions: Actions::default(),
        };

        for is_ipv6 in [false, true] {
            for kind in [Kind::Direct, Kind::Nat] {
                replica.table(&Map { kind, is_ipv6 }).install_at = Some(now);
            }
        }
        replica
    }

    /// Records which peers are alive. One that has appeared is sent all records.
    pub fn set_peers(&mut self, now: Time, peers: BTreeMap<String, Peer>) {
        let mut old_links = take(&mut self.links);
        for (name, peer) in peers.iter().filter(|(_, peer)| peer.replicates) {
            let known = self.peers.get(name);
            let is_same = known.is_some_and(|known| known.incarnation == peer.incarnation);
            let link = match old_links.remove(name) {
                Some(link) if is_same => link,
                _ => Link::new(now),
            };
            self.links.insert(name.clone(), link);
        }
        self.peers = peers;
    }

    /// Starts to find out whether this director would forward every client as its peers do.
    pub fn request_briefing(&mut self, now: Time, id: Time) {
        let ends_at = now + briefing::MAX_WAIT;
        self.briefing = Some(BriefingRequest { id, ends_at });

        for link in self.links.values_mut() {
            link.request_confirmation(now);
        }
        for table in self.tables.values_mut() {
            table.install_at = Some(now);
        }
    }

    /// Processes a message that arrived at `now`.
    pub fn receive(&mut self, now: Time, from: &str, message: Message) {
        match (message, self.links.get_mut(from)) {
            (
                Message::Records {
                    batch,
                    map,
                    records,
                },
                _,
            ) => {
                let table = self.table(&map);
                for sent in records {
                    let (key, record) = sent.received(now);
                    table.merge(now, key, record);
                }

                let reply = Message::Received { batch };
                self.actions.messages.push((from.to_owned(), reply));
            }
            (Message::Received { batch }, Some(link)) => link.record_acknowledgement(batch),
            (Message::Query { session, id }, Some(link)) => link.record_query(session, id),
            (Message::Complete { id, slots }, Some(link)) => {
                self.actions.wants_reading |= link.record_reply(now, id, slots);
            }
            (_, None) => {}
        }
    }

    /// Processes a successful reading. Returns the `direct` connections that this director must
    /// forget, because its own entries take precedence over inherited ones.
    pub fn record_reading(&mut self, now: Time, mut reading: Reading) -> Vec<(Map, Entry)> {
        for table in self.tables.values_mut() {
            table.expire(now);
        }

        let previous = self.last_reading.map(|last| last.started_at);
        for service in &mut reading.services {
            let map = service.map.clone();
            exceptions::resolve_unknown(service, self.table(&map), previous);
            exceptions::add_connections_of_clients(service);
            self.observe(now, &map, &service.connections);

            exceptions::add_clients_of_connections(service, self.table(&map));
            self.observe(now, &service.client_map(), &service.clients);
        }

        self.last_reading = Some(LastReading {
            started_at: reading.started_at,
            slots: reading.slots,
        });
        self.finish_reading(now)
    }

    /// Returns the maps that the driver should read and [reconcile](Self::reconcile).
    pub fn due_maps(&self, now: Time) -> Vec<Map> {
        self.tables
            .iter()
            .filter(|(_, table)| table.install_at.is_some_and(|at| at <= now))
            .map(|(map, _)| map.clone())
            .collect()
    }

    /// Returns the edits for a map that has these elements.
    pub fn reconcile(
        &mut self,
        now: Time,
        map: &Map,
        elements: &BTreeMap<Key, Element>,
    ) -> Vec<Edit> {
        let limit = self.limits.inherited;
        self.table(map).reconcile(now, elements, limit)
    }

    /// Records that a map could not be read or edited.
    pub fn record_failed_install(&mut self, now: Time, map: &Map) {
        self.table(map).install_at = Some(now + INSTALL_RETRY);
    }

    /// Returns what is to be done now. Call it after every input, and several times a second.
    pub fn poll(&mut self, now: Time) -> Actions {
        self.retry_after_overflow(now);
        self.queue_all_records();
        self.finish_briefing(now);

        for (name, link) in &mut self.links {
            let mut messages = link.due_batches(now);
            if let Some(reading) = self.last_reading {
                messages.extend(link.due_reply(reading.slots));
                if link.confirmation.is_none() || self.briefing.is_some() {
                    messages.extend(link.due_query(now));
                }
            }

            for message in messages {
                self.actions.messages.push((name.clone(), message));
            }
        }
        take(&mut self.actions)
    }

    /// Returns whether some open connections or clients are not shared, for lack of room.
    pub fn is_overflowing(&self) -> bool {
        self.tables
            .values()
            .any(|table| table.overflowed_at.is_some())
    }

    /// Returns the IDs of the servers that have a shared connection through any director.
    pub fn servers_in_use(&self) -> BTreeSet<u32> {
        let mut servers = BTreeSet::new();
        for (map, table) in &self.tables {
            if !map.kind.is_clients() {
                servers.extend(table.records().map(|(_, record)| record.server));
            }
        }
        servers
    }

    fn table(&mut self, map: &Map) -> &mut Table {
        self.tables
            .entry(map.clone())
            .or_insert_with(|| Table::new(map.kind.clone()))
    }

    fn observe(&mut self, now: Time, map: &Map, entries: &[Entry]) {
        let table = self.table(map);
        for entry in entries {
            table.observe(now, entry);
        }
    }

    fn finish_reading(&mut self, now: Time) -> Vec<(Map, Entry)> {
        let mut outdated = Vec::new();
        for (map, table) in &mut self.tables {
            let findings = table.finish_reading(now, self.limits.own);
            outdated.extend(
                findings
                    .outdated
                    .into_iter()
                    .map(|entry| (map.clone(), entry)),
            );

            let batches = Batch::split(map, &findings.news);
            for link in self.links.values_mut() {
                link.enqueue(&batches);
            }
        }
        outdated
    }

    /// Queues all records, including the inherited ones, for the peers that may lack any.
    fn queue_all_records(&mut self) {
        if !self.links.values().any(|link| link.needs_all) {
            return;
        }

        let mut batches = Vec::new();
        for (map, table) in &self.tables {
            let records: Vec<_> = table.records().collect();
            batches.extend(Batch::split(map, &records));
        }

        for link in self.links.values_mut().filter(|link| link.needs_all) {
            link.replace_queue(&batches);
        }
    }

    /// Requests all records periodically, until they have fitted for a whole period.
    fn retry_after_overflow(&mut self, now: Time) {
        if !self.is_overflowing() {
            self.overflow_retried_at = None;
            return;
        }
        let retried_at = *self.overflow_retried_at.get_or_insert(now);
        if now < retried_at + OVERFLOW_RETRY {
            return;
        }

        self.overflow_retried_at = Some(now);
        for table in self.tables.values_mut() {
            table
                .overflowed_at
                .take_if(|at| *at + TOLERANCE < retried_at);
        }
        for link in self.links.values_mut() {
            link.request_all(now);
        }
    }

    fn finish_briefing(&mut self, now: Time) {
        let Some(request) = self.briefing else { return };

        let mut serving = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.state.is_serving());
        let is_installed = self.due_maps(now + INSTALL_RETRY).is_empty();
        if is_installed && serving.all(|(name, _)| self.agrees_with(name)) {
            self.actions.briefed = Some(request.id);
            self.briefing = None;
        } else if now >= request.ends_at {
            self.briefing = None;
        }
    }

    /// Returns whether this director has the same digest as a peer, has its records, and has
    /// compared its own entries with those records.
    fn agrees_with(&self, peer: &str) -> bool {
        let confirmation = self.links.get(peer).and_then(|link| link.confirmation);
        let (Some(confirmation), Some(reading)) = (confirmation, self.last_reading) else {
            return false;
        };

        let has_same_digest = reading.slots.is_some() && reading.slots == confirmation.slots;
        has_same_digest && reading.started_at >= confirmation.at
    }
}
