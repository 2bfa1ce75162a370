//! Checkpoints: the state that an agent saves so that the next agent can continue the same
//! incarnation.
//!
//! If an agent starts while the previous agent's lease is still valid in the kernel, its peers only
//! see a host that was briefly silent. The new agent keeps the incarnation, the view and the slices
//! that the kernel accepts. It does not know what its peers have acknowledged, so it neither renews
//! its lease nor acquires slices until all peers have acknowledged it again. If they do not do so
//! in time, the lease expires and a new incarnation starts.
//!
//! If saving a checkpoint takes longer than one lease, the host loses its slices. If it cannot be
//! saved, the agent deletes it, because a stale checkpoint is worse than none. The next agent also
//! allows for a deletion that has failed.
//!
//! A checkpoint has neither the peers' claims nor their details. Until a peer's first report
//! arrives (`Node::awaits_first_report`), the peer counts as alive, but no rule relies on its
//! details (`Node::is_heard`). The view markers follow from those details, so until the agent has
//! heard all members, it adds only its own `stays` and `barred`, which it finds in the checkpoint's
//! view.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::membership::{Peer, PeerAckState};
use super::{Action, Broken, ConnectionTracking, Event, Node, Partition, Phase, Promise};
use crate::report::{Claims, HostState, Report, Stamp};
use crate::slice_states::SliceStates;
use crate::time::{Time, Timing};
use crate::unhealthy::Unhealthy;
use crate::view::{Cluster, ConfigId, Member, View};

/// Number of report sequence numbers reserved at a time, enough for 15 minutes of heartbeats. The
/// checkpoint stores the end of the range so that no number is reused.
const RESERVED_SEQ_NUMBERS: u64 = 10_000;

/// Reason given for a service that was unhealthy when the agent was restarted.
const BEFORE_RESTART: &str = "it was unhealthy when the agent was restarted";

/// Startup parameters of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartParams {
    /// Name of this host, normally one of `cluster.hosts`. A host that is not listed there has
    /// weight 0.
    pub host: String,
    /// The MAC address of the service interface.
    pub mac: [u8; 6],
    /// The part of the config that is shared by all hosts.
    pub cluster: Cluster,
    /// Protocol timing parameters.
    pub timing: Timing,
    /// Policy for network partitions. All hosts must use the same policy, so it must be included in
    /// the config digest.
    pub partition: Partition,
    /// Connection tracking settings.
    pub follow: ConnectionTracking,
    /// The incarnation number to use, unless an earlier incarnation is resumed. It must exceed all
    /// earlier numbers. If peers know of a higher number, the node picks one above that.
    pub incarnation: u64,
    /// The slice states currently installed in the kernel.
    pub leftover: SliceStates,
    /// When the kernel's current lease expires.
    pub lease_until: Option<Time>,
    /// The checkpoint saved by the previous agent during this boot.
    pub checkpoint: Option<Box<Checkpoint>>,
}

/// State that an agent saves for the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The incarnation number.
    pub incarnation: u64,
    /// Exclusive upper bound on the report sequence numbers used in this incarnation.
    pub seq_limit: u64,
    /// The config that the agent was running with.
    #[serde(rename = "definition")]
    pub config: ConfigId,
    /// The host's weight.
    pub weight: u8,
    /// The services that the operator had drained.
    pub drained: BTreeSet<String>,
    /// The members of the view, including this host.
    pub members: BTreeMap<String, Member>,
    /// Stamps of the last reports from hosts that were down, because gossip may deliver those
    /// reports again.
    #[serde(rename = "gone")]
    pub down: BTreeMap<String, Stamp>,
    /// Slices whose connections were lost when a host failed.
    pub orphaned: Claims,
    /// When `orphaned` expires.
    pub orphaned_until: Time,
    /// The peers' acknowledgements. After a graceful restart this covers all peers. Otherwise it
    /// covers only the peers that were silent and therefore no longer limited the lease.
    pub known: BTreeMap<String, PeerAckState>,
    /// After a graceful restart, the time since the service interface last received a frame from
    /// another host. Otherwise zero.
    #[serde(default)]
    pub no_frame: Duration,
}

