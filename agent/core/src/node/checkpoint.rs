//! The checkpoint: state that outlives an agent, enough for the next one to continue the same incarnation.
//!
//! If an agent starts while the lease of the last agent still runs in the kernel, its peers see a host that was silent
//! for a moment. It keeps the incarnation, the view and the slices that the kernel accepts. It does not know its peers'
//! answers. So it neither extends its lease nor acquires a slice before all peers have answered again. If they do not
//! answer in time, the lease ends and a new incarnation begins.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::membership::{Known, Peer};
use super::sight::seeing;
use super::{Action, Broken, Event, Follow, Node, Partition, Phase};
use crate::report::{Claims, HostState, Report, Stamp};
use crate::slice_states::SliceStates;
use crate::time::{Time, Timing};
use crate::view::{Cluster, DefinitionId, Member, View};

/// Number of report numbers that are reserved at once. The checkpoint has the last of them, so that no number is used
/// twice. Enough for a quarter of an hour of heartbeats.
const NUMBERS: u64 = 10_000;

/// Reason given for a service that was unhealthy when the agent was replaced.
const BEFORE_RESTART: &str = "it was ill when the agent was restarted";

/// Parameters of a new host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// Name of the host, one of `cluster.hosts`; a host that is not has weight 0.
    pub host: String,
    /// The MAC address of its service device.
    pub mac: [u8; 6],
    /// The part of the definition that the hosts have in common.
    pub cluster: Cluster,
    /// Durations of the protocol.
    pub timing: Timing,
    /// Policy for a cluster that falls apart. All hosts need the same one, so it belongs into the definition's digest.
    pub partition: Partition,
    /// The connections that are followed.
    pub follow: Follow,
    /// The number of its incarnation, unless it continues an earlier one. Greater than that of any earlier
    /// incarnation; if peers know a greater one, the node picks its own beyond that.
    pub incarnation: u64,
    /// The present slice states of its kernel.
    pub leftover: SliceStates,
    /// End of the kernel's present lease.
    pub lease_until: Option<Time>,
    /// Checkpoint of the last agent on this boot.
    pub checkpoint: Option<Box<Checkpoint>>,
}

/// State that an agent saves for the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The incarnation.
    pub incarnation: u64,
    /// Upper bound of the incarnation's report numbers, exclusive.
    pub seq_limit: u64,
    /// The definition that the agent ran by.
    pub definition: DefinitionId,
    /// The host's weight.
    pub weight: u8,
    /// The services that its operator had drained.
    pub drained: BTreeSet<String>,
    /// The hosts of its view, itself included.
    pub members: BTreeMap<String, Member>,
    /// The last reports of hosts that had gone by then: gossip may repeat them.
    pub gone: BTreeMap<String, Stamp>,
    /// Slices whose connections have died with a host.
    pub orphaned: Claims,
    /// Time until which `orphaned` matters.
    pub orphaned_until: Time,
    /// The peers' answers: of all peers when the agent was replaced in order; otherwise of those that were silent, and so
    /// bounded the lease no more.
    pub known: BTreeMap<String, Known>,
    /// Time since the service device last received another host's frame, when the agent was replaced in order; otherwise zero.
    #[serde(default)]
    pub no_frame: Duration,
}

impl Node {
    /// Whether this agent can continue the last agent's incarnation.
    pub(super) fn can_resume(&self, now: Time, checkpoint: &Checkpoint, lease_until: Option<Time>) -> bool {
        checkpoint.definition == self.cluster.definition
            && checkpoint.members.contains_key(&self.me)
            && lease_until.is_some_and(|until| until > now)
            && !self.broken(Broken::NoGuards)
    }

