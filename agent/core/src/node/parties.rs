//! Hosts with different definitions: the choice of the one to serve by.
//!
//! Hosts with the same config form a party. A party whose config another party has superseded ([`Generation`]) does not serve. Of
//! the others, the one with more living hosts serves; of equal ones, the one that serves already. So a host with an old file waits
//! for the others, whether that file names them or not.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::Serialize;

use super::{Event, HoldReason, Node};
use crate::generation::Generation;
use crate::report::{HostState, Part, Report, Stamp};
use crate::time::Time;
use crate::view::DefinitionId;

/// The first protocol whose hosts wait for others that their definition does not name.
const WAITS: u8 = 8;

/// The first protocol whose hosts compare generations.
const ORDERS: u8 = 9;

/// Number of heartbeats after its first frame until another host's report is understood: each has to hear the other first.
const UNDERSTOOD: u32 = 4;

/// A host of this cluster that our definition does not name, since it runs by another one. It has no part in views and leases.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Outsider {
    report: Arc<Report>,
    stamp: Stamp,
    /// Arrival of its last report; time that we slept through moves it on.
    pub heard: Time,
}

impl Outsider {
    /// Our acknowledgement of its reports: its lease may depend on that.
    pub(super) fn answer(&self) -> Stamp {
        self.stamp
    }
}

impl Node {
    /// Takes the report of a host that our definition does not name.
    pub(super) fn hear_outsider(&mut self, now: Time, report: Arc<Report>, stamp: Stamp) {
        let is_news = self.outsiders.get(&report.host).is_none_or(|known| known.stamp < stamp);
        if !is_news || report.definition == self.cluster.definition || self.speaks(&report.host) < WAITS {
            return;
        }
        self.moves_stale = true;
        match report.state {
            HostState::Left => drop(self.outsiders.remove(&report.host)),
            _ => drop(self.outsiders.insert(report.host.clone(), Outsider { report, stamp, heard: now })),
        }
    }

    /// Forgets outsiders that were not heard for an expiry, and those that have become peers by a new definition.
    pub(super) fn expire_outsiders(&mut self, now: Time) {
        let (expiry, peers) = (self.expiry(), &self.peers);
        let is_named = |host: &String| peers.get(host).is_some_and(|peer| peer.alive);
        self.outsiders.retain(|host, outsider| now.since(outsider.heard) < expiry && !is_named(host));
    }

    /// All other living hosts of this cluster, of any definition.
    pub(super) fn all_living(&self) -> impl Iterator<Item = &Report> {
        let peers = self.peers.values().filter(|peer| peer.alive).map(|peer| &*peer.report);
        peers.chain(self.outsiders.values().map(|outsider| &*outsider.report))
    }

    /// The living hosts that our definition does not name, with the definitions that they run by.
    pub fn outsiders(&self) -> impl Iterator<Item = (&String, DefinitionId)> {
        self.outsiders.iter().map(|(host, outsider)| (host, outsider.report.definition))
    }

    /// Whether a MAC address is that of a living host of this cluster that our definition does not name.
    pub fn is_of_unnamed_host(&self, mac: [u8; 6]) -> bool {
        self.all_living().any(|report| report.mac == mac && !self.cluster.hosts.contains_key(&report.host))
    }

    /// Whether another host of any definition runs an agent and does not leave.
    pub fn runs(&self, host: &str) -> bool {
        let outsider = self.outsiders.get(host).map(|outsider| &*outsider.report);
        self.living(host).or(outsider).is_some_and(|report| report.state != HostState::Leaving)
    }

    /// Whether this host still has to listen for hosts of another definition, which are heard later than those that ours names.
    /// If a host of our definition serves, the others wait for it; if one of theirs does, no client waits for us. The kernel
    /// of a crashed one says nothing, and accepts until its lease ends.
    pub(super) fn listens_for_outsiders(&self, now: Time, since: Time) -> bool {
        let ours = self.cluster.definition;
        let serves = |by_ours| {
            self.all_living().any(|r| (r.definition == ours) == by_ours && r.part() == Part::Serves)
        };
        let long = serves(false) || self.follows_crash;
        let enough = if long { self.expiry() } else { self.timing.heartbeat * UNDERSTOOD };
        !self.has_served && now.since(since) < enough && !serves(true)
    }

