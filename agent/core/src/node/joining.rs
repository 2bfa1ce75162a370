//! Decides when a joining host may start serving.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Event, HoldReason, Node, Phase};
use crate::report::{Report, ServingRole};
use crate::time::Time;

/// What a host has learned while it waits to serve.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Joining {
    /// Why this host is not serving.
    pub hold: Option<HoldReason>,
    /// The time since which only the listening period has kept us from serving.
    pub candidate_since: Option<Time>,
    /// Whether this agent has served since the link came up, which implies that it has heard from
    /// all live hosts.
    pub has_served: bool,
    /// Whether the previous agent crashed and this one has not served yet. Agents on other hosts
    /// may have crashed as well.
    pub follows_crash: bool,
    /// The MAC address of a machine that replies to probes for a VIP while this host is joining.
    pub vip_responder: Option<[u8; 6]>,
}

impl Node {
    /// Starts the listening period.
    pub(super) fn start_listening(&mut self, now: Time) {
        self.phase = Phase::Joining { since: now };
        self.joining.candidate_since = None;
    }

    pub(super) fn try_to_serve(&mut self, now: Time, since: Time) {
        match self.reason_to_hold(now, since) {
            Some(hold) => {
                if let HoldReason::Config { .. } | HoldReason::Version { .. } = hold {
                    // Once those hosts go silent, this host must keep listening so that its peers
                    // learn that it is about to serve.
                    self.phase = Phase::Joining {
                        since: since.max(now - self.expiry()),
                    };
                }
                self.joining.candidate_since = match hold {
                    HoldReason::Listening { .. } | HoldReason::Unconfirmed { .. }
                        if now.since(since) >= self.time_to_candidacy() =>
                    {
                        self.joining.candidate_since.or(Some(now))
                    }
                    _ => None,
                };
                if self.joining.hold.as_ref() != Some(&hold) {
                    self.emit(Event::Holding { why: hold.clone() });
                    self.joining.hold = Some(hold);
                }
            }
            None => {
                self.joining.hold = None;
                self.joining.candidate_since = None;
                self.record_lost_peers(now);
                self.phase = Phase::Serving;
                (self.joining.has_served, self.joining.follows_crash) = (true, false);
                self.agreement.stale = true;
            }
        }
    }

    /// Returns whether this host has listened long enough to have heard from all live hosts.
    pub(super) fn has_listened(&self, now: Time) -> bool {
        match self.phase {
            // A kernel that rejects this config may accept the next one.
            Phase::Starting => self.handover.refused,
            Phase::Joining { since } => now.since(since) >= self.expiry(),
            _ => self.serves(),
        }
    }

