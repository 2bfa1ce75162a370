//! The state machine of one cluster host, with its inputs, decisions and actions.
//!
//! It follows these rules, in order of importance (docs/safety.md explains why they are safe):
//!
//! 1. A new incarnation sends nothing until its kernel has stopped accepting new flows. It accepts nothing until it has
//!    heard from its peers or has waited for one expiry period.
//! 2. A slice is acquired only when every live host uses the same view, has acknowledged that we entered it and cannot
//!    have declared us down since, and no host that may be alive claims the slice.
//! 3. A slice is released first in the kernel and then in the report.
//! 4. The lease starts at a heartbeat that every relevant live peer (see `lease`) has acknowledged.
//! 5. An expired lease is never renewed. The host rejoins as a new incarnation instead.
//!
//! `membership` tracks the peers and `agreement` maintains the view. `handover` moves slices, while `connections` and
//! `orphans` manage their connections. `lease` limits how long the kernel may keep serving on its own, and `policy`
//! defines what each side of a partition may do. `sight` determines whether client traffic reaches this host. This file
//! holds the state, dispatches inputs, returns actions and implements the phases of an incarnation.

mod admin;
mod agreement;
mod aside;
mod checkpoint;
mod connections;
mod event;
mod findings;
mod handover;
mod io;
mod lease;
mod leaving;
mod majority;
mod membership;
mod mutation;
mod news;
#[cfg(feature = "mutations")]
mod numbers;
mod orphans;
mod outbox;
mod parties;
mod policy;
mod secrets;
mod sight;
mod status;
#[cfg(test)]
mod testing;
mod versions;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

pub use self::admin::{Sources, Staged};
use self::agreement::Tables;
pub use self::checkpoint::{Checkpoint, Start};
use self::connections::Connections;
pub use self::connections::{ConntrackScan, Follow};
pub use self::event::{Event, HoldReason};
use self::handover::Pending;
pub use self::io::{Action, Change, Input, Recipients};
use self::leaving::{Cause, Leave};
use self::membership::Peer;
use self::mutation::Mutation as Broken;
#[cfg(feature = "mutations")]
pub use self::mutation::{Mutation, RULES};
#[cfg(feature = "mutations")]
pub use self::numbers::Rename;
use self::orphans::Orphans;
pub use self::orphans::PAUSE_MAX as ASK_PAUSE_MAX;
use self::outbox::Outbox;
use self::parties::Outsider;
pub use self::policy::Partition;
use self::secrets::OtherSecret;
pub use self::status::{HostStatus, ServiceStatus, Status};
use self::versions::Foreign;
use crate::findings::Findings;
use crate::health::Health;
use crate::report::{Claims, Extras, More, Stamp};
use crate::sight::Sight;
use crate::slice_states::SliceStates;
use crate::slices::SliceSet;
use crate::time::{Time, Timing};
use crate::view::{Cluster, DefinitionId, View};

/// Number of times a host yields to another machine with the same name. After that, it waits and reports the conflict
/// until the other machine is down. The limit allows for a host whose clock jumped backwards, which may hear of several
/// of its own earlier incarnations.
const NAME_CONFLICTS_MAX: u32 = 8;

/// Interval between [`Input::Unauthenticated`] inputs for one host. Callers do not need to send them more often.
pub const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(1);

/// Number of hosts above which a cluster is considered large. In a large cluster, a host may be unable to keep up if
/// all hosts send at once.
pub const LARGE: usize = 16;

/// A heartbeat that is due within `1 / EARLY` of the heartbeat interval is sent early when a report arrives from
/// another host.
const EARLY: u32 = 4;

/// Default timeout for connections that remain after their slices have moved.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The phases of an incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
enum Phase {
    /// The kernel's slices are being cleared, and no report has been sent yet.
    #[default]
    Starting,
    /// The host has been listening since `since`, which is advanced by any time spent stalled.
    Joining { since: Time },
    /// The host owns its share of the slices.
    Serving,
    /// The host is handing over its slices.
    Leaving(Leave),
    /// The host has left the cluster.
    Left,
}

