//! Interns all host states and reports that a search has encountered.
//!
//! A world state consists of little more than indices into this store, and the result of each event on a host state is
//! computed only once.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use onemac_core::node::Node;
use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::view::{Cluster, View, ViewId};

use crate::config::{Config, SERVICE, Violation};
use crate::fingerprint::Fingerprinter;
use crate::host::{Host, HostEvent, KernelRequest};
use crate::step::{HostIndex, name};

/// Properties of a host that the invariants and the possible next steps depend on.
#[derive(Clone, Copy, Debug)]
pub struct HostProperties {
    /// Whether an agent is running.
    pub runs: bool,
    /// Whether the agent is running and not paused.
    pub awake: bool,
    /// Whether the agent's timer is due.
    pub due: bool,
    /// Whether the kernel replied while the agent was paused.
    pub has_kernel_reply: bool,
    /// The kernel's oldest pending request, if any. The flags specify whether it is a change and whether it has reached
    /// the maximum delay.
    pub pending_request: Option<(bool, bool)>,
    /// Whether the kernel accepts the slice.
    pub accepts: bool,
    /// Whether the kernel relays the slice to the other host.
    pub relays: bool,
    /// Whether the kernel accepts packets that the other host relays.
    pub accepts_relayed: bool,
    /// Whether the agent agrees with all hosts that it knows of and no slice is moving.
    pub settled: bool,
    /// Whether the kernel accepts the slice although its agent does not claim it.
    pub accepts_unclaimed: bool,
}

/// An interned host state, with its derived properties and the reports that it refers to.
struct StoredHost {
    name: u64,
    host: Host,
    facts: HostProperties,
    stamps: Vec<(HostIndex, ReportNumber)>,
    /// The last report that the agent received from the other host.
    heard: ReportNumber,
}

/// An interned report, with the reports that it refers to.
struct StoredReport {
    name: u64,
    report: Arc<Report>,
    stamps: Vec<(HostIndex, ReportNumber)>,
}

/// Initial limit on the number of stored host states, which corresponds to a few gigabytes.
const HOSTS_MAX: usize = 300_000;

/// Placeholder for any report that its receiver would ignore as stale.
pub const STALE: u32 = u32::MAX - 1;

/// Incarnation and sequence number of a report.
pub type ReportNumber = (u64, u64);

/// For each host, the sorted list of its reports that may still be compared or acknowledged, and the last one that the
/// other host has received.
pub type LiveReports = [(Vec<ReportNumber>, ReportNumber); 2];

/// Result of an event on a host.
#[derive(Debug)]
pub struct Transition {
    /// Index of the host state after the event.
    pub host: u32,
    /// Reports that the host sent, in order.
    pub sent: Vec<u32>,
    /// An event that should only occur as the result of a fault, if there was one.
    pub fault_event: Option<String>,
    /// Log of the agent's decisions, if requested.
    pub trace: Vec<String>,
}

/// A cheap hasher for keys that need little mixing: fingerprints are already random, and indices are small integers.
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

    fn write_u128(&mut self, name: u128) {
        self.0 = name as u64;
    }
}

/// A map with the fast hasher.
type Map<K, V> = HashMap<K, V, BuildHasherDefault<FastHasher>>;

type Transitions = Vec<Result<Transition, Violation>>;

/// Maps fingerprints to indices.
type IndexByFingerprint = Map<u128, u32>;

/// Interned host states and reports, and a cache of the transitions between them.
pub struct Store {
    /// Parameters of the exploration.
    pub config: Config,
    writer: Fingerprinter,
    hosts: (IndexByFingerprint, Vec<StoredHost>),
    /// Current limit on the number of stored host states.
    most: usize,
    reports: (IndexByFingerprint, Vec<StoredReport>),
    live: (Map<LiveReports, u32>, Vec<LiveReports>),
    live_scratch: LiveReports,
    cluster: Cluster,
    views: RefCell<HashMap<ViewId, View>>,
    turns: (Map<(u32, HostEvent), u32>, Transitions),
    /// Whether transitions log the agents' decisions.
    tracing: bool,
    renamed: Map<(u32, u32), u32>,
}

impl Store {
    /// Creates an empty store. `tells` enables logging of the agents' decisions.
    pub fn new(config: Config, tracing: bool) -> Self {
        Store {
            writer: Fingerprinter::new(&config),
            cluster: config.cluster(),
            config,
            hosts: Default::default(),
            most: HOSTS_MAX,
            reports: Default::default(),
            live: Default::default(),
            live_scratch: LiveReports::default(),
            views: RefCell::default(),
            turns: Default::default(),
            tracing,
            renamed: Map::default(),
        }
    }

