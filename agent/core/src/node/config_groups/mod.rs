//! Decides which config to serve with when hosts have different configs.
//!
//! Hosts with the same config form a config group. A group whose config has been superseded by that
//! of another group ([`Generation`]) does not serve. Among the remaining groups, the one with the
//! most live hosts serves, and a tie goes to the one that is already serving. A host with an
//! outdated config file therefore waits for the other hosts, whether or not its file lists them.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::Serialize;

use super::{Event, HoldReason, Node};
use crate::generation::Generation;
use crate::report::{HostState, Report, ServingRole, Stamp};
use crate::time::Time;
use crate::view::ConfigId;

/// Number of heartbeats from a host's first frame until its reports can be decoded. Each side must
/// hear from the other first.
const DISCOVERY_HEARTBEATS: u32 = 4;

/// A host in this cluster that runs with a different config and is not listed in ours. It takes no
/// part in views or leases.
#[derive(Clone, Debug, Serialize)]
pub(super) struct UnlistedHost {
    report: Arc<Report>,
    stamp: Stamp,
    /// When its last report arrived. This is advanced by any time for which we were stalled.
    pub heard: Time,
}

impl UnlistedHost {
    /// Returns our acknowledgement of its reports, which its lease may depend on.
    pub(super) fn ack(&self) -> Stamp {
        self.stamp
    }
}

/// The voting hosts that have the same config.
#[derive(Default)]
struct ConfigGroup<'a> {
    hosts: Vec<&'a String>,
    is_serving: bool,
    /// The newest generation that any of the hosts reports.
    generation: Option<Generation>,
}

/// The precedence of a config group. Fields are compared in order, and the greater rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether no group's config supersedes this one.
    is_current: bool,
    size: usize,
    is_serving: bool,
    config: ConfigId,
}

impl ConfigGroup<'_> {
    fn rank(&self, config: ConfigId, generations: &[Generation]) -> Rank {
        let is_superseded = self
            .generation
            .is_some_and(|own| generations.iter().any(|other| other.supersedes(own)));

        Rank {
            is_current: !is_superseded,
            size: self.hosts.len(),
            is_serving: self.is_serving,
            config,
        }
    }
}

impl Node {
    /// Processes a report from a host that our config does not list.
    pub(super) fn handle_unlisted_report(&mut self, now: Time, report: Arc<Report>, stamp: Stamp) {
        let known = self.membership.unlisted_hosts.get(&report.host);
        let is_new = known.is_none_or(|known| known.stamp < stamp);
        if !is_new || report.config == self.cluster.config || !self.is_heard(&report.host) {
            return;
        }

        self.handover.stale = true;
        if report.state == HostState::Left {
            self.membership.unlisted_hosts.remove(&report.host);
        } else {
            let name = report.host.clone();
            let host = UnlistedHost {
                report,
                stamp,
                heard: now,
            };
            self.membership.unlisted_hosts.insert(name, host);
        }
    }

    /// Removes unlisted hosts that have been silent for an expiry period or have become peers
    /// through a new config.
    pub(super) fn expire_unlisted_hosts(&mut self, now: Time) {
        let expiry = self.expiry();
        let peers = &self.membership.peers;
        self.membership.unlisted_hosts.retain(|host, unlisted| {
            let is_peer = peers.get(host).is_some_and(|peer| peer.alive);
            now.since(unlisted.heard) < expiry && !is_peer
        });
    }

    /// Returns the reports of all other live hosts in this cluster, regardless of their config.
    pub(super) fn live_reports(&self) -> impl Iterator<Item = &Report> {
        let peers = self.membership.live_peers().map(|peer| &*peer.report);
        let unlisted = self.membership.unlisted_hosts.values();
        peers.chain(unlisted.map(|host| &*host.report))
    }

    /// Returns the live hosts that our config does not list, with the config that each one is
    /// running.
    pub fn unlisted_hosts(&self) -> impl Iterator<Item = (&String, ConfigId)> {
        self.membership
            .unlisted_hosts
            .iter()
            .map(|(host, unlisted)| (host, unlisted.report.config))
    }

    /// Returns whether `mac` belongs to a live host in this cluster that our config does not list.
    pub fn is_unlisted_host_mac(&self, mac: [u8; 6]) -> bool {
        self.live_reports()
            .any(|report| report.mac == mac && !self.cluster.hosts.contains_key(&report.host))
    }

    /// Returns whether another host, with any config, is running an agent and is not leaving.
    pub fn is_host_running(&self, host: &str) -> bool {
        let unlisted = self
            .membership
            .unlisted_hosts
            .get(host)
            .map(|unlisted| &*unlisted.report);
        self.live_report(host)
            .or(unlisted)
            .is_some_and(|report| report.state != HostState::Leaving)
    }