/// The state machine of one host. See the module documentation for its rules.
///
/// It can be cloned and serialised so that `test-env/explore` can explore all successors of a state. The `Default`
/// value is only meant to be filled in by [`Node::start`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct Node {
    me: String,
    mac: [u8; 6],
    cluster: Cluster,
    timing: Timing,
    partition: Partition,
    weight: u8,
    stamp: Stamp,
    phase: Phase,
    hold: Option<HoldReason>,
    name_conflicts: u32,
    /// The stamp and arrival time of the last report that another machine sent under our name.
    namesake: Option<(Stamp, Time)>,

    peers: BTreeMap<String, Peer>,
    /// Additional fields that other hosts attach to their reports.
    more: BTreeMap<String, More>,
    extras: BTreeMap<String, Extras>,
    /// Hosts in this cluster that are not listed in our config.
    outsiders: BTreeMap<String, Outsider>,
    /// Whether this agent has served since the link came up, which implies that it has heard from all live hosts.
    has_served: bool,
    /// Whether the previous agent crashed and this one has not served yet. Agents on other hosts may have crashed as
    /// well.
    follows_crash: bool,
    unauthenticated: BTreeMap<String, OtherSecret>,
    /// Configured hosts that are serving with a different secret, and when that was last observed.
    serve_apart: BTreeMap<String, Time>,
    /// The MAC address of a machine that replies to probes for a VIP while this host is joining.
    answered_by: Option<[u8; 6]>,
    foreign: BTreeMap<String, Foreign>,
    /// The time since which only the listening period has kept us from serving.
    candidate_since: Option<Time>,
    link_up: bool,
    view: Option<View>,
    /// When the service interface last received a frame from another host. This is advanced by any time spent stalled.
    ears: Time,
    /// Whether no frame has been received in this incarnation.
    deaf: bool,
    /// Whether the view must be recomputed because one of its inputs changed.
    view_stale: bool,
    /// Sequence number of our first report that carries `view`.
    view_seq: u64,
    /// Sequence number of our first report in the current run of views that contain all hosts.
    whole_seq: u64,
    /// Sequence number of our last report before the latest heartbeat. It only affects when tables are computed.
    #[serde(skip)]
    before_beat: u64,
    agreed: bool,
    #[serde(skip)]
    tables: Tables,

    /// An upper bound on the slices that the kernel holds.
    held: SliceStates,
    /// A lower bound on the slices that the kernel accepts when another host relays them.
    ready: Claims,
    pending: Option<Pending>,
    change_id: u64,
    retry_at: Option<Time>,
    /// Whether the kernel rejected a change. Its state is then unknown, so the next change is sent unconditionally.
    refused: bool,
    /// Whether the handover must be re-evaluated because one of its inputs changed.
    moves_stale: bool,
    /// Deadline for new owners to become ready for the slices that we are handing over.
    patient_until: Option<Time>,
    /// Slices that we relay and that another host has since claimed. We make no further decisions about them.
    handed: Claims,
    /// When to stop relaying the `handed` slices.
    relay_until: Option<Time>,
    connections: Connections,
    orphans: Orphans,
    drained: BTreeSet<String>,
    /// The services whose health check is failing on this host, with the reason for each.
    ill: BTreeMap<String, String>,
    /// The `mode: single` services without `preempt` that this host holds.
    holds: BTreeSet<String>,
    /// The delivery probes that reach this host.
    sight: Sight,
    /// Whether client traffic reaches this host, based on `sight`. This is not serialised because it contains
    /// timestamps and state exploration does not use probes.
    #[serde(skip)]
    seeing: Health,
    /// This host's probe results for the service network.
    findings: Findings,
    /// Tracks whether this host has had no connectivity problems for long enough.
    soundness: Health,
    /// Whether machines outside the cluster reply to this host, or `None` if that is irrelevant or unknown.
    answered: Option<bool>,
    /// The latest view that all of its members agreed on.
    consensus: Option<View>,
    /// When this host was last in contact with a majority.
    majority_heard: Time,
    /// When this agent was last stalled.
    #[serde(skip)]
    slept: Option<Time>,
    staged: Option<Box<Staged>>,
    /// The config that we previously served with, and when we switched away from it. This is kept for one expiry
    /// period.
    left_definition: Option<(DefinitionId, Time)>,
    /// The time until which the member list of the checkpoint that this agent resumed from may be outdated.
    checkpoint_unproven_until: Option<Time>,
    saved_checkpoint: Option<Box<Checkpoint>>,
    /// The checkpoint for an agent that comes back after a leave in which no host took over.
    left_behind: Option<Box<Checkpoint>>,

    lease: lease::Lease,
    outbox: Outbox,
    last_step: Time,
    next_heartbeat: Time,
    actions: VecDeque<Action>,
    #[cfg(feature = "mutations")]
    #[serde(skip)]
    mutation: Option<Mutation>,
}