    /// Whether hosts that our definition does not name serve.
    pub(super) fn outsiders_serve(&self) -> bool {
        self.outsiders.values().any(|outsider| outsider.report.part() == Part::Serves)
    }

    /// The hosts whose definition keeps us from serving: the larger party; of equal ones the one that serves, then the one with
    /// the greater digest. A host that serves gives way only to hosts that serve too: until then they may be on their way to the
    /// same definition.
    pub(super) fn outvoted_by(&self) -> Option<Vec<String>> {
        let ours = self.cluster.definition;
        self.all_living().find(|report| report.definition != ours)?;
        // A host that only waits for its connections has no vote: it would keep the others from serving, and not serve itself.
        let votes = |report: &&Report| report.state != HostState::Leaving || report.part() == Part::Serves;
        let alive: Vec<&Report> = self.all_living().filter(votes).collect();
        let mut parties: BTreeMap<DefinitionId, Vec<&Report>> = BTreeMap::new();
        for report in alive.iter().filter(|r| r.definition != ours && !self.will_agree_on_definition(r)) {
            parties.entry(report.definition).or_default().push(report);
        }
        let serves = |party: &[&Report]| party.iter().any(|report| report.part() == Part::Serves);
        let with_us: Vec<&Report> = alive.iter().filter(|r| r.definition == ours).copied().collect();
        let (we_serve, our_size) = (self.serves() || serves(&with_us), 1 + with_us.len());
        // All hosts must apply the same rule, or each party could wait for another.
        let all_compare = alive.iter().all(|report| self.speaks(&report.host) >= ORDERS);
        let generation = |party: &[&Report]| self.newest_generation(party.iter().map(|report| &report.host));
        let our_generation = generation(&with_us).max(self.extras_of(&self.me).generation);
        let all: Vec<Generation> =
            parties.values().map(|party| generation(party)).chain([our_generation]).flatten().collect();
        let is_current = |generation: Option<Generation>| {
            !all_compare || generation.is_none_or(|it| !all.iter().any(|other| other.supersedes(it)))
        };
        let our_rank = (is_current(our_generation), our_size, we_serve, ours);
        let wins = |(id, party): &(&DefinitionId, &Vec<&Report>)| {
            let they_serve = serves(party);
            let may_win = they_serve || !we_serve;
            may_win && (is_current(generation(party)), party.len(), they_serve, **id) > our_rank
        };
        let (_, winner) = parties.iter().find(wins)?;
        Some(winner.iter().map(|report| report.host.clone()).collect())
    }

    fn newest_generation<'a>(&self, hosts: impl Iterator<Item = &'a String>) -> Option<Generation> {
        hosts.filter_map(|host| self.extras_of(host).generation).max()
    }

    /// The known generations of the other living hosts, each with whether that host has our config.
    pub fn generations(&self) -> impl Iterator<Item = (Generation, bool)> {
        self.all_living().filter_map(|report| {
            Some((self.extras_of(&report.host).generation?, report.definition == self.cluster.definition))
        })
    }

    /// Gives way to a larger party that serves by another definition; starts over if a newer version of the protocol serves too.
    pub(super) fn give_way(&mut self, now: Time) -> bool {
        if let Some(hosts) = self.outvoted_by().filter(|_| !self.yields()) {
            self.note(Event::Outvoted { hosts: hosts.clone() });
            self.hold = Some(HoldReason::Definition { hosts });
            self.yield_to_definition(now);
        }
        let newer = self.newer_served();
        if newer.is_empty() {
            return false;
        }
        self.note(Event::NewerVersion { hosts: newer });
        self.start_over(now);
        true
    }
}

#[cfg(test)]
mod tests;