    /// Once the limit on host states is reached, discards everything except the hosts and reports that `worlds` refer
    /// to.
    pub fn collect_garbage<'w>(
        &mut self,
        worlds: impl Iterator<Item = (&'w mut [u32; 2], impl Iterator<Item = &'w mut u32>)>,
    ) {
        if self.hosts.1.len() < self.most {
            return;
        }
        let before = std::mem::replace(self, Store::new(self.config.clone(), self.tracing));
        self.views = before.views;
        for (hosts, reports) in worlds {
            *hosts = hosts.map(|host| self.intern_host(before.hosts.1[host as usize].host.clone()));
            for report in reports.filter(|report| **report != STALE) {
                *report = self.intern_report(Arc::clone(&before.reports.1[*report as usize].report));
            }
        }
        self.most = self.most.max(self.hosts.1.len() * 2);
    }

    /// Returns the fingerprints of the given hosts and reports, from which a state's fingerprint is computed.
    pub fn fingerprints(&self, hosts: [u32; 2], reports: [Option<u32>; 6]) -> [u64; 8] {
        let [a, b] = hosts.map(|host| self.hosts.1[host as usize].name);
        let [c, d, e, f, g, h] = reports.map(|report| match report {
            None => 0,
            Some(STALE) => 1,
            Some(report) => self.reports.1[report as usize].name,
        });
        [a, b, c, d, e, f, g, h]
    }

    /// Returns the derived properties of a host.
    pub fn properties(&self, host: u32) -> HostProperties {
        self.hosts.1[host as usize].facts
    }

    /// Interns a host state and returns its index.
    pub fn intern_host(&mut self, host: Host) -> u32 {
        let named = self.writer.host(&host, &self.config);
        let (places, hosts) = &mut self.hosts;
        *places.entry(named).or_insert_with(|| {
            let mut stamps = Vec::new();
            let mut tell = |who: &str, stamp| stamps.push(number(who, stamp));
            if let Some(node) = &host.node {
                node.visit_stamps(&mut tell);
                if let Some(view) = node.view() {
                    self.views.borrow_mut().entry(view.id).or_insert_with(|| view.clone());
                }
            }
            let (checkpoint, incarnation) = &host.left;
            checkpoint.iter().for_each(|checkpoint| checkpoint.visit_stamps(&mut tell));
            tell(name(host.who), Stamp { incarnation: *incarnation, seq: 0 });
            let heard = stamps.iter().filter(|_| host.node.is_some()).filter(|(who, _)| *who != host.who);
            let heard = heard.map(|&(_, number)| number).max().unwrap_or_default();
            hosts.push(StoredHost {
                name: named as u64,
                facts: properties(&host, &self.config),
                host,
                stamps,
                heard,
            });
            hosts.len() as u32 - 1
        })
    }

    /// Interns a report and returns its index.
    fn intern_report(&mut self, report: Arc<Report>) -> u32 {
        let named = self.writer.value(&report);
        let (places, reports) = &mut self.reports;
        *places.entry(named).or_insert_with(|| {
            let mut stamps = vec![number(&report.host, report.stamp)];
            stamps.extend(report.heard.iter().map(|(who, stamp)| number(who, *stamp)));
            let views = self.views.borrow();
            let members = report.view.and_then(|view| views.get(&view)).into_iter().flat_map(|v| &v.members);
            stamps.extend(
                members.map(|(who, member)| number(who, Stamp { incarnation: member.incarnation, seq: 0 })),
            );
            reports.push(StoredReport { name: named as u64, report, stamps });
            reports.len() as u32 - 1
        })
    }

    /// Applies an event to a host, using the cached result if there is one.
    pub fn transition(&mut self, host: u32, what: HostEvent) -> Result<&Transition, Violation> {
        let place = match self.turns.0.get(&(host, what)) {
            Some(&place) => place,
            None => {
                let turn = self.compute_transition(host, what);
                self.turns.1.push(turn);
                let place = self.turns.1.len() as u32 - 1;
                self.turns.0.insert((host, what), place);
                place
            }
        };
        self.turns.1[place as usize].as_ref().map_err(Clone::clone)
    }

    fn compute_transition(&mut self, from: u32, what: HostEvent) -> Result<Transition, Violation> {
        let mut host = self.hosts.1[from as usize].host.clone();
        let heard = match what {
            HostEvent::Receive(report, _) if report != STALE => {
                Some(Arc::clone(&self.reports.1[report as usize].report))
            }
            _ => None,
        };
        let made = host.handle_event(&self.config, what, heard, self.tracing)?;
        if let HostEvent::Advance(live, _) = what {
            let live = &self.live.1[live as usize];
            host.renumber(&|who, stamp| rename(live, who, stamp), &|view| self.rename_view(live, view));
        }
        for view in made.views {
            self.views.borrow_mut().entry(view.id).or_insert(view);
        }
        let host = self.intern_host(host);
        let sent = made.sent.into_iter().map(|report| self.intern_report(Arc::new(report))).collect();
        Ok(Transition { host, sent, fault_event: made.fault_event, trace: made.trace.unwrap_or_default() })
    }

    /// Returns whether two host states refer to the same reports.
    pub fn refer_to_same_reports(&self, one: u32, other: u32) -> bool {
        self.hosts.1[one as usize].stamps == self.hosts.1[other as usize].stamps
    }

    /// Returns whether a host would ignore a report as stale.
    pub fn is_stale(&self, host: u32, report: u32) -> bool {
        report == STALE || self.reports.1[report as usize].stamps[0].1 <= self.hosts.1[host as usize].heard
    }

    /// Collects the report numbers that these hosts and reports refer to, so that they can be renumbered.
    ///
    /// Renumbering preserves only their order. States that differ only in how many reports were sent earlier are
    /// equivalent, because a host's next report is always ordered after all previous ones: it has a higher sequence
    /// number or a later incarnation.
    pub fn live_reports(&mut self, hosts: [u32; 2], reports: impl Iterator<Item = u32>) -> u32 {
        let live = &mut self.live_scratch;
        live.iter_mut().for_each(|(numbers, _)| numbers.clear());
        let hosts = hosts.map(|host| &self.hosts.1[host as usize]);
        let reports = reports.filter(|&report| report != STALE);
        let reports = reports.flat_map(|report| &self.reports.1[report as usize].stamps);
        let stamps = hosts.iter().flat_map(|host| &host.stamps).chain(reports);
        stamps.for_each(|&(who, number)| live[usize::from(who)].0.push(number));
        (live[0].1, live[1].1) = (hosts[1].heard, hosts[0].heard);
        for (live, _) in live.iter_mut() {
            live.sort_unstable();
            live.dedup();
        }
        let (places, all) = &mut self.live;
        if let Some(&place) = places.get(live) {
            return place;
        }
        all.push(live.clone());
        places.insert(live.clone(), all.len() as u32 - 1);
        all.len() as u32 - 1
    }

    /// Returns the index of a report after renumbering.
    pub fn renumber_report(&mut self, report: u32, live: u32) -> u32 {
        if report == STALE {
            return report;
        }
        if let Some(&renamed) = self.renamed.get(&(report, live)) {
            return renamed;
        }
        let mut new = (*self.reports.1[report as usize].report).clone();
        let names = &self.live.1[live as usize];
        new.stamp = rename(names, &new.host, new.stamp);
        new.heard.iter_mut().for_each(|(who, stamp)| *stamp = rename(names, who, *stamp));
        new.view = new.view.map(|view| self.rename_view(names, view));
        let renamed = self.intern_report(Arc::new(new));
        self.renamed.insert((report, live), renamed);
        renamed
    }

    /// Renumbers the incarnations in a view and returns the view's new ID.
    fn rename_view(&self, live: &LiveReports, view: ViewId) -> ViewId {
        let mut members = self.views.borrow()[&view].members.clone();
        for (who, member) in &mut members {
            member.incarnation =
                rename(live, who, Stamp { incarnation: member.incarnation, seq: 0 }).incarnation;
        }
        let view = View::new(&self.cluster, members);
        let id = view.id;
        self.views.borrow_mut().entry(id).or_insert(view);
        id
    }
}