impl Node {
    /// Creates a node that uses [`Partition::Serve`], for a machine that has never run an agent.
    pub fn new(me: &str, cluster: Cluster, timing: Timing, incarnation: u64, now: Time) -> Self {
        let services = cluster.service_names().cloned().collect();
        let follow = Follow { services, drain_timeout: DRAIN_TIMEOUT, ..Follow::default() };
        Self::start(Start { host: me.into(), cluster, timing, follow, incarnation, ..Start::default() }, now)
    }

    /// Creates a node that starts at `now`.
    pub fn start(start: Start, now: Time) -> Self {
        let Start { host: me, mac, cluster, timing, partition, follow, incarnation, mut leftover, .. } =
            start;
        for held in leftover.values_mut() {
            // The contents of the connection lists were lost with the previous agent.
            held.heir = SliceSet::new();
            held.listed.clear();
        }
        let mut node = Node {
            weight: cluster.hosts.get(&me).copied().unwrap_or(0),
            me,
            mac,
            outbox: Outbox::new(cluster.hosts.len()),
            cluster,
            timing,
            partition,
            stamp: Stamp { incarnation, seq: 0 },
            link_up: true,
            ears: now,
            view_stale: true,
            held: leftover,
            moves_stale: true,
            connections: Connections::new(follow),
            seeing: sight::seeing(timing.heartbeat, false, now),
            soundness: aside::sound(&timing, now),
            last_step: now,
            next_heartbeat: now,
            ..Node::default()
        };
        match start.checkpoint {
            Some(checkpoint) if node.can_resume(now, &checkpoint, start.lease_until) => {
                node.resume_from(now, *checkpoint, start.lease_until);
            }
            _ => {
                node.follows_crash = !node.held.is_empty();
                node.begin(now, incarnation);
            }
        }
        node
    }

    /// Disables one protocol rule. Call this immediately after creating the node.
    #[cfg(feature = "mutations")]
    pub fn break_rule(&mut self, rule: Mutation) {
        self.mutation = Some(rule);
        if rule == Mutation::NoIncarnations {
            self.stamp.incarnation = 0;
        }
    }

    /// Returns whether a rule is disabled, which is only possible in a simulation.
    #[cfg_attr(not(feature = "mutations"), allow(clippy::unused_self))]
    fn broken(&self, _rule: Broken) -> bool {
        #[cfg(feature = "mutations")]
        return self.mutation == Some(_rule);
        #[cfg(not(feature = "mutations"))]
        false
    }