    /// Returns whether this host must keep listening for hosts with a different config, which take
    /// longer to detect than listed peers.
    ///
    /// If a host with our config is serving, the others wait for it. If a host with another config
    /// is serving, no client is waiting for us. The kernel of a host whose agent crashed sends
    /// nothing but keeps accepting traffic until its lease expires.
    pub(super) fn is_listening_for_unlisted_hosts(&self, now: Time, since: Time) -> bool {
        let ours = self.cluster.config;
        let our_config_serves = self.serving_configs().any(|config| config == ours);
        let other_config_serves = self.serving_configs().any(|config| config != ours);

        let period = if other_config_serves || self.joining.follows_crash {
            self.expiry()
        } else {
            self.timing.heartbeat * DISCOVERY_HEARTBEATS
        };
        !self.joining.has_served && now.since(since) < period && !our_config_serves
    }

    /// Returns the config of each other live host that is serving.
    fn serving_configs(&self) -> impl Iterator<Item = ConfigId> {
        self.live_reports()
            .filter(|report| report.serving_role() == ServingRole::Serving)
            .map(|report| report.config)
    }

    /// Returns whether any host that our config does not list is serving.
    pub(super) fn unlisted_hosts_serve(&self) -> bool {
        self.membership
            .unlisted_hosts
            .values()
            .any(|unlisted| unlisted.report.serving_role() == ServingRole::Serving)
    }

    /// Returns the hosts whose config prevents us from serving, if any.
    ///
    /// The larger config group wins. Ties go to the group that is serving, and then to the greater
    /// digest. A serving host yields only to hosts that are also serving, because until then they
    /// may be about to switch to the same config.
    pub(super) fn outvoted_by(&self) -> Option<Vec<String>> {
        let our_config = self.cluster.config;
        if self
            .live_reports()
            .all(|report| report.config == our_config)
        {
            return None;
        }

        let mut groups = self.config_groups();
        // All hosts must compare the same generations, or the config groups could end up waiting
        // for each other.
        let knows_all_generations = self.voters().all(|report| self.is_heard(&report.host));
        let generations: Vec<Generation> = if knows_all_generations {
            groups
                .values()
                .filter_map(|group| group.generation)
                .collect()
        } else {
            Vec::new()
        };

        let our_group = groups.remove(&our_config)?;
        let our_rank = our_group.rank(our_config, &generations);
        let (_, winner) = groups.into_iter().find(|(config, group)| {
            let may_win = group.is_serving || !our_group.is_serving;
            may_win && group.rank(*config, &generations) > our_rank
        })?;
        Some(winner.hosts.into_iter().cloned().collect())
    }

    /// Returns the reports of the other hosts that have a vote.
    ///
    /// A host that is only waiting for its connections to close has none. Otherwise it would block
    /// the others without serving itself.
    fn voters(&self) -> impl Iterator<Item = &Report> {
        self.live_reports().filter(|report| {
            report.state != HostState::Leaving || report.serving_role() == ServingRole::Serving
        })
    }

    /// Groups this host and the voters by config. A host whose config differs from ours only until
    /// a switch completes is left out.
    fn config_groups(&self) -> BTreeMap<ConfigId, ConfigGroup<'_>> {
        let our_group = ConfigGroup {
            hosts: Vec::from([&self.me]),
            is_serving: self.serves(),
            generation: self.generation,
        };
        let mut groups = BTreeMap::from([(self.cluster.config, our_group)]);

        for report in self.voters() {
            if report.config != self.cluster.config && self.will_agree_on_config(report) {
                continue;
            }

            let generation = self.details_of(&report.host).generation;
            let group = groups.entry(report.config).or_default();
            group.hosts.push(&report.host);
            group.is_serving |= report.serving_role() == ServingRole::Serving;
            group.generation = group.generation.max(generation);
        }
        groups
    }

    /// Returns the known generations of the other live hosts, each with whether that host has our
    /// config.
    pub fn generations(&self) -> impl Iterator<Item = (Generation, bool)> {
        self.live_reports().filter_map(|report| {
            let generation = self.details_of(&report.host).generation?;
            Some((generation, report.config == self.cluster.config))
        })
    }

    /// Yields to a larger group that is serving with a different config, and rejoins if hosts with
    /// a newer protocol version are also serving. Returns whether it rejoined.
    pub(super) fn yield_if_outvoted(&mut self, now: Time) -> bool {
        if let Some(hosts) = self.outvoted_by()
            && !self.yields()
        {
            self.emit(Event::Outvoted {
                hosts: hosts.clone(),
            });
            self.joining.hold = Some(HoldReason::Config { hosts });
            self.yield_to_config(now);
        }

        let newer = self.other_versions.serving_newer_hosts(self.partition);
        if newer.is_empty() {
            return false;
        }

        self.emit(Event::NewerVersion { hosts: newer });
        self.rejoin(now);
        true
    }
}

#[cfg(test)]
mod tests;
