//! One host of the cluster: its inputs, its decisions and its actions.
//!
//! The rules, in the order of their weight (docs/safety.md argues why they are safe):
//!
//! 1. A new incarnation sends nothing before its kernel accepts no new flows. It accepts nothing before it has heard the
//!    peers or has waited for an expiry.
//! 2. A slice is acquired only when every living host computes with the same view, has answered our
//!    entry into it and cannot have given us up meanwhile, and no host that may be alive claims it.
//! 3. A slice is released in the kernel first and then in the report.
//! 4. The lease runs from a heartbeat that every living peer that counts (see `lease`) has answered.
//! 5. A lease that has run out is never renewed: its host rejoins as a new incarnation.
//!
//! `membership` keeps the peers, `agreement` the view; `handover` moves slices, `connections` and `orphans` care for their
//! connections; `lease` limits how long the kernel may go on by itself, `policy` what a part of a cluster may do; `sight` judges
//! whether clients reach this host. This file holds the state, takes the inputs, returns the actions, and has the phases of an
//! incarnation.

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

/// Number of times that a host makes way for another machine of its own name; after these it waits and reports the conflict
/// until that machine has gone. A host whose clock went back may hear of several earlier incarnations of its own.
const NAME_CONFLICTS_MAX: u32 = 8;

/// Time between two [`Input::Unauthenticated`] for one host; callers need not give more.
pub const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(1);

/// Number of hosts above which a cluster is large: what all hosts send at once may be more than each can read in time.
pub const LARGE: usize = 16;

/// Divisor of the heartbeat interval: a heartbeat that is due within this part goes out when another host is heard.
const EARLY: u32 = 4;

/// Default time limit for the connections that remain after their slices have moved.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The phases of an incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
enum Phase {
    /// The kernel is being emptied; no report has been sent yet.
    #[default]
    Starting,
    /// Listening since `since`; time that the host slept through moves that on.
    Joining { since: Time },
    /// Owning its share of the slices.
    Serving,
    /// Handing its slices over.
    Leaving(Leave),
    /// Has left.
    Left,
}