    /// Processes one input at time `now`, which must never decrease.
    pub fn handle(&mut self, now: Time, input: Input) {
        let gap = now.since(self.last_step);
        self.guard(now, gap);
        // These inputs only store a value, which the next step acts on.
        match input {
            Input::Frame if !self.deaf => return self.ears = now,
            Input::Renewed { until } => return self.lease.renewed(until),
            Input::Sent { at } => return self.lease.sent(at),
            // The report that carried these fields follows as the next input.
            Input::More { host, more } => {
                self.view_stale |= self.speaks(&host) != more.speaks;
                return drop(self.more.insert(host, more));
            }
            Input::Extras { host, extras } => return self.extras.extend([(host, extras)]),
            _ => {}
        }
        self.last_step = now;
        self.excuse(gap);
        let hears = matches!(input, Input::Heard(_));
        match input {
            Input::Tick
            | Input::Renewed { .. }
            | Input::Sent { .. }
            | Input::More { .. }
            | Input::Extras { .. } => {}
            Input::Frame => self.hear_frame(now),
            Input::Heard(reports) => reports.into_iter().for_each(|report| self.hear(now, report)),
            Input::Committed { change, ok } => self.committed(now, change, ok),
            Input::Unauthenticated { host } => self.hear_other_secret(now, host),
            Input::ServesApart { host } => {
                self.serve_apart.insert(host, now);
            }
            Input::OtherVersion { host, stamp, part, newer } => {
                self.hear_foreign(now, host, stamp, part, newer);
            }
            Input::Link { up } => self.link(now, up),
            Input::Leave => self.leave(now, Cause::Told),
            Input::Drain { service } => self.drain(service),
            Input::Resume { service } => self.resume(service),
            Input::Health { service, ill } => self.health(service, ill),
            Input::Sight(sight) => self.see(sight),
            Input::Findings(findings) => self.find(*findings),
            Input::Answered { by } => self.answered_by = by,
            Input::Weight(weight) => self.change_weight(weight),
            Input::Stage(staged) => self.stage(*staged),
            Input::Scanned(scan) => self.scanned(&scan),
            Input::Listed { host, round, slices } => self.take_list(host, round, &slices),
            Input::Reached(answered) => self.take_answers(answered),
            Input::Mac(mac) => {
                if core::mem::replace(&mut self.mac, mac) != mac {
                    self.outbox.tell_all();
                }
            }
        }
        self.step(now, hears);
        self.flush_outbox();
    }

    /// Returns the next action to execute, or `None` if there is nothing to do until the next input.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when to pass in [`Input::Tick`] if no other input arrives first.
    pub fn next_deadline(&self) -> Time {
        let phase = match self.phase {
            Phase::Joining { since } => Some(since + self.listening()),
            Phase::Leaving(leave) => Some(leave.since + self.leave_limit()),
            Phase::Left => return self.next_heartbeat,
            Phase::Starting | Phase::Serving => None,
        };
        let (silence, expiry) = (self.timing.silence(), self.expiry());
        // A silent peer first stops limiting the lease and is later declared down.
        let peers = self.peers.values().filter(|p| p.alive);
        let peers = peers.flat_map(|p| [p.heard + silence, p.heard + expiry]);
        let may_be_deaf = self.serves() && self.peers.values().any(|p| p.alive);
        let deaf = may_be_deaf.then(|| self.ears + silence);
        let (lists, ends) = (self.orphans.deadline(), self.connections.deadline());
        let alone = Some(self.may_decide_alone_at());
        let moves = [self.retry_at, self.patient_until, self.relay_until, lists, ends, alone];
        let all = [phase, self.lease_end(), deaf].into_iter().chain(moves).flatten().chain(peers);
        // Deadlines that have already passed are handled on the next input or heartbeat.
        all.filter(|&t| t > self.last_step).fold(self.next_heartbeat, Time::min)
    }

    /// Returns the current incarnation number.
    pub fn incarnation(&self) -> u64 {
        self.stamp.incarnation
    }

