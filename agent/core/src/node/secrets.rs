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
        let is_listed = |host: &&String| self.is_listed_by_a_service(host);
        let others = || {
            self.secrets
                .unauthenticated
                .iter()
                .filter(|(host, _)| missing.contains(host) && is_listed(host))
        };
        let newest = others().map(|(_, other)| other.first_heard).max()?;
        if self
            .membership
            .live_peers()
            .any(|p| p.report.state.is_serving() && is_listed(&&p.report.host))
        {
            return None;
        }
        let hosts: Vec<String> = others().map(|(host, _)| host.clone()).collect();
        let our_peers = self
            .configured_peers()
            .filter(|p| p.alive)
            .map(|p| &p.report.host);
        let Some(our_first) = our_peers.chain([&self.me]).filter(is_listed).min() else {
            return Some(HoldReason::Secret { hosts });
        };
        let ahead = hosts.iter().filter(|host| *host < our_first).count() as u32;
        // A host that does not hear from us starts serving after its listening period, so the first
        // turn must end later than that. Each turn ends with one expiry period as a candidate,
        // which tells the hosts after us to keep waiting.
        let turn = self.listening_period() + self.timing.silence_timeout();
        let is_majority = self.is_majority(|_| true);
        let end = if is_majority {
            newest
        } else {
            newest + (turn + self.expiry()) * ahead + turn
        };
        // If two hosts are about to serve, the first by name takes precedence.
        let takes_precedence = |host: &String| {
            self.secrets.serving.contains_key(host)
                || !is_majority && *host < self.me && self.secrets.candidates.contains_key(host)
        };
        if hosts.iter().any(takes_precedence) || now + self.expiry() < end {
            return Some(HoldReason::Secret { hosts });
        }
        let has_announced = self
            .joining
            .candidate_since
            .is_some_and(|since| now.since(since) >= self.expiry());
        (now < end || !has_announced).then(|| HoldReason::Listening {
            missing: missing.to_vec(),
        })
    }
}