/// The decisions of one host. See the module's description for the rules.
///
/// It can be cloned and serialised, for the exploration of all ways on from a state (`test-env/explore`). The default is only
/// for [`Node::start`] to fill in.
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
    /// The last report in our name that is not ours, and its arrival.
    namesake: Option<(Stamp, Time)>,

    peers: BTreeMap<String, Peer>,
    /// Facts that other hosts add to their reports.
    more: BTreeMap<String, More>,
    extras: BTreeMap<String, Extras>,
    /// Hosts of this cluster that our definition does not name.
    outsiders: BTreeMap<String, Outsider>,
    /// This agent has served since the link came up, so it has heard all living hosts.
    has_served: bool,
    /// The last agent has crashed and this one has not served yet: other hosts' agents may have crashed as well.
    follows_crash: bool,
    unauthenticated: BTreeMap<String, OtherSecret>,
    /// Configured hosts that serve with another secret, with the time when that was last heard.
    serve_apart: BTreeMap<String, Time>,
    /// The machine that answers for a shared address, while this host joins.
    answered_by: Option<[u8; 6]>,
    foreign: BTreeMap<String, Foreign>,
    /// Start of the time in which only listening keeps us from serving.
    candidate_since: Option<Time>,
    link_up: bool,
    view: Option<View>,
    /// When the service device last received another host's frame; time that we slept through moves it on.
    ears: Time,
    /// No frame has been received in this incarnation.
    deaf: bool,
    /// An input of the view has changed.
    view_stale: bool,
    /// The number of our first report that carries `view`.
    view_seq: u64,
    /// The number of our first report in the present run of views with all hosts.
    whole_seq: u64,
    /// The number of our last report before the last heartbeat; only the computation of tables depends on it.
    #[serde(skip)]
    before_beat: u64,
    agreed: bool,
    #[serde(skip)]
    tables: Tables,

    /// Upper bound of the slices that the kernel holds.
    held: SliceStates,
    /// Slices that the kernel certainly accepts when another host relays them: a lower bound.
    ready: Claims,
    pending: Option<Pending>,
    change_id: u64,
    retry_at: Option<Time>,
    /// The kernel refused a change, so its state is unknown and the next change is sent in any case.
    refused: bool,
    /// An input of the hand-over has changed.
    moves_stale: bool,
    /// Time limit for new owners to get ready for slices that we hand over.
    patient_until: Option<Time>,
    /// Slices that we relay and that another host has claimed since: we do not decide about them any more.
    handed: Claims,
    /// End of the relay of the `handed` slices.
    relay_until: Option<Time>,
    connections: Connections,
    orphans: Orphans,
    drained: BTreeSet<String>,
    /// The services whose health check fails here, each with the reason.
    ill: BTreeMap<String, String>,
    /// The services of `mode: single` without `preempt` that this host holds.
    holds: BTreeSet<String>,
    /// Delivery probes that arrive here.
    sight: Sight,
    /// Whether clients reach this host, judged by `sight`. Not serialised: it has times in it, and the exploration has no probes.
    #[serde(skip)]
    seeing: Health,
    /// This host's findings on the service wire.
    findings: Findings,
    /// Whether this host has been free of trouble for long enough.
    soundness: Health,
    /// Whether machines outside the cluster answer this host; `None` if that does not matter or is unknown.
    answered: Option<bool>,
    /// The last view that all its hosts agreed on.
    consensus: Option<View>,
    /// When a majority was last heard.
    majority_heard: Time,
    /// When this agent last ran late.
    #[serde(skip)]
    slept: Option<Time>,
    staged: Option<Box<Staged>>,
    /// The definition by which we served before this one, and when we left it; kept for an expiry.
    left_definition: Option<(DefinitionId, Time)>,
    /// Until when the member list of the checkpoint that this agent resumed from may be outdated.
    checkpoint_unproven_until: Option<Time>,
    saved_checkpoint: Option<Box<Checkpoint>>,
    /// Checkpoint for an agent that comes back after a leave in which no host took over.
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
    /// A host that starts now on a machine that has never run one, with [`Partition::Serve`].
    pub fn new(me: &str, cluster: Cluster, timing: Timing, incarnation: u64, now: Time) -> Self {
        let services = cluster.service_names().cloned().collect();
        let follow = Follow { services, drain_timeout: DRAIN_TIMEOUT, ..Follow::default() };
        Self::start(Start { host: me.into(), cluster, timing, follow, incarnation, ..Start::default() }, now)
    }

    /// A host that starts now.
    pub fn start(start: Start, now: Time) -> Self {
        let Start { host: me, mac, cluster, timing, partition, follow, incarnation, mut leftover, .. } =
            start;
        for held in leftover.values_mut() {
            // Only the last agent knew the contents of the lists.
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

    /// Leaves out one rule from now on. Call it right after the node was made.
    #[cfg(feature = "mutations")]
    pub fn break_rule(&mut self, rule: Mutation) {
        self.mutation = Some(rule);
        if rule == Mutation::NoIncarnations {
            self.stamp.incarnation = 0;
        }
    }

    /// Whether a rule is left out; only ever in a simulation.
    #[cfg_attr(not(feature = "mutations"), allow(clippy::unused_self))]
    fn broken(&self, _rule: Broken) -> bool {
        #[cfg(feature = "mutations")]
        return self.mutation == Some(_rule);
        #[cfg(not(feature = "mutations"))]
        false
    }

    /// Takes one input at `now`, which must not run backwards.
    pub fn handle(&mut self, now: Time, input: Input) {
        let gap = now.since(self.last_step);
        self.guard(now, gap);
        // These only store a value; the next step draws the conclusions.
        match input {
            Input::Frame if !self.deaf => return self.ears = now,
            Input::Renewed { until } => return self.lease.renewed(until),
            Input::Sent { at } => return self.lease.sent(at),
            // The report that came with it follows as the next input.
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

    /// The next thing to do, in order; `None` when all is done until the next input.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// When to feed [`Input::Tick`] if nothing happens before.
    pub fn next_deadline(&self) -> Time {
        let phase = match self.phase {
            Phase::Joining { since } => Some(since + self.listening()),
            Phase::Leaving(leave) => Some(leave.since + self.leave_limit()),
            Phase::Left => return self.next_heartbeat,
            Phase::Starting | Phase::Serving => None,
        };
        let (silence, expiry) = (self.timing.silence(), self.expiry());
        // A peer that falls silent bounds the lease no more, and is gone later.
        let peers = self.peers.values().filter(|p| p.alive);
        let peers = peers.flat_map(|p| [p.heard + silence, p.heard + expiry]);
        let may_be_deaf = self.serves() && self.peers.values().any(|p| p.alive);
        let deaf = may_be_deaf.then(|| self.ears + silence);
        let (lists, ends) = (self.orphans.deadline(), self.connections.deadline());
        let alone = Some(self.may_decide_alone_at());
        let moves = [self.retry_at, self.patient_until, self.relay_until, lists, ends, alone];
        let all = [phase, self.lease_end(), deaf].into_iter().chain(moves).flatten().chain(peers);
        // An overdue deadline waits for the next input or heartbeat.
        all.filter(|&t| t > self.last_step).fold(self.next_heartbeat, Time::min)
    }

    /// The number of this incarnation.
    pub fn incarnation(&self) -> u64 {
        self.stamp.incarnation
    }

    /// Without its link a host reaches no client, and it would believe itself alone if it came back before it hears
    /// the others. So it gives everything up, and joins anew when the link is back.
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

    /// Starts over if the lease has run out: another host may be taking over at this moment.
    fn guard(&mut self, now: Time, gap: Duration) {
        if !self.lease_lapsed(now) || self.broken(Broken::NoGuards) {
            return;
        }
        let why = match self.lease.granted {
            _ if gap >= self.timing.lease => Event::Stalled { gap_ms: gap.as_millis() as u64 },
            // The kernel's lease ends a little before the one that it was asked for.
            Some(until) if until > now + self.timing.heartbeat => Event::Unrenewed,
            _ => Event::LeaseLapsed,
        };
        // An agent that ran late itself does not know how late the answers were.
        let was_awake = self.slept.is_none_or(|at| now.since(at) > self.timing.lease);
        // The lease also ends when the others have died, perhaps while the last agent ran: that is no trouble of this host.
        let is_heard =
            |p: &Peer| p.alive && p.answered.is_some() && now.since(p.heard) < self.timing.silence();
        let hears = self.peers.values().any(is_heard);
        // Nor is it if a majority answers promptly, and some of it is on probation.
        let waits = self.partition == Partition::Majority && !self.wants_answers(now);
        if why == Event::LeaseLapsed && was_awake && hears && !waits && gap < self.timing.silence() {
            self.was_in_trouble(now);
        }
        self.note(why);
        self.start_over(now);
    }

    /// Ends this incarnation at once and begins another one; a host that was leaving has then left.
    fn start_over(&mut self, now: Time) {
        match self.phase {
            Phase::Leaving(leave) if !leave.returns() => self.stop(),
            _ => self.begin(now, self.stamp.incarnation + 1),
        }
    }

    /// Starts an incarnation: empties the kernel of all but connections, which wait for a lease of the new incarnation;
    /// forgets the peers, sends no report yet.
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

    /// Whether the next heartbeat goes out with this step: it is due, or will be within a quarter when another host is heard.
    /// So the heartbeats of all hosts come together, and a host can read them together.
    fn may_beat(&self, now: Time, hears: bool) -> bool {
        let early = if hears { self.timing.heartbeat / EARLY } else { Duration::ZERO };
        now + early >= self.next_heartbeat
    }

    /// Draws all conclusions from the time and the present state.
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
            // A leaving host that has handed over only waits for its connections to end.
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
                // No other host could take over, and none receives a heartbeat: the step itself counts as one.
                self.lease.sent(now);
            }
        }
        let backed = self.renew_lease(now) && self.may_decide(now) && !self.may_have_missed_a_join(now);
        // Tables of many hosts are slow to compute, and when many hosts change at once no view lasts.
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
                    // When it hears those hosts no more, it must listen on, so that others hear that it is about to serve.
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

    /// Whether our kernel certainly accepts nothing. Unknown while an incarnation starts: the kernel may still hold
    /// slices of an earlier incarnation.
    fn claims_nothing(&self) -> bool {
        self.phase != Phase::Starting
            && self.pending.is_none()
            && self.held.values().all(|h| h.accepted.is_empty() && h.all_relaying().is_empty())
    }

    /// Whether no connections of moved slices remain here.
    fn lived_out(&self) -> bool {
        self.pending.is_none() && self.held.values().all(|h| h.connections().is_empty())
    }

    /// Whether all living hosts have had the time to be heard.
    fn has_listened(&self, now: Time) -> bool {
        match self.phase {
            // A kernel that refuses this definition may take the next one.
            Phase::Starting => self.refused,
            Phase::Joining { since } => now.since(since) >= self.expiry(),
            _ => self.serves(),
        }
    }

    /// Whether this phase may hold slices.
    fn serves(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Leaving(_))
    }

    fn note(&mut self, event: Event) {
        self.actions.push_back(Action::Note(event));
    }
}