    /// Handles a link state change by releasing all slices and rejoining once the link is up.
    ///
    /// A host without a link cannot reach any clients. If it kept serving when the link came back, it would believe
    /// that it was alone until it heard from its peers.
    fn link(&mut self, now: Time, up: bool) {
        if self.link_up == up {
            return;
        }
        self.link_up = up;
        self.has_served &= up;
        match self.phase {
            Phase::Serving | Phase::Leaving(_) => self.start_over(now),
            Phase::Joining { .. } => self.listen(now),
            Phase::Starting | Phase::Left => {}
        }
    }

    /// Rejoins if the lease has expired, because another host may already be taking over.
    fn guard(&mut self, now: Time, gap: Duration) {
        if !self.lease_lapsed(now) || self.broken(Broken::NoGuards) {
            return;
        }
        let why = match self.lease.granted {
            _ if gap >= self.timing.lease => Event::Stalled { gap_ms: gap.as_millis() as u64 },
            // The kernel's lease expires slightly earlier than requested.
            Some(until) if until > now + self.timing.heartbeat => Event::Unrenewed,
            _ => Event::LeaseLapsed,
        };
        // An agent that was stalled itself cannot tell how late the acknowledgements were.
        let was_awake = self.slept.is_none_or(|at| now.since(at) > self.timing.lease);
        // The lease also expires when the peers have failed, possibly while the previous agent was running. That is not
        // a connectivity problem on this host.
        let is_heard =
            |p: &Peer| p.alive && p.answered.is_some() && now.since(p.heard) < self.timing.silence();
        let hears = self.peers.values().any(is_heard);
        // Nor is this host at fault if a majority acknowledges promptly but some of its hosts are on probation.
        let waits = self.partition == Partition::Majority && !self.wants_answers(now);
        if why == Event::LeaseLapsed && was_awake && hears && !waits && gap < self.timing.silence() {
            self.was_in_trouble(now);
        }
        self.note(why);
        self.start_over(now);
    }

    /// Ends this incarnation immediately and starts a new one. A host that was leaving stops instead.
    fn start_over(&mut self, now: Time) {
        match self.phase {
            Phase::Leaving(leave) if !leave.returns() => self.stop(),
            _ => self.begin(now, self.stamp.incarnation + 1),
        }
    }

    /// Starts a new incarnation and resets the peer state, without sending a report yet.
    ///
    /// Everything is removed from the kernel except established connections, which resume once the new incarnation has
    /// a lease.
    fn begin(&mut self, now: Time, incarnation: u64) {
        let incarnation = if self.broken(Broken::NoIncarnations) { 0 } else { incarnation };
        self.stamp = Stamp { incarnation, seq: 0 };
        self.phase = Phase::Starting;
        self.hold = None;
        self.candidate_since = None;
        self.forget_peers();
        self.view = None;
        self.view_stale = true;
        self.agreed = false;
        self.patient_until = None;
        self.holds.clear();
        self.keep_sight(now);
        self.keep_soundness(now);
        self.majority_heard = now;
        self.consensus = None;
        self.orphans.begin();
        self.lease = lease::Lease::default();
        self.deaf = self.cluster.hosts.len() > 1;
        self.outbox.clear();
        self.next_heartbeat = now + self.timing.heartbeat;
        self.save_checkpoint();
        self.apply(self.only_connections());
        self.note(Event::Started { incarnation });
    }

    /// Returns whether to send a heartbeat in this step.
    ///
    /// A heartbeat is sent when it is due, or up to a quarter of an interval early when a report arrives from another
    /// host. This aligns the heartbeats of all hosts, so that each host can read them in one batch.
    fn may_beat(&self, now: Time, hears: bool) -> bool {
        let early = if hears { self.timing.heartbeat / EARLY } else { Duration::ZERO };
        now + early >= self.next_heartbeat
    }

