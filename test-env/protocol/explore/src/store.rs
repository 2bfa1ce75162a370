//! Interns all host states and reports that a search has encountered.
//!
//! A world state consists of little more than indices into this store, and the result of each event
//! on a host state is computed only once.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::view::{Cluster, View, ViewId};

use crate::config::Config;
use crate::fingerprint::Fingerprinter;
use crate::host::{Host, HostEvent, KernelRequest, Message, includes_slice};
use crate::invariants::Violation;
use crate::network::{Link, MAX_HOSTS, MAX_LINKS, index_of};
use crate::numbering::{Numbering, Reference};

/// Initial limit on the number of stored host states, which corresponds to a few gigabytes.
const MAX_STORED_HOSTS: usize = 300_000;

/// Placeholder for any report that its receiver would ignore as stale.
pub const STALE: u32 = u32::MAX - 1;

/// Properties of a host that the invariants and the possible next steps depend on.
#[derive(Clone, Copy, Debug)]
pub struct HostProperties {
    /// Whether an agent is running.
    pub has_agent: bool,
    /// Whether the agent is running and not paused.
    pub is_awake: bool,
    /// Whether the agent's timer is due.
    pub is_timer_due: bool,
    /// Whether the kernel replied while the agent was paused.
    pub has_kernel_reply: bool,
    /// The kernel's oldest pending request, if any.
    pub pending_request: Option<PendingRequest>,
    /// Whether the kernel accepts the slice.
    pub accepts: bool,
    /// For each host, whether the kernel relays the slice to it.
    pub relays_to: [bool; MAX_HOSTS],
    /// Whether the kernel accepts packets that another host relays.
    pub accepts_relayed: bool,
    /// Whether the agent agrees with all hosts that it knows of and no slice is moving.
    pub is_settled: bool,
    /// Whether the kernel accepts the slice although its agent does not claim it.
    pub accepts_unclaimed: bool,
}

/// Properties of a request that a kernel has not handled yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingRequest {
    /// Whether it changes slice states, and is not just a renewal.
    pub is_change: bool,
    /// Whether it has reached the maximum delay.
    pub is_overdue: bool,
}

/// An interned host state, with its derived properties and the reports that it refers to.
struct StoredHost {
    fingerprint: u64,
    host: Host,
    properties: HostProperties,
    references: Vec<Reference>,
    /// The last report that the agent received from each peer.
    received: [Stamp; MAX_HOSTS],
}

/// An interned report, with the reports that it refers to.
struct StoredReport {
    fingerprint: u64,
    message: Message,
    references: Vec<Reference>,
}

/// Result of an event on a host.
#[derive(Debug)]
pub struct Transition {
    /// Index of the host state after the event.
    pub host: u32,
    /// Reports that the host sent, in order, each with its link.
    pub sent: Vec<(Link, u32)>,
    /// An event that should only occur as the result of a fault, if there was one.
    pub fault_event: Option<String>,
    /// Log of the agent's decisions, if requested.
    pub trace: Vec<String>,
}

/// A cheap hasher for keys that need little mixing: fingerprints are already random, and indices
/// are small integers.
#[derive(Default)]
pub struct FastHasher(u64);

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| self.write_u64(byte.into()));
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(number.into());
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ mixed >> 32;
    }

    fn write_u128(&mut self, fingerprint: u128) {
        self.0 = fingerprint as u64;
    }
}

/// A map with the fast hasher.
type Map<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;

