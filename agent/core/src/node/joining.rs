//! Decides when a joining host may start serving.
//!
//! A machine outside the cluster keeps a joining host waiting if it answers for a VIP with the
//! cluster MAC, or in relay mode with its own MAC address.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::Serialize;

use super::{Broken, Event, HoldReason, Node, Phase};
use crate::report::ServingRole;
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
    /// The value of the last [`Input::FirstHooks`](super::Input::FirstHooks).
    #[serde(skip)]
    pub awaits_first_hooks: bool,
}

impl Node {
    /// Starts the listening period.
    pub(super) fn start_listening(&mut self, now: Time) {
        self.phase = Phase::Joining { since: now };
        self.joining.candidate_since = None;
    }

    /// No peer has heard this host during the wait, so none of it counts as listening.
    pub(super) fn handle_first_hooks(&mut self, now: Time, is_pending: bool) {
        self.joining.awaits_first_hooks = is_pending;

        if let Phase::Joining { .. } = self.phase {
            self.start_listening(now);
            self.outbox.queue_broadcast();
        }
    }

    pub(super) fn try_to_serve(&mut self, now: Time, since: Time) {
        match self.reason_to_hold(now, since) {
            Some(hold) => self.keep_waiting(now, since, hold),
            None => self.start_serving(now),
        }
    }

    fn keep_waiting(&mut self, now: Time, since: Time, hold: HoldReason) {
        if let HoldReason::Config { .. } | HoldReason::Version { .. } = hold {
            // Once those hosts go silent, this host must keep listening so that its peers learn
            // that it is about to serve.
            self.phase = Phase::Joining {
                since: since.max(now - self.expiry()),
            };
        }

        let is_only_listening = matches!(
            hold,
            HoldReason::Listening { .. } | HoldReason::Unconfirmed { .. }
        );
        if is_only_listening && now.since(since) >= self.time_to_candidacy() {
            self.joining.candidate_since.get_or_insert(now);
        } else {
            self.joining.candidate_since = None;
        }

        if self.joining.hold.as_ref() != Some(&hold) {
            self.emit(Event::Holding { why: hold.clone() });
            self.joining.hold = Some(hold);
        }
    }

    fn start_serving(&mut self, now: Time) {
        self.joining.hold = None;
        self.joining.candidate_since = None;
        self.record_lost_peers(now);
        self.confirm_local_delivery_failure();

        self.phase = Phase::Serving;
        self.joining.has_served = true;
        self.joining.follows_crash = false;
        self.agreement.stale = true;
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
            return Some(self.reason_for_isolation(now));
        }

        if let Some(hosts) = self.outvoted_by() {
            return Some(HoldReason::Config { hosts });
        }
        let hosts = self.other_versions.blocking_hosts();
        if !hosts.is_empty() {
            return Some(HoldReason::Version { hosts });
        }

        let missing: Vec<String> = self
            .other_hosts()
            .filter(|host| !self.has_acked(host, since))
            .cloned()
            .collect();
        self.wait_for_listening_period(now, since, &missing)
            .or_else(|| self.wait_for_vip_responder(&missing))
            .or_else(|| self.wait_for_other_secret(now, &missing))
            .or_else(|| self.wait_for_peers(now, missing))
    }

    /// Explains why this host is still out of the view.
    fn reason_for_isolation(&self, now: Time) -> HoldReason {
        let is_receiving = now.since(self.isolation.last_frame) < self.timing.silence_timeout();
        if !is_receiving || !self.must_stay_out(now) {
            return HoldReason::Isolated;
        }

        let has_quorum = self.partition.allows_serving(&self.cluster, |host| {
            *host == self.me || self.is_peer_alive(host)
        });
        if has_quorum {
            return HoldReason::HeldDown;
        }

        let missing = self.other_hosts().filter(|host| !self.is_peer_alive(host));
        HoldReason::Minority {
            missing: missing.cloned().collect(),
        }
    }

    /// Returns the hold reason while hosts that may be running still have time to be heard.
    fn wait_for_listening_period(
        &self,
        now: Time,
        since: Time,
        missing: &[String],
    ) -> Option<HoldReason> {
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

        self.is_listening_for_unlisted_hosts(now, since)
            .then(|| HoldReason::Listening {
                missing: missing.to_vec(),
            })
    }

    /// Returns the hold reason if a machine that we cannot agree with replies for a VIP.
    fn wait_for_vip_responder(&self, missing: &[String]) -> Option<HoldReason> {
        let mac = self.joining.vip_responder?;

        // A serving host in this cluster explains the replies, even if our config does not list it.
        // So does the sender itself, if it has stopped serving since.
        let is_explained = self
            .live_reports()
            .any(|report| report.serving_role() == ServingRole::Serving || report.mac == mac);
        if is_explained {
            return None;
        }

        // A host with this name and a different secret proves nothing on its own, because another
        // cluster may use the same names.
        let hosts: Vec<String> = missing
            .iter()
            .filter(|host| self.secrets.serving.contains_key(*host))
            .cloned()
            .collect();
        if hosts.is_empty() {
            Some(HoldReason::AddressTaken { mac })
        } else {
            Some(HoldReason::Secret { hosts })
        }
    }

    /// Returns the hold reason if this host lacks a quorum or a lease, or must still give notice to
    /// hosts with another protocol version.
    fn wait_for_peers(&self, now: Time, missing: Vec<String>) -> Option<HoldReason> {
        let has_quorum = self.partition.allows_serving(&self.cluster, |host| {
            *host == self.me
                || self
                    .live_report(host)
                    .is_some_and(|report| report.config == self.cluster.config)
        });
        if !has_quorum {
            return Some(HoldReason::Minority { missing });
        }

        if self.provable_lease(now).is_none() {
            let hosts: Vec<String> = self
                .membership
                .live_peers()
                .filter(|peer| peer.acked_seq.is_none())
                .map(|peer| peer.report.host.clone())
                .collect();
            if hosts.is_empty() {
                return Some(HoldReason::Listening { missing });
            }
            return Some(HoldReason::Unconfirmed { hosts });
        }

        let hears_other_version = !self.other_versions.hosts(|_| true).is_empty();
        if hears_other_version && !self.has_announced_candidacy(now) {
            return Some(HoldReason::Listening { missing });
        }
        None
    }

    /// Returns whether this host has been a candidate for an expiry period.
    pub(super) fn has_announced_candidacy(&self, now: Time) -> bool {
        self.joining
            .candidate_since
            .is_some_and(|since| now.since(since) >= self.expiry())
    }

    /// Returns whether a live host has acknowledged a report that we sent since we started
    /// listening. Before that, this host was isolated and no peer waited for it.
    fn has_acked(&self, host: &str, since: Time) -> bool {
        let Some(peer) = self.membership.peers.get(host) else {
            return false;
        };

        // With a coarse clock, the first report can have the same timestamp as the start of the
        // listening period.
        let is_heard = peer.alive && !peer.unheard;
        let has_acked = peer.acked_seq.is_some() && peer.basis >= Some(since);
        is_heard && (has_acked || self.is_rule_disabled(Broken::ReportCountsAsAck))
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