    /// Advances the state machine based on the current time and state.
    fn step(&mut self, now: Time, hears: bool) {
        let beat = self.may_beat(now, hears);
        if beat {
            self.next_heartbeat = now + self.timing.heartbeat;
        }
        self.expire(now);
        self.look_for_majority(now);
        if beat {
            self.end_damping_if_needed(now);
            self.judge_sight(now);
            self.judge_soundness(now);
        }
        self.try_to_change(now);
        if self.end_deaf_incarnation(now) {
            return;
        }
        match self.phase {
            Phase::Starting => return self.retry(now),
            Phase::Left => return,
            Phase::Joining { since } => self.try_to_serve(now, since),
            // A leaving host that has handed over its slices is only waiting for its connections to close.
            Phase::Leaving(_) if self.claims_nothing() => self.yield_to_other_version(),
            Phase::Serving | Phase::Leaving(_) => {
                if self.give_way(now) {
                    return;
                }
            }
        }
        self.update_holds();
        self.update_view();
        if beat {
            self.outbox.beat(self.slept.is_some_and(|at| now.since(at) < self.timing.lease));
            if self.cluster.hosts.len() == 1 {
                // With a single host, there is no peer to take over or to receive heartbeats, so the step itself counts
                // as a heartbeat.
                self.lease.sent(now);
            }
        }
        let backed = self.renew_lease(now) && self.may_decide(now) && !self.may_have_missed_a_join(now);
        // Computing tables is slow with many hosts, and views are short-lived when many hosts change at once.
        let lasts = beat && self.view_seq <= self.before_beat;
        if beat {
            self.before_beat = self.stamp.seq;
        }
        self.hand_over(now, lasts, backed);
        if self.orphans.deadline().is_some_and(|at| now >= at) {
            self.ask_for_lists(now);
        }
        if let Phase::Leaving(leave) = self.phase {
            self.try_to_stop(now, leave);
        }
    }

    fn try_to_serve(&mut self, now: Time, since: Time) {
        match self.reason_to_hold(now, since) {
            Some(hold) => {
                if let HoldReason::Definition { .. } | HoldReason::Version { .. } = hold {
                    // Once those hosts go silent, this host must keep listening so that its peers learn that it is
                    // about to serve.
                    self.phase = Phase::Joining { since: since.max(now - self.expiry()) };
                }
                self.candidate_since = match hold {
                    HoldReason::Listening { .. } | HoldReason::Unconfirmed { .. }
                        if now.since(since) >= self.expiry() =>
                    {
                        self.candidate_since.or(Some(now))
                    }
                    _ => None,
                };
                if self.hold.as_ref() != Some(&hold) {
                    self.note(Event::Holding { why: hold.clone() });
                    self.hold = Some(hold);
                }
            }
            None => {
                self.hold = None;
                self.candidate_since = None;
                self.miss(now);
                self.phase = Phase::Serving;
                (self.has_served, self.follows_crash) = (true, false);
                self.view_stale = true;
            }
        }
    }

    /// Returns whether our kernel is known to accept nothing. This is false while an incarnation is starting, because
    /// the kernel may still hold slices from an earlier one.
    fn claims_nothing(&self) -> bool {
        self.phase != Phase::Starting
            && self.pending.is_none()
            && self.held.values().all(|h| h.accepted.is_empty() && h.all_relaying().is_empty())
    }

    /// Returns whether all connections in moved slices have finished on this host.
    fn lived_out(&self) -> bool {
        self.pending.is_none() && self.held.values().all(|h| h.connections().is_empty())
    }

    /// Returns whether this host has listened long enough to have heard from all live hosts.
    fn has_listened(&self, now: Time) -> bool {
        match self.phase {
            // A kernel that rejects this config may accept the next one.
            Phase::Starting => self.refused,
            Phase::Joining { since } => now.since(since) >= self.expiry(),
            _ => self.serves(),
        }
    }

    /// Returns whether the host may hold slices in its current phase.
    fn serves(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Leaving(_))
    }

    fn note(&mut self, event: Event) {
        self.actions.push_back(Action::Note(event));
    }
}