/// The checkpoints that this agent has written or resumed from.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Checkpoints {
    /// The time until which the member list of the checkpoint that this agent resumed from may be
    /// outdated.
    pub unproven_until: Option<Time>,
    pub saved: Option<Box<Checkpoint>>,
    /// The checkpoint for an agent that comes back after a leave in which no host took over.
    pub on_exit: Option<Box<Checkpoint>>,
}

impl Node {
    /// Returns whether this agent can continue the previous agent's incarnation.
    pub(super) fn can_resume(
        &self,
        now: Time,
        checkpoint: &Checkpoint,
        lease_until: Option<Time>,
    ) -> bool {
        checkpoint.config == self.cluster.config
            && checkpoint.members.contains_key(&self.me)
            && lease_until.is_some_and(|until| until > now)
            && !self.is_rule_disabled(Broken::NoGuards)
    }

    /// Continues the previous agent's incarnation.
    pub(super) fn resume_from(
        &mut self,
        now: Time,
        checkpoint: Checkpoint,
        lease_until: Option<Time>,
    ) {
        let incarnation = checkpoint.incarnation;
        self.stamp = Stamp {
            incarnation,
            seq: checkpoint.seq_limit,
        };
        self.phase = Phase::Serving;
        self.restore_orphans(&checkpoint);
        self.restore_own_member(&checkpoint);

        self.lease.granted = lease_until;
        self.lease.confirmed = lease_until;
        self.isolation.isolated = false;
        self.isolation.last_frame = now - checkpoint.no_frame;
        self.connections
            .update_from_kernel(now, &self.handover.held);

        self.restore_peers(now, &checkpoint);
        self.restore_view(now, checkpoint);

        self.outbox.queue_broadcast();
        self.emit(Event::Resumed { incarnation });
    }

    fn restore_orphans(&mut self, checkpoint: &Checkpoint) {
        self.orphans.resume(
            checkpoint.seq_limit,
            checkpoint.orphaned.clone(),
            checkpoint.orphaned_until,
        );

        if !self.orphans.slices().is_empty() {
            // The host was declared down one expiry after its last heartbeat.
            let declared_down_at =
                checkpoint.orphaned_until - self.connections.follow.drain_timeout;
            self.orphans.inherited_failure = Some(declared_down_at - self.timing.expiry());
        }
    }

    /// Restores the state that makes up this host's entry in the view.
    fn restore_own_member(&mut self, checkpoint: &Checkpoint) {
        self.weight = checkpoint.weight;
        self.drained = checkpoint.drained.clone();

        if let Some(me) = checkpoint.members.get(&self.me) {
            self.health_failures = me
                .unhealthy
                .iter()
                .map(|service| (service.clone(), Unhealthy::Failed(BEFORE_RESTART.into())))
                .collect();
            self.holds = me.holds.clone();
            self.staying = me.staying().map(String::from).collect();
            self.barred = me.bars().map(String::from).collect();
            self.delivery.has_failed = me.no_delivery;
            self.restore_loads(me);
        }
    }

    fn restore_peers(&mut self, now: Time, checkpoint: &Checkpoint) {
        for (name, member) in &checkpoint.members {
            if *name == self.me {
                continue;
            }
            let acks = checkpoint.known.get(name).copied();
            let report = self.placeholder_report(name, member, acks.unwrap_or_default().heard);
            let peer = Peer::from_checkpoint(now, Arc::new(report), true, acks);
            self.membership.peers.insert(name.clone(), peer);
        }

        for (name, &stamp) in &checkpoint.down {
            let report = Report::minimal(name.clone(), stamp, self.cluster.config, HostState::Left);
            let peer = Peer::from_checkpoint(now, Arc::new(report), false, self.expired_ack());
            self.membership.peers.insert(name.clone(), peer);
        }
    }

