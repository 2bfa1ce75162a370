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
use crate::compat::Capability;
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

impl Node {
    /// Processes a report from a host that our config does not list.
    pub(super) fn handle_unlisted_report(&mut self, now: Time, report: Arc<Report>, stamp: Stamp) {
        let is_news = self
            .membership
            .unlisted_hosts
            .get(&report.host)
            .is_none_or(|known| known.stamp < stamp);
        if !is_news
            || report.config == self.cluster.config
            || !self.supports(&report.host, Capability::UnlistedHosts)
        {
            return;
        }
        self.handover.stale = true;
        match report.state {
            HostState::Left => drop(self.membership.unlisted_hosts.remove(&report.host)),
            _ => drop(self.membership.unlisted_hosts.insert(
                report.host.clone(),
                UnlistedHost {
                    report,
                    stamp,
                    heard: now,
                },
            )),
        }
    }

    /// Removes unlisted hosts that have been silent for an expiry period or have become peers
    /// through a new config.
    pub(super) fn expire_unlisted_hosts(&mut self, now: Time) {
        let (expiry, peers) = (self.expiry(), &self.membership.peers);
        let is_named = |host: &String| peers.get(host).is_some_and(|peer| peer.alive);
        self.membership
            .unlisted_hosts
            .retain(|host, unlisted| now.since(unlisted.heard) < expiry && !is_named(host));
    }

    /// Returns the reports of all other live hosts in this cluster, regardless of their config.
    pub(super) fn live_reports(&self) -> impl Iterator<Item = &Report> {
        let peers = self.membership.live_peers().map(|peer| &*peer.report);
        peers.chain(
            self.membership
                .unlisted_hosts
                .values()
                .map(|unlisted| &*unlisted.report),
        )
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
        let serves = |by_ours| {
            self.live_reports()
                .any(|r| (r.config == ours) == by_ours && r.serving_role() == ServingRole::Serving)
        };
        let long = serves(false) || self.joining.follows_crash;
        let enough = if long {
            self.expiry()
        } else {
            self.timing.heartbeat * DISCOVERY_HEARTBEATS
        };
        !self.joining.has_served && now.since(since) < enough && !serves(true)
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
        let ours = self.cluster.config;
        self.live_reports().find(|report| report.config != ours)?;
        // A host that is only waiting for its connections to close has no vote. Otherwise it would
        // block the others without serving itself.
        let votes = |report: &&Report| {
            report.state != HostState::Leaving || report.serving_role() == ServingRole::Serving
        };
        let alive: Vec<&Report> = self.live_reports().filter(votes).collect();
        let mut groups: BTreeMap<ConfigId, Vec<&Report>> = BTreeMap::new();
        for report in alive
            .iter()
            .filter(|r| r.config != ours && !self.will_agree_on_config(r))
        {
            groups.entry(report.config).or_default().push(report);
        }
        let serves = |group: &[&Report]| {
            group
                .iter()
                .any(|report| report.serving_role() == ServingRole::Serving)
        };
        let with_us: Vec<&Report> = alive.iter().filter(|r| r.config == ours).copied().collect();
        let (we_serve, our_size) = (self.serves() || serves(&with_us), 1 + with_us.len());
        // All hosts must apply the same rule, or the config groups could end up waiting for each
        // other.
        let all_compare = alive
            .iter()
            .all(|report| self.supports(&report.host, Capability::Generations));
        let generation =
            |group: &[&Report]| self.newest_generation(group.iter().map(|report| &report.host));
        let our_generation = generation(&with_us).max(self.generation);
        let all: Vec<Generation> = groups
            .values()
            .map(|group| generation(group))
            .chain([our_generation])
            .flatten()
            .collect();
        let is_current = |generation: Option<Generation>| {
            !all_compare
                || generation.is_none_or(|it| !all.iter().any(|other| other.supersedes(it)))
        };
        let our_rank = (is_current(our_generation), our_size, we_serve, ours);
        let wins = |(id, group): &(&ConfigId, &Vec<&Report>)| {
            let they_serve = serves(group);
            let may_win = they_serve || !we_serve;
            may_win && (is_current(generation(group)), group.len(), they_serve, **id) > our_rank
        };
        let (_, winner) = groups.iter().find(wins)?;
        Some(winner.iter().map(|report| report.host.clone()).collect())
    }

    fn newest_generation<'a>(&self, hosts: impl Iterator<Item = &'a String>) -> Option<Generation> {
        hosts
            .filter_map(|host| self.details_of(host).generation)
            .max()
    }

    /// Returns the known generations of the other live hosts, each with whether that host has our
    /// config.
    pub fn generations(&self) -> impl Iterator<Item = (Generation, bool)> {
        self.live_reports().filter_map(|report| {
            Some((
                self.details_of(&report.host).generation?,
                report.config == self.cluster.config,
            ))
        })
    }

    /// Yields to a larger group that is serving with a different config, and rejoins if hosts with
    /// a newer protocol version are also serving. Returns whether it rejoined.
    pub(super) fn yield_if_outvoted(&mut self, now: Time) -> bool {
        if let Some(hosts) = self.outvoted_by().filter(|_| !self.yields()) {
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