fn number(who: &str, stamp: Stamp) -> (HostIndex, ReportNumber) {
    (HostIndex::from(who == name(1)), (stamp.incarnation, stamp.seq))
}

/// Returns a report's new number, based on how many live reports lie between it and the last one received. Zero is left
/// unchanged.
fn rename(live: &LiveReports, who: &str, stamp: Stamp) -> Stamp {
    /// An offset that exceeds the number of live reports in one incarnation.
    const MIDDLE: usize = 16;
    let (who, (incarnation, seq)) = number(who, stamp);
    let (live, heard) = &live[usize::from(who)];
    let lives = live.chunk_by(|a, b| a.0 == b.0).filter(|life| 0 < life[0].0 && life[0].0 < incarnation);
    let before = |seq| live.iter().filter(|n| n.0 == incarnation && 0 < n.1 && n.1 < seq).count();
    let middle = if heard.0 == incarnation && heard.1 > 0 { MIDDLE - before(heard.1) } else { 1 };
    Stamp {
        incarnation: lives.count() as u64 + u64::from(incarnation > 0),
        seq: if seq == 0 { 0 } else { (middle + before(seq)) as u64 },
    }
}

fn properties(host: &Host, config: &Config) -> HostProperties {
    let now = host.now(config);
    let node = host.node.as_deref();
    let accepts = host.accepts(now);
    let claims = |node: &Node| node.own_claims().get(SERVICE).is_some_and(|claims| !claims.is_empty());
    HostProperties {
        runs: node.is_some(),
        awake: host.active_node().is_some(),
        due: host.active_node().is_some_and(|node| node.next_deadline() <= now),
        has_kernel_reply: !host.kernel_replies.is_empty(),
        pending_request: host
            .kernel
            .queue
            .front()
            .map(|(at, work)| (matches!(work, KernelRequest::Apply { .. }), host.tick - at >= config.slow)),
        accepts,
        relays: host.relays(now),
        accepts_relayed: host.kernel.is_active_in(now, |held| held.incoming.clone()),
        settled: node.is_some_and(|node| {
            node.is_settled() && matches!(node.state(), HostState::Serving | HostState::Draining)
        }),
        accepts_unclaimed: accepts && host.knows_kernel && node.is_some_and(|node| !claims(node)),
    }
}