    fn restore_view(&mut self, now: Time, checkpoint: Checkpoint) {
        self.agreement.view_seq = checkpoint.seq_limit + 1;
        self.agreement.complete_view_seq = checkpoint.seq_limit + 1;
        // The previous agent may have been in contact with a majority until just now.
        self.quorum.majority_heard = now;

        let mut hosts = self.cluster.hosts.keys();
        if !hosts.all(|host| checkpoint.members.contains_key(host)) {
            self.checkpoints.unproven_until = Some(now + self.timing.expiry());
        }

        self.agreement.view = Some(View::new(&self.cluster, checkpoint.members));
        self.update_tables();
        self.agreement.stale = true;
    }

    /// Returns whether a host may be serving that is missing from the checkpoint, because it joined
    /// while no checkpoint could be written. After one expiry period, either that host has been
    /// heard from or its lease has expired.
    pub(super) fn may_have_missed_a_join(&mut self, now: Time) -> bool {
        self.checkpoints
            .unproven_until
            .take_if(|until| now >= *until);
        self.checkpoints.unproven_until.is_some() && !self.view_is_complete()
    }

    /// Returns whether this agent resumed a previous agent's incarnation and sent its first report
    /// within the last `time`, which must not exceed one lease.
    pub(super) fn has_resumed_within(&self, time: Duration) -> bool {
        let first = self.lease.first.unwrap_or(self.stamp.seq);
        // Only a resumed agent starts above the sequence numbers reserved by a checkpoint.
        first >= RESERVED_SEQ_NUMBERS
            && self
                .lease
                .time_of(first)
                .is_none_or(|at| self.last_step.since(at) < time)
    }

    /// Builds a placeholder report for a member of the checkpoint's view. It contains nothing that
    /// decisions depend on.
    fn placeholder_report(&self, host: &str, member: &Member, heard: Stamp) -> Report {
        let state = if member.eligible {
            HostState::Serving
        } else {
            HostState::Leaving
        };
        let stamp = heard.max(Stamp {
            incarnation: member.incarnation,
            seq: 0,
        });
        let health_failures = member
            .unhealthy
            .iter()
            .map(|service| (service.clone(), Unhealthy::Failed(String::new())))
            .collect();

        Report {
            weight: member.weight,
            drained: member.without_loads().drained,
            health_failures,
            holds: member.holds.clone(),
            no_delivery: member.no_delivery,
            ..Report::minimal(host.into(), stamp, self.cluster.config, state)
        }
    }

    fn down_peers(&self) -> BTreeMap<String, Stamp> {
        let down = self.membership.peers.iter().filter(|(_, p)| !p.alive);
        down.map(|(name, p)| (name.clone(), p.stamp)).collect()
    }

    /// Saves the checkpoint for the next agent. This must happen before sending the report that
    /// depends on it.
    pub(super) fn save_checkpoint(&mut self) {
        let (Phase::Serving, Some(view)) = (self.phase, self.resumable_view()) else {
            self.discard_checkpoint();
            return;
        };
        if let Some(saved) = &self.checkpoints.saved
            && self.is_up_to_date(saved, view)
        {
            return;
        }

        let checkpoint = Box::new(self.new_checkpoint(view));
        self.checkpoints.saved = Some(checkpoint.clone());
        self.actions
            .push_back(Action::SaveCheckpoint(Some(checkpoint)));
    }

    fn discard_checkpoint(&mut self) {
        if self.checkpoints.saved.take().is_some() {
            self.actions.push_back(Action::SaveCheckpoint(None));
        }
    }

    fn is_up_to_date(&self, saved: &Checkpoint, view: &View) -> bool {
        saved.incarnation == self.stamp.incarnation
            && saved.seq_limit > self.stamp.seq
            && saved.config == self.cluster.config
            && saved.weight == self.weight
            && saved.drained == self.drained
            && saved.members == view.members
            && saved.orphaned == *self.orphans.slices()
            && saved.orphaned_until == self.orphans.until()
            && saved.known == self.silent_peers()
    }

    /// Returns the view, unless the next agent must start a new incarnation. It would not know of a
    /// promise, or of live hosts that are outside the view just after a config change.
    fn resumable_view(&self) -> Option<&View> {
        let view = self.agreement.view.as_ref()?;
        (self.promise == Promise::None && self.view_covers_serving_peers(view)).then_some(view)
    }