    /// Continues the incarnation of the last agent.
    pub(super) fn resume_from(&mut self, now: Time, checkpoint: Checkpoint, lease_until: Option<Time>) {
        let Checkpoint { incarnation, seq_limit, weight, drained, members, gone, known, .. } = checkpoint;
        self.orphans.resume(seq_limit, checkpoint.orphaned, checkpoint.orphaned_until);
        self.stamp = Stamp { incarnation, seq: seq_limit };
        self.phase = Phase::Serving;
        self.weight = weight;
        self.drained = drained;
        if let Some(me) = members.get(&self.me) {
            self.ill = me.ill.iter().map(|service| (service.clone(), BEFORE_RESTART.into())).collect();
            self.holds = me.holds.clone();
            self.seeing = seeing(self.timing.heartbeat, me.blind, now);
        }
        (self.lease.granted, self.lease.confirmed) = (lease_until, lease_until);
        self.deaf = false;
        self.ears = now - checkpoint.no_frame;
        self.connections.settled(now, &self.held);
        for (name, member) in members.iter().filter(|(name, _)| **name != self.me) {
            let known = known.get(name).copied();
            let report = Arc::new(self.stand_in(name, member, known.unwrap_or_default().heard));
            self.peers.insert(name.clone(), Peer::from_checkpoint(now, report, true, known));
        }
        for (name, stamp) in gone {
            let report = Report::plain(name.clone(), stamp, self.cluster.definition, HostState::Left);
            let known = self.long_ago();
            self.peers.insert(name, Peer::from_checkpoint(now, Arc::new(report), false, known));
        }
        (self.view_seq, self.whole_seq) = (seq_limit + 1, seq_limit + 1);
        // The last agent may have heard a majority until now.
        self.majority_heard = now;
        if members.len() < self.cluster.hosts.len() {
            self.checkpoint_unproven_until = Some(now + self.timing.expiry());
        }
        self.view = Some(View::new(&self.cluster, members));
        self.settle_tables();
        self.view_stale = true;
        self.outbox.tell_all();
        self.note(Event::Resumed { incarnation });
    }

    /// Whether a host may be serving that the checkpoint does not list, because it joined while no checkpoint could be written.
    /// After an expiry that host has been heard, or its lease is over.
    pub(super) fn may_have_missed_a_join(&mut self, now: Time) -> bool {
        self.checkpoint_unproven_until.take_if(|until| now >= *until);
        self.checkpoint_unproven_until.is_some() && !self.view_has_all()
    }

    /// Whether this agent continues the incarnation of another, and has sent its first report within this time, of a lease at most.
    pub(super) fn has_resumed_within(&self, time: Duration) -> bool {
        let first = self.lease.first.unwrap_or(self.stamp.seq);
        // Only such an agent begins beyond the numbers that a checkpoint has reserved.
        first >= NUMBERS && self.lease.time_of(first).is_none_or(|at| self.last_step.since(at) < time)
    }

    /// A report for a host of the checkpoint's view, without content that decisions rest on.
    fn stand_in(&self, host: &str, member: &Member, heard: Stamp) -> Report {
        let state = if member.eligible { HostState::Serving } else { HostState::Leaving };
        let stamp = heard.max(Stamp { incarnation: member.incarnation, seq: 0 });
        let plain = Report::plain(host.into(), stamp, self.cluster.definition, state);
        let ill = member.ill.iter().map(|service| (service.clone(), String::new())).collect();
        let (drained, holds) = (member.drained.clone(), member.holds.clone());
        Report { weight: member.weight, drained, ill, holds, blind: member.blind, ..plain }
    }

    fn gone(&self) -> BTreeMap<String, Stamp> {
        let gone = self.peers.iter().filter(|(_, p)| !p.alive);
        gone.map(|(name, p)| (name.clone(), p.stamp)).collect()
    }