/// Interned host states and reports, and a cache of the transitions between them.
pub struct Store {
    /// Parameters of the exploration.
    pub config: Config,
    cluster: Cluster,
    fingerprinter: Fingerprinter,
    hosts: Vec<StoredHost>,
    host_indices: Map<u128, u32>,
    /// Current limit on the number of stored host states.
    max_hosts: usize,
    reports: Vec<StoredReport>,
    report_indices: Map<u128, u32>,
    views: RefCell<HashMap<ViewId, View>>,
    transitions: Vec<Result<Transition, Violation>>,
    transition_indices: Map<(u32, HostEvent), u32>,
    /// Whether transitions log the agents' decisions.
    tracing: bool,
    /// The numbering of the state that is being renumbered.
    numbering: Numbering,
    /// The result of renumbering a host, by its index, whether time advances, and a digest of its
    /// new numbers.
    renumbered_hosts: Map<(u32, bool, u64), u32>,
    /// The result of renumbering a report, by its index and a digest of its new numbers.
    renumbered_reports: Map<(u32, u64), u32>,
}

impl Store {
    /// Creates an empty store. `tracing` enables logging of the agents' decisions.
    pub fn new(config: Config, tracing: bool) -> Self {
        Store {
            fingerprinter: Fingerprinter::new(&config),
            cluster: config.cluster(),
            config,
            hosts: Vec::new(),
            host_indices: Map::default(),
            max_hosts: MAX_STORED_HOSTS,
            reports: Vec::new(),
            report_indices: Map::default(),
            views: RefCell::default(),
            transitions: Vec::new(),
            transition_indices: Map::default(),
            tracing,
            numbering: Numbering::default(),
            renumbered_hosts: Map::default(),
            renumbered_reports: Map::default(),
        }
    }

