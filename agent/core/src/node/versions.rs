//! Handles hosts that use a different protocol version. Only the sender and its serving role can be
//! decoded from their reports.
//!
//! Hosts that cannot decode each other's reports cannot reach agreement, so these rules keep two
//! versions from serving at the same time:
//!
//! 1. A joining host waits while a host with a different version is serving, or one with a newer
//!    version is about to.
//! 2. A host that hears from a different version serves only after it has been a candidate for one
//!    expiry period.
//! 3. A leaving host that has handed over its slices does not acquire any again once a host with a
//!    different version is about to serve.
//! 4. If a newer version is serving or about to, because it cannot hear the older one, the older
//!    version yields.
//!
//! A peer that is older than the previous release is treated in the same way, but does not know it,
//! and so follows none of these rules. "A refused peer" in docs/internals/safety.md explains why
//! that is safe.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::{Node, Partition, Phase};
use crate::report::ServingRole;
use crate::time::Time;

/// A host that uses a different protocol version.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct OtherVersionPeer {
    /// When its last report arrived, or `None` once it has expired.
    pub heard: Option<Time>,
    part: ServingRole,
    newer: bool,
}

/// The configured hosts that have been heard with a different protocol version.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct OtherVersions {
    pub peers: BTreeMap<String, OtherVersionPeer>,
}

impl OtherVersions {
    /// Clears the arrival time of expired reports.
    pub(super) fn expire(&mut self, now: Time, expiry: Duration) {
        for peer in self.peers.values_mut() {
            peer.heard = peer.heard.filter(|&heard| now.since(heard) < expiry);
        }
    }

    /// Returns the configured hosts that currently use a different protocol version and satisfy
    /// `predicate`.
    pub(super) fn hosts(&self, predicate: impl Fn(&OtherVersionPeer) -> bool) -> Vec<String> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.heard.is_some() && predicate(peer))
            .map(|(host, _)| host.clone())
            .collect()
    }

    /// Returns the hosts with a different version that a joining host must wait for.
    pub(super) fn blocking_hosts(&self) -> Vec<String> {
        self.hosts(|peer| match peer.part {
            ServingRole::Serving => true,
            ServingRole::Candidate => peer.newer,
            ServingRole::None => false,
        })
    }

    /// Returns whether hosts with a different version are serving or about to serve.
    pub(super) fn is_serving(&self) -> bool {
        !self.hosts(|peer| peer.part != ServingRole::None).is_empty()
    }

    /// Returns the hosts with a newer version that a serving host must yield to. A candidate has
    /// not heard that this host is serving, so only the lack of a quorum can still stop it.
    pub(super) fn serving_newer_hosts(&self, partition: Partition) -> Vec<String> {
        self.hosts(|peer| match peer.part {
            ServingRole::Serving => peer.newer,
            ServingRole::Candidate => peer.newer && partition == Partition::Serve,
            ServingRole::None => false,
        })
    }
}

impl Node {
    /// Processes a report that uses a different protocol version. The caller has already discarded
    /// replays.
    pub(super) fn handle_other_version(
        &mut self,
        now: Time,
        host: String,
        part: ServingRole,
        newer: bool,
    ) {
        if host != self.me && self.cluster.hosts.contains_key(&host) {
            let peer = OtherVersionPeer {
                heard: Some(now),
                part,
                newer,
            };
            self.other_versions.peers.insert(host, peer);
        }
    }

    /// Prevents a leaving host without slices from serving as a last resort, because hosts with a
    /// different version do not wait for it.
    pub(super) fn yield_to_other_version(&mut self) {
        let yields = self.other_versions.is_serving();
        if let Phase::Leaving(leave) = &mut self.phase {
            leave.yields |= yields;
        }
    }
}
