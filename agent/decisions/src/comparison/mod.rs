//! Compares what the hosts do for their clients, to notice a host that fails them for whatever
//! cause. There are too many possible causes to give each a detector.
//!
//! Every host counts the slices in which it has served a client (`ledger`), and sends the counts to
//! its peers ([`tally`]). If one host falls behind, the hosts also watch in which slices clients
//! try, and `rule` decides whether they fail. The result is only ever a warning, because outsiders
//! can produce the evidence. A false alarm is considered worse than a missed fault.
//!
//! Counting slices instead of packets or addresses keeps a busy scanner from distorting the result,
//! and bounds the memory. `rules/src/desired/comparison.rs` records the slices in the kernel.
//!
//! A host's counts begin again when the view changes, when it installs its rules, and when it has
//! not read the kernel's sets for too long. It counts nothing during a handover. Only hosts that
//! have the same view are compared. A host is left out while its set of served slices may have
//! overflowed, and if its rounds take more than about 100 ms of CPU time, because they are then too
//! far apart.
//!
//! The comparison has these limits:
//!
//! - It needs a healthy host to compare with, so it misses any fault of an active/standby service.
//! - It misses a fault if the host still serves more than a quarter of its clients.
//! - It needs about a hundred client addresses. With `affinity: client-port`, a few are enough,
//!   because each new connection counts as a different client.
//! - A completed TCP handshake or any UDP reply counts as served, even if that reply is lost after
//!   it has left the host.
//! - With XDP, it cannot see requests that are lost before they reach their host.
//! - During a SYN flood, it finds a fault only on a busy site. A false warning is then possible if
//!   hundreds of clients reconnect to one host within seconds, as after a restart of its server. A
//!   host with a low weight is the most likely to be blamed.
//!
//! The test `quiet_sites_take_longer` has the times from a fault to the warning.

mod chance;
mod cluster_state;
mod findings;
mod ledger;
pub mod ports;
mod rule;
mod samples;
pub mod tally;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use onemac_core::ownership::Table;
use onemac_core::time::Time;
use onemac_core::view::ViewId;

pub use self::cluster_state::ClusterState;
use self::findings::Findings;
pub use self::findings::{ABSENCE_TIME, HOLD_TIME};
use self::ledger::Ledger;
pub use self::ledger::{MARGIN, RETENTION, Reading, Sighting, WINDOWS_S};
use self::ports::Port;
use self::rule::Assessment;
use self::samples::{Participant, samples};
use self::tally::{Finding, PortTally, Tally};

/// The pause between two rounds.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// An older tally is not used. The rest of [`MARGIN`] allows for delays in the network.
const MAX_TALLY_AGE: Duration = MARGIN.saturating_sub(Duration::from_secs(1));
/// How long a port stays watched after the last suspicion, so that the rules change rarely.
const WATCH_TIME: Duration = Duration::from_mins(1);
/// Every incoming packet passes the rules of all watched ports.
const MAX_WATCHED_PORTS: usize = 16;

/// What a host's counts depend on. They begin again when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Basis {
    /// Identifies the config, the hosts and the owners of all slices.
    pub view: ViewId,
    /// How often this host has installed its rules.
    pub installs: u64,
}

/// The state of the cluster at the start of a round.
#[derive(Clone, Debug)]
pub struct Situation {
    /// This host's name.
    pub me: String,
    /// `None` while slices are moving, or this host is not serving.
    pub basis: Option<Basis>,
    /// The result of [`ports::compared_ports`].
    pub ports: Vec<Port>,
    /// The owners of each service's slices.
    pub tables: BTreeMap<String, Table>,
    /// The hosts that an operator has taken out of any service.
    pub drained: BTreeSet<String>,
    /// Each peer's latest tally, and the time at which it was counted.
    pub tallies: BTreeMap<String, (Time, Arc<Tally>)>,
}

impl Situation {
    fn has_slices(&self, host: &str, port: &Port) -> bool {
        let table = self.tables.get(&port.service);
        table.is_some_and(|table| table.slices_of(host).next().is_some())
    }

    fn has_all_slices(&self, host: &str, port: &Port) -> bool {
        let table = self.tables.get(&port.service);
        table.is_some_and(|table| table.slices_of(host).count() == table.slice_count() as usize)
    }

    fn recent_tallies(&self, now: Time) -> impl Iterator<Item = (&str, &Tally)> {
        self.tallies
            .iter()
            .filter(move |(_, (at, _))| now.since(*at) <= MAX_TALLY_AGE)
            .map(|(host, (_, tally))| (host.as_str(), &**tally))
    }
}

/// The result of a round.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The message for the peers.
    pub tally: Tally,
    /// What to warn about.
    pub findings: Vec<Finding>,
    /// The ports for which the kernel is to record attempts from now on.
    pub watched: BTreeSet<Port>,
}

/// One host's part in the comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    ledger: Ledger,
    findings: Findings,
    watches: BTreeMap<Port, Watch>,
}