    /// Once the limit on host states is reached, discards everything except the hosts and reports
    /// that `worlds` refer to.
    pub fn collect_garbage<'w>(
        &mut self,
        worlds: impl Iterator<Item = (&'w mut [u32], impl Iterator<Item = &'w mut u32>)>,
    ) {
        if self.hosts.len() < self.max_hosts {
            return;
        }

        let before = std::mem::replace(self, Store::new(self.config.clone(), self.tracing));
        self.views = before.views;
        for (hosts, reports) in worlds {
            for host in hosts {
                *host = self.intern_host(before.hosts[*host as usize].host.clone());
            }
            for report in reports.filter(|report| **report != STALE) {
                *report = self.intern_report(before.reports[*report as usize].message.clone());
            }
        }

        self.max_hosts = self.max_hosts.max(self.hosts.len() * 2);
    }

    /// Returns the fingerprint of a host.
    pub fn host_fingerprint(&self, host: u32) -> u64 {
        self.hosts[host as usize].fingerprint
    }

    /// Returns the fingerprint of a report.
    pub fn report_fingerprint(&self, report: u32) -> u64 {
        if report == STALE {
            0
        } else {
            self.reports[report as usize].fingerprint
        }
    }

    /// Returns the derived properties of a host.
    pub fn properties(&self, host: u32) -> HostProperties {
        self.hosts[host as usize].properties
    }

    /// Interns a host state and returns its index.
    pub fn intern_host(&mut self, host: Host) -> u32 {
        let fingerprint = self.fingerprinter.host(&host, &self.config);
        if let Some(&index) = self.host_indices.get(&fingerprint) {
            return index;
        }

        let mut references = host.references();
        let mut received = [Stamp::default(); MAX_HOSTS];
        if let Some(node) = &host.node {
            if let Some(view) = node.view() {
                self.intern_view(view);
            }
            for (report, stamp) in node.peer_reports() {
                received[usize::from(index_of(&report.host))] = stamp;
                self.add_view_members(report, &mut references);
            }
        }
        references.sort_unstable();
        references.dedup();

        let index = self.hosts.len() as u32;
        let properties = properties(&host, &self.config);
        self.hosts.push(StoredHost {
            fingerprint: fingerprint as u64,
            host,
            properties,
            references,
            received,
        });
        self.host_indices.insert(fingerprint, index);
        index
    }

    /// Interns a report and returns its index.
    fn intern_report(&mut self, message: Message) -> u32 {
        let fingerprint = self.fingerprinter.value(&message);
        if let Some(&index) = self.report_indices.get(&fingerprint) {
            return index;
        }

        let link = message.link;
        let report = &message.report;
        let mut references = vec![Reference::Report(link, report.stamp)];
        for &ack in report.heard.values() {
            references.push(Reference::Report(link.reverse(), ack));
        }
        self.add_view_members(report, &mut references);

        let index = self.reports.len() as u32;
        self.reports.push(StoredReport {
            fingerprint: fingerprint as u64,
            message,
            references,
        });
        self.report_indices.insert(fingerprint, index);
        index
    }

    fn intern_view(&self, view: &View) {
        let mut views = self.views.borrow_mut();
        views.entry(view.id).or_insert_with(|| view.clone());
    }

    /// Adds the incarnations in the view that a report votes for. If they were forgotten,
    /// renumbering could turn an outdated view into the current one.
    fn add_view_members(&self, report: &Report, references: &mut Vec<Reference>) {
        let views = self.views.borrow();
        for (name, member) in report.view.iter().flat_map(|id| &views[id].members) {
            references.push(Reference::Incarnation(index_of(name), member.incarnation));
        }
    }

    /// Applies an event to a host, using the cached result if there is one.
    pub fn transition(&mut self, host: u32, event: HostEvent) -> Result<&Transition, Violation> {
        let index = match self.transition_indices.get(&(host, event)) {
            Some(&index) => index,
            None => {
                let index = self.transitions.len() as u32;
                let transition = self.compute_transition(host, event);
                self.transitions.push(transition);
                self.transition_indices.insert((host, event), index);
                index
            }
        };

        self.transitions[index as usize]
            .as_ref()
            .map_err(Clone::clone)
    }

    fn compute_transition(&mut self, from: u32, event: HostEvent) -> Result<Transition, Violation> {
        let mut received = Vec::new();
        if let HostEvent::Receive(reports, _) = event {
            for report in reports.into_iter().flatten().filter(|it| *it != STALE) {
                received.push(self.reports[report as usize].message.clone());
            }
        }

        let mut host = self.hosts[from as usize].host.clone();
        let output = host.handle_event(&self.config, event, received, self.tracing)?;
        for view in output.views {
            self.intern_view(&view);
        }

        let host = self.intern_host(host);
        let mut sent = Vec::new();
        for message in output.sent {
            sent.push((message.link, self.intern_report(message)));
        }

        Ok(Transition {
            host,
            sent,
            fault_event: output.fault_event,
            trace: output.trace.unwrap_or_default(),
        })
    }

    /// Returns whether a host would ignore a report as stale.
    pub fn is_stale(&self, host: u32, report: u32) -> bool {
        if report == STALE {
            return true;
        }

        let Message { link, report, .. } = &self.reports[report as usize].message;
        report.stamp <= self.hosts[host as usize].received[usize::from(link.from)]
    }

    /// Computes new numbers for a state with these hosts and reports, which [`Self::renumber_host`]
    /// and [`Self::renumber_report`] then apply.
    pub fn start_renumbering(&mut self, hosts: &[u32], reports: impl Iterator<Item = u32>) {
        let hosts = hosts.iter().map(|&host| &self.hosts[host as usize]);
        let mut delivered = [Stamp::default(); MAX_LINKS];
        for stored in hosts.clone() {
            for link in Link::inbound(stored.host.index, self.config.hosts) {
                delivered[link.index()] = stored.received[usize::from(link.from)];
            }
        }

        let in_hosts = hosts.flat_map(|host| &host.references);
        let in_reports = reports
            .filter(|&report| report != STALE)
            .flat_map(|report| &self.reports[report as usize].references);
        self.numbering.reset(in_hosts.chain(in_reports), delivered);
    }

    /// Returns the index of a host after renumbering. If `tick` is set, its clock also advances by
    /// half a heartbeat.
    pub fn renumber_host(&mut self, index: u32, tick: bool) -> u32 {
        let stored = &self.hosts[index as usize];
        let own_reports = Link::outbound(stored.host.index, self.config.hosts).flat_map(|link| {
            let stamps = self.numbering.live_reports(link).iter();
            stamps.map(move |&stamp| Reference::Report(link, stamp))
        });
        let references = stored.references.iter().copied().chain(own_reports);

        let key = (index, tick, self.digest(references));
        if let Some(&renumbered) = self.renumbered_hosts.get(&key) {
            return renumbered;
        }

        let mut host = stored.host.clone();
        if tick {
            host.tick(&self.config);
        }
        host.renumber(&self.config, &self.numbering, &|view| {
            self.rename_view(view)
        });

        let renumbered = self.intern_host(host);
        self.renumbered_hosts.insert(key, renumbered);
        renumbered
    }

    /// Returns the index of a report after renumbering.
    pub fn renumber_report(&mut self, index: u32) -> u32 {
        if index == STALE {
            return index;
        }

        let stored = &self.reports[index as usize];
        let key = (index, self.digest(stored.references.iter().copied()));
        if let Some(&renumbered) = self.renumbered_reports.get(&key) {
            return renumbered;
        }

        let mut message = stored.message.clone();
        let link = message.link;
        let report = Arc::make_mut(&mut message.report);
        report.stamp = self.numbering.stamp(link, report.stamp);
        for ack in report.heard.values_mut() {
            *ack = self.numbering.stamp(link.reverse(), *ack);
        }
        report.view = report.view.map(|view| self.rename_view(view));

        let renumbered = self.intern_report(message);
        self.renumbered_reports.insert(key, renumbered);
        renumbered
    }

    /// Returns a hash of the old and new numbers of these incarnations and reports.
    fn digest(&self, references: impl Iterator<Item = Reference>) -> u64 {
        let mut hasher = FastHasher::default();
        references.for_each(|reference| hasher.write_u64(self.pack_numbers(reference)));
        hasher.finish()
    }

    /// Packs what renumbering does to a reference into one word, which is never zero.
    fn pack_numbers(&self, reference: Reference) -> u64 {
        match reference {
            Reference::Incarnation(host, old) => self.numbering.incarnation(host, old) + 1,
            Reference::Report(link, old) => {
                let new = self.numbering.stamp(link, old);
                let link = link.index() as u64;

                let numbers = [link, old.incarnation, old.seq, new.incarnation, new.seq];
                numbers.iter().fold(1, |word, number| word << 12 | number)
            }
        }
    }

    /// Renumbers the incarnations in a view and returns the view's new ID.
    fn rename_view(&self, view: ViewId) -> ViewId {
        let mut members = self.views.borrow()[&view].members.clone();
        for (name, member) in &mut members {
            member.incarnation = self
                .numbering
                .incarnation(index_of(name), member.incarnation);
        }

        let view = View::new(&self.cluster, members);
        self.intern_view(&view);
        view.id
    }
}

fn properties(host: &Host, config: &Config) -> HostProperties {
    let now = host.now(config);
    let node = host.node.as_deref();
    let accepts = host.accepts(now);
    let lacks_claim = node.is_some_and(|node| !includes_slice(&node.own_claims()));

    let oldest_request = host.kernel.queue.front();
    let pending_request = oldest_request.map(|(at, request)| PendingRequest {
        is_change: matches!(request, KernelRequest::Apply { .. }),
        is_overdue: host.tick - at >= config.max_delay,
    });

    HostProperties {
        has_agent: node.is_some(),
        is_awake: host.active_node().is_some(),
        is_timer_due: host
            .active_node()
            .is_some_and(|node| node.next_deadline() <= now),
        has_kernel_reply: !host.kernel_replies.is_empty(),
        pending_request,
        accepts,
        relays_to: std::array::from_fn(|to| host.relays_to(to as u8, now)),
        accepts_relayed: host.kernel.is_active_in(now, |held| held.incoming.clone()),
        is_settled: node.is_some_and(|node| {
            node.is_settled() && matches!(node.state(), HostState::Serving | HostState::Draining)
        }),
        accepts_unclaimed: accepts && host.knows_kernel && lacks_claim,
    }
}