    /// Returns the reason why a joining host must not serve yet, if there is one.
    pub(super) fn reason_to_hold(&self, now: Time, since: Time) -> Option<HoldReason> {
        if self.name_conflicts.is_name_taken(now, self.expiry()) {
            return Some(HoldReason::NameTaken);
        }
        if !self.link_up {
            return Some(HoldReason::NoLink);
        }
        if self.isolation.isolated {
            let is_receiving = now.since(self.isolation.last_frame) < self.timing.silence_timeout();
            return Some(match is_receiving && self.must_stay_out(now) {
                false => HoldReason::Isolated,
                true if !self
                    .partition
                    .allows_serving(&self.cluster, |h| *h == self.me || self.is_peer_alive(h)) =>
                {
                    let missing = self
                        .cluster
                        .hosts
                        .keys()
                        .filter(|h| **h != self.me && !self.is_peer_alive(h));
                    HoldReason::Minority {
                        missing: missing.cloned().collect(),
                    }
                }
                true => HoldReason::HeldDown,
            });
        }
        if let Some(hosts) = self.outvoted_by() {
            return Some(HoldReason::Config { hosts });
        }
        let hosts = self.other_versions.blocking_hosts();
        if !hosts.is_empty() {
            return Some(HoldReason::Version { hosts });
        }
        let others = || self.cluster.hosts.keys().filter(|h| **h != self.me);
        let missing: Vec<String> = others()
            .filter(|h| !self.has_acked(h, since))
            .cloned()
            .collect();
        // A host that only the staged config lists may have been running with it, and its kernel
        // may still hold a lease.
        let staged = self
            .staged
            .iter()
            .flat_map(|staged| staged.cluster.hosts.keys());
        let added =
            staged.filter(|h| **h != self.me && !missing.contains(h) && !self.has_acked(h, since));
        let awaited: Vec<String> = missing.iter().chain(added).cloned().collect();
        if !awaited.is_empty() && now.since(since) < self.listening_period() {
            return Some(HoldReason::Listening { missing: awaited });
        }
        if self.is_listening_for_unlisted_hosts(now, since) {
            return Some(HoldReason::Listening { missing });
        }
        // A serving host in this cluster explains the replies, even if our config does not list it.
        let together = self
            .live_reports()
            .any(|report| report.serving_role() == ServingRole::Serving);
        if let Some(mac) = self.joining.vip_responder.filter(|_| !together) {
            // A host with this name and a different secret proves nothing on its own, because
            // another cluster may use the same names.
            let apart = missing
                .iter()
                .filter(|h| self.secrets.serving.contains_key(*h));
            let hosts: Vec<String> = apart.cloned().collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::AddressTaken { mac },
                false => HoldReason::Secret { hosts },
            });
        }
        if let Some(hold) = self.wait_for_other_secret(now, &missing) {
            return Some(hold);
        }
        let is_one_of_us = |report: &Report| report.config == self.cluster.config;
        let present = |h: &String| *h == self.me || self.live_report(h).is_some_and(is_one_of_us);
        if !self.partition.allows_serving(&self.cluster, present) {
            return Some(HoldReason::Minority { missing });
        }
        if self.provable_lease(now).is_none() {
            let unconfirmed = self
                .membership
                .peers
                .values()
                .filter(|p| p.alive && p.acked_seq.is_none());
            let hosts: Vec<String> = unconfirmed.map(|p| p.report.host.clone()).collect();
            return Some(match hosts.is_empty() {
                true => HoldReason::Listening { missing },
                false => HoldReason::Unconfirmed { hosts },
            });
        }
        let announced = self
            .joining
            .candidate_since
            .is_some_and(|since| now.since(since) >= self.expiry());
        if !self.other_versions.hosts(|_| true).is_empty() && !announced {
            return Some(HoldReason::Listening { missing });
        }
        None
    }

    /// Returns whether a live host has acknowledged a report that we sent since we started
    /// listening. Before that, this host was isolated and no peer waited for it.
    fn has_acked(&self, host: &str, since: Time) -> bool {
        let heard = self.is_rule_disabled(Broken::ReportCountsAsAck);
        // With a coarse clock, the first report can have the same timestamp as the start of the
        // listening period.
        let is_heard = |p: &Peer| p.alive && !p.unheard;
        let is_acked = |p: &Peer| p.acked_seq.is_some() && p.basis >= Some(since);
        self.membership
            .peers
            .get(host)
            .is_some_and(|p| is_heard(p) && (is_acked(p) || heard))
    }

    /// Returns how long a host listens before it announces itself as a candidate.
    ///
    /// A peer keeps its lease on a report without that announcement, and the report may take up to
    /// one expiry period to arrive. It must then be older than the silence threshold by the time
    /// this host serves.
    fn time_to_candidacy(&self) -> Duration {
        self.expiry().saturating_sub(self.timing.silence_timeout())
    }

    /// Returns how long a host listens before serving without a peer that has not acknowledged it.
    ///
    /// A peer that hears from this host within one expiry period and gets no acknowledgement will
    /// have lost its lease one expiry period later.
    pub(super) fn listening_period(&self) -> Duration {
        if self.is_rule_disabled(Broken::ShortListening) {
            self.expiry()
        } else {
            self.expiry() * 2
        }
    }
}