    /// Returns the most recently saved checkpoint.
    pub fn saved_checkpoint(&self) -> Option<Box<Checkpoint>> {
        self.checkpoints.saved.clone()
    }

    /// Returns the checkpoint for an immediate restart: the saved checkpoint plus the peers'
    /// acknowledgements.
    pub fn checkpoint(&self) -> Option<Box<Checkpoint>> {
        let checkpoint = self.checkpoints.saved.clone()?;
        Some(if self.is_rule_disabled(Broken::RestartLosesAcks) {
            checkpoint
        } else {
            self.with_acks(checkpoint)
        })
    }

    /// Returns the checkpoint for an agent that comes back after a leave in which no other host
    /// took over.
    pub(super) fn checkpoint_after_leave(&self) -> Option<Box<Checkpoint>> {
        let view = self.resumable_view()?;
        Some(self.with_acks(Box::new(self.new_checkpoint(view))))
    }

    fn with_acks(&self, mut checkpoint: Box<Checkpoint>) -> Box<Checkpoint> {
        checkpoint.known.clear();
        for (name, peer) in &self.membership.peers {
            if peer.alive
                && let Some(basis) = peer.basis
            {
                let acks = PeerAckState {
                    basis,
                    constant_since: peer.constant_since,
                    silent: self.last_step.since(peer.heard),
                    heard: peer.ack(),
                };
                checkpoint.known.insert(name.clone(), acks);
            }
        }

        checkpoint.no_frame = self.last_step.since(self.isolation.last_frame);
        checkpoint
    }

    fn new_checkpoint(&self, view: &View) -> Checkpoint {
        Checkpoint {
            incarnation: self.stamp.incarnation,
            seq_limit: self.stamp.seq + RESERVED_SEQ_NUMBERS,
            config: self.cluster.config,
            weight: self.weight,
            drained: self.drained.clone(),
            members: view.members.clone(),
            down: self.down_peers(),
            orphaned: self.orphans.slices().clone(),
            orphaned_until: self.orphans.until(),
            known: self.silent_peers(),
            no_frame: Duration::ZERO,
        }
    }

    /// Returns the peers that have been silent for so long that the lease no longer depends on
    /// their acknowledgements.
    ///
    /// The next agent must not ignore them, because it may hear again from one that has taken over.
    /// The time of their acknowledgements no longer matters. The next agent acknowledges their last
    /// reports again, so that they can tell when it will declare them down.
    fn silent_peers(&self) -> BTreeMap<String, PeerAckState> {
        let mut silent = BTreeMap::new();
        let Some(expired) = self.expired_ack() else {
            return silent;
        };

        for (name, peer) in &self.membership.peers {
            if peer.alive && self.last_step.since(peer.heard) >= self.timing.silence_timeout() {
                let heard = peer.ack();
                silent.insert(name.clone(), PeerAckState { heard, ..expired });
            }
        }
        silent
    }

    /// Returns the record for a peer whose acknowledgements are too old to limit a lease.
    fn expired_ack(&self) -> Option<PeerAckState> {
        if self.is_rule_disabled(Broken::CheckpointOmitsSilentPeers) {
            return None;
        }

        let never = Time::default();
        Some(PeerAckState {
            basis: never,
            constant_since: never,
            silent: self.timing.silence_timeout(),
            ..PeerAckState::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{NOW, host, ms, peer};

    /// A lease that ignores a silent peer must shrink again if that peer returns without hearing
    /// the next agent.
    #[test]
    fn next_agent_knows_which_peers_were_silent() {
        let mut before = host(&["a", "c"]);
        peer(&mut before, "a").heard = NOW - ms(500);
        before.save_checkpoint();
        let mut next = host(&["a", "c"]);
        next.resume_from(
            NOW,
            *before.saved_checkpoint().unwrap(),
            Some(NOW + ms(800)),
        );
        let silent = peer(&mut next, "a");
        assert_eq!(
            (silent.basis, silent.heard, silent.ack().seq),
            (Some(Time::default()), NOW - ms(400), 10)
        );
        assert_eq!(peer(&mut next, "c").basis, None);
    }
}