#[derive(Debug)]
struct Watch {
    since: Time,
    suspected_at: Time,
}

impl Comparison {
    /// Runs one round. `reading` is `None` if the kernel's sets could not be read.
    pub fn step(&mut self, now: Time, situation: &Situation, reading: Option<&Reading>) -> Outcome {
        self.ledger.update(now, situation.basis, reading);

        let mut tally = Tally::default();
        let mut well = BTreeSet::new();
        if let Some(basis) = situation.basis
            && reading.is_some()
        {
            tally.view = Some(basis.view);
            tally.windows = self.ledger.windows(now) as u8;
            tally.ports = self.count_own_slices(now, situation);
            well = self.assess_hosts(now, situation, &tally);
        }

        for (_, heard) in situation.recent_tallies(now) {
            self.findings.adopt(now, &heard.findings, situation, &well);
        }
        self.findings.expire(now, situation);
        tally.findings = self.findings.for_peers(now);

        self.watches
            .retain(|_, watch| now.since(watch.suspected_at) < WATCH_TIME);

        Outcome {
            tally,
            findings: self.findings.current(),
            watched: self.watches.keys().cloned().collect(),
        }
    }

    fn count_own_slices(&self, now: Time, situation: &Situation) -> BTreeMap<Port, PortTally> {
        let mut counts = BTreeMap::new();
        for (index, port) in situation.ports.iter().enumerate() {
            let Some(table) = situation.tables.get(&port.service) else {
                continue;
            };
            let is_own = |slice| table.owner(slice) == Some(&situation.me);

            let count = PortTally {
                served: self.ledger.served(now, index, is_own),
                served_with_margin: self.ledger.served_with_margin(now, index, is_own),
                tried: self.attempts(now, index, port, is_own),
            };
            if !count.is_empty() {
                counts.insert(port.clone(), count);
            }
        }
        counts
    }

    /// Counts the selected slices that were tried, for each window in which the port was watched.
    fn attempts(
        &self,
        now: Time,
        index: usize,
        port: &Port,
        is_selected: impl Fn(u32) -> bool,
    ) -> Vec<u16> {
        match self.watches.get(port) {
            Some(watch) => self.ledger.tried(now, index, watch.since, is_selected),
            None => Vec::new(),
        }
    }

    /// Assesses every host on every port. Returns the pairs that are known to do well.
    fn assess_hosts(
        &mut self,
        now: Time,
        situation: &Situation,
        own: &Tally,
    ) -> BTreeSet<(String, Port)> {
        let tallies: Vec<(&str, &Tally)> = situation
            .recent_tallies(now)
            .filter(|(_, tally)| tally.view == own.view)
            .chain([(situation.me.as_str(), own)])
            .collect();

        let mut well = BTreeSet::new();
        let mut owned_by_service = BTreeMap::new();
        for (index, port) in situation.ports.iter().enumerate() {
            let is_used = tallies.iter().any(|(_, it)| it.ports.contains_key(port));
            let Some(table) = situation.tables.get(&port.service).filter(|_| is_used) else {
                continue;
            };
            let owned = owned_by_service
                .entry(&port.service)
                .or_insert_with(|| count_owned(table));

            let participants = tallies.iter().filter_map(|&(host, tally)| {
                let is_its_slice = |slice| table.owner(slice) == Some(host);
                Some(Participant {
                    host,
                    slices: *owned.get(host)?,
                    windows: tally.windows.into(),
                    reported: tally.ports.get(port),
                    tried_here: self.attempts(now, index, port, is_its_slice),
                })
            });
            let participants: Vec<_> = participants.collect();

            for (host, samples) in samples(&participants, table.slice_count()) {
                match rule::assess(&samples) {
                    Assessment::Unknown => {}
                    Assessment::Well => {
                        self.findings.remove(host, port);
                        well.insert((host.to_owned(), port.clone()));
                    }
                    Assessment::Suspect => self.suspect(now, host, port),
                    Assessment::Failing(evidence) => self.findings.raise(now, host, port, evidence),
                }
            }
        }
        well
    }

    /// Keeps an existing finding alive, or else watches the port to learn whether clients fail.
    fn suspect(&mut self, now: Time, host: &str, port: &Port) {
        if self.findings.renew(now, host, port) {
            return;
        }

        if let Some(watch) = self.watches.get_mut(port) {
            watch.suspected_at = now;
        } else if self.watches.len() < MAX_WATCHED_PORTS {
            let watch = Watch {
                since: now,
                suspected_at: now,
            };
            self.watches.insert(port.clone(), watch);
        }
    }
}

/// Returns the number of slices of each host that has any.
fn count_owned(table: &Table) -> BTreeMap<&str, u32> {
    let mut owned = BTreeMap::new();
    for owner in (0..table.slice_count()).filter_map(|slice| table.owner(slice)) {
        *owned.entry(owner).or_default() += 1;
    }
    owned
}
