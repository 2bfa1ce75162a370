//! Breaks the tie between hosts that start with different secrets and therefore cannot agree on
//! anything.
//!
//! Their messages are unauthenticated, so they can only delay startup, and a serving host ignores
//! them. While no host is serving, the sides take turns in order of host name. A side with more
//! than half of the hosts does not wait for its turn or for candidates. It only waits long enough
//! to notice a side that has just begun to serve.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::{HoldReason, Node, UNAUTHENTICATED_INTERVAL};
use crate::time::Time;

/// A configured host whose datagrams fail authentication.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct OtherSecret {
    pub first_heard: Time,
    pub last_heard: Time,
}

/// The configured hosts that appear to use a different secret.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct OtherSecrets {
    pub unauthenticated: BTreeMap<String, OtherSecret>,
    /// The hosts that claim to be serving, and when that was last observed.
    pub serving: BTreeMap<String, Time>,
    /// The hosts that claim to be about to serve, and when that was last observed.
    pub candidates: BTreeMap<String, Time>,
}

impl OtherSecrets {
    /// Records a datagram from a configured host's address that failed authentication.
    pub(super) fn record_unauthenticated(&mut self, now: Time, host: String) {
        let new = OtherSecret {
            first_heard: now,
            last_heard: now,
        };
        self.unauthenticated.entry(host).or_insert(new).last_heard = now;
    }

    /// Forgets the hosts that have been silent for `expiry`.
    pub(super) fn expire(&mut self, now: Time, expiry: Duration) {
        let is_recent = |at: Time| now.since(at) < expiry + UNAUTHENTICATED_INTERVAL;
        self.unauthenticated
            .retain(|_, other| is_recent(other.last_heard));
        self.serving.retain(|_, at| is_recent(*at));
        self.candidates.retain(|_, at| is_recent(*at));
    }
}

impl Node {
    fn is_listed_by_a_service(&self, host: &str) -> bool {
        self.cluster
            .services
            .iter()
            .any(|service| service.is_assigned_to(host))
    }

    /// Returns whether this host may send periodic ARP replies and neighbour advertisements for the
    /// VIPs.
    ///
    /// They keep hosts with another secret from starting, so a side that consists only of witnesses
    /// must not send them.
    pub fn may_advertise_vips(&self) -> bool {
        self.state().is_serving() && !self.has_only_witnesses()
    }

    /// Returns whether this host and all its live peers are witnesses, which are hosts that no
    /// service lists.
    pub fn has_only_witnesses(&self) -> bool {
        !self.is_listed_by_a_service(&self.me)
            && !self
                .live_reports()
                .any(|report| self.is_listed_by_a_service(&report.host))
    }

    /// Returns the hold reason if this joining host must wait for `missing` hosts that use a
    /// different secret.
    pub(super) fn wait_for_other_secret(
        &self,
        now: Time,
        missing: &[String],
    ) -> Option<HoldReason> {
        // A host that no service lists, such as a witness, serves nothing. It neither blocks a side
        // nor wins for one.
        let rivals = self
            .secrets
            .unauthenticated
            .iter()
            .filter(|(host, _)| missing.contains(host) && self.is_listed_by_a_service(host));

        // Without a rival, there is no reason to wait.
        let newest_rival_at = rivals.clone().map(|(_, rival)| rival.first_heard).max()?;

        let our_side_serves = self.membership.live_peers().any(|peer| {
            peer.report.state.is_serving() && self.is_listed_by_a_service(&peer.report.host)
        });
        if our_side_serves {
            return None;
        }

        let hosts: Vec<String> = rivals.map(|(host, _)| host.clone()).collect();
        let Some(our_first) = self.first_host_of_our_side() else {
            return Some(HoldReason::Secret { hosts });
        };

        // Our side consists of this host and all of its live peers.
        let is_majority = self.is_majority(|_| true);
        let turn_ends = if is_majority {
            newest_rival_at
        } else {
            let rivals_ahead = hosts.iter().filter(|host| *host < our_first).count() as u32;
            self.end_of_turn(newest_rival_at, rivals_ahead)
        };

        // If two hosts are about to serve, the first by name takes precedence.
        let rival_has_precedence = hosts.iter().any(|host| {
            self.secrets.serving.contains_key(host)
                || (!is_majority && *host < self.me && self.secrets.candidates.contains_key(host))
        });
        if rival_has_precedence || now + self.expiry() < turn_ends {
            return Some(HoldReason::Secret { hosts });
        }

        // For the last expiry period of its turn, this host is a candidate, which tells the hosts
        // after it to keep waiting.
        let must_listen = now < turn_ends || !self.has_announced_candidacy(now);
        must_listen.then(|| HoldReason::Listening {
            missing: missing.to_vec(),
        })
    }

    /// Returns the first name among this host and its live peers, not counting witnesses.
    fn first_host_of_our_side(&self) -> Option<&String> {
        self.configured_peers()
            .filter(|peer| peer.alive)
            .map(|peer| &peer.report.host)
            .chain([&self.me])
            .filter(|host| self.is_listed_by_a_service(host))
            .min()
    }

    /// Returns when our side's turn ends, if the first turn begins at `start`.
    ///
    /// A host that does not hear from us starts serving after its listening period, so the first
    /// turn must end later than that. Each turn ends with one expiry period as a candidate, which
    /// tells the hosts after us to keep waiting.
    fn end_of_turn(&self, start: Time, rivals_ahead: u32) -> Time {
        let turn = self.listening_period() + self.timing.silence_timeout();
        start + (turn + self.expiry()) * rivals_ahead + turn
    }
}