    /// Saves the checkpoint for the next agent, before the report that depends on it goes out.
    pub(super) fn save_checkpoint(&mut self) {
        // Right after a change of definition a host may hear others outside its view: the next agent would miss them.
        let view =
            self.view.as_ref().filter(|v| self.phase == Phase::Serving && self.hears_nobody_outside(v));
        let Some(view) = view else {
            if self.saved_checkpoint.take().is_some() {
                self.actions.push_back(Action::SaveCheckpoint(None));
            }
            return;
        };
        if let Some(known) = &self.saved_checkpoint
            && known.incarnation == self.stamp.incarnation
            && known.seq_limit > self.stamp.seq
            && known.definition == self.cluster.definition
            && known.weight == self.weight
            && known.drained == self.drained
            && known.members == view.members
            && known.orphaned == *self.orphans.slices()
            && known.orphaned_until == self.orphans.until()
            && known.known == self.silent()
        {
            return;
        }
        let checkpoint = Box::new(self.new_checkpoint(view));
        self.saved_checkpoint = Some(checkpoint.clone());
        self.actions.push_back(Action::SaveCheckpoint(Some(checkpoint)));
    }

    /// The checkpoint that was saved last.
    pub fn saved_checkpoint(&self) -> Option<Box<Checkpoint>> {
        self.saved_checkpoint.clone()
    }

    /// The checkpoint for an agent that replaces this one right now: the saved one, with the peers' answers.
    pub fn checkpoint(&self) -> Option<Box<Checkpoint>> {
        let checkpoint = self.saved_checkpoint.clone()?;
        Some(if self.broken(Broken::RestartForgets) { checkpoint } else { self.with_answers(checkpoint) })
    }

    /// The same for an agent that comes back after a leave in which no host took over.
    pub(super) fn checkpoint_of_leave(&self) -> Option<Box<Checkpoint>> {
        let view = self.view.as_ref().filter(|view| self.hears_nobody_outside(view))?;
        Some(self.with_answers(Box::new(self.new_checkpoint(view))))
    }

    fn with_answers(&self, mut checkpoint: Box<Checkpoint>) -> Box<Checkpoint> {
        checkpoint.known = self
            .peers
            .iter()
            .filter(|(_, p)| p.alive)
            .filter_map(|(name, p)| {
                let (silent, heard) = (self.last_step.since(p.heard), p.answer());
                let known = Known { basis: p.basis?, constant_since: p.constant_since, silent, heard };
                Some((name.clone(), known))
            })
            .collect();
        checkpoint.no_frame = self.last_step.since(self.ears);
        checkpoint
    }

    fn new_checkpoint(&self, view: &View) -> Checkpoint {
        Checkpoint {
            incarnation: self.stamp.incarnation,
            seq_limit: self.stamp.seq + NUMBERS,
            definition: self.cluster.definition,
            weight: self.weight,
            drained: self.drained.clone(),
            members: view.members.clone(),
            gone: self.gone(),
            orphaned: self.orphans.slices().clone(),
            orphaned_until: self.orphans.until(),
            known: self.silent(),
            no_frame: Duration::ZERO,
        }
    }

    /// Peers whose silence lets the lease outlast their answers. The next agent must not ignore them: it may hear one again
    /// that has taken over. The time of their answers does not matter any more. The next agent acknowledges their last
    /// reports again, so they see when it will give them up.
    fn silent(&self) -> BTreeMap<String, Known> {
        let is_silent = |p: &Peer| p.alive && self.last_step.since(p.heard) >= self.timing.silence();
        let silent = self.peers.iter().filter(|(_, p)| is_silent(p));
        let known = |p: &Peer| Some(Known { heard: p.answer(), ..self.long_ago()? });
        silent.filter_map(|(name, p)| Some((name.clone(), known(p)?))).collect()
    }

    /// Record of a peer whose answers are too old to bound a lease.
    fn long_ago(&self) -> Option<Known> {
        let never = Time::default();
        let known =
            Known { basis: never, constant_since: never, silent: self.timing.silence(), ..Known::default() };
        Some(known).filter(|_| !self.broken(Broken::SilenceForgotten))
    }
}
