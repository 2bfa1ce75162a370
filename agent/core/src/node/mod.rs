//! The state machine of one cluster host, with its inputs, decisions and actions.
//!
//! It follows these rules, in order of importance (docs/internals/safety.md explains why they are
//! safe):
//!
//! 1. A new incarnation sends nothing until its kernel has stopped accepting new flows. It accepts
//!    nothing until it has been acknowledged by its peers or has waited for two expiry periods.
//! 2. A slice is acquired only when every live host uses the same view, has acknowledged that we
//!    entered it and cannot have declared us down since, and no host that may be alive claims the
//!    slice.
//! 3. A slice is released first in the kernel and then in the report.
//! 4. The lease starts at a heartbeat that every relevant live peer (see `lease`) has acknowledged.
//! 5. An expired lease is never renewed. The host rejoins as a new incarnation instead.
//!
//! `membership` tracks the peers and `agreement` maintains the view. `handover` moves slices, while
//! `connections`, `orphans` and `lasting_lists` manage their connections. `lease` limits how long
//! the kernel may keep serving on its own, and `policy` defines what each side of a partition may
//! do. `joining` decides when a host may start serving, while `yielding`, `isolation` and
//! `delivery` decide when it must stop. `pauses` covers hosts that are frozen for a while, and
//! `promise` lets a host sit out a short disturbance. Each module defines its own part of the
//! state. This file combines the parts, dispatches inputs and returns actions.

mod admin;
mod agreement;
mod barred;
mod checkpoint;
mod config_groups;
mod connections;
mod damper;
mod delivery;
mod details;
mod doubts;
mod event;
mod handover;
mod io;
mod isolation;
mod joining;
mod lasting_lists;
mod lease;
mod lease_loss;
mod leaving;
mod loads;
mod majority;
mod membership;
mod mutation;
mod name_conflicts;
mod orphans;
mod outbox;
mod pauses;
mod peer_events;
mod policy;
mod probe_results;
mod promise;
mod reloads;
#[cfg(feature = "mutations")]
mod renumber;
mod secrets;
mod status;
mod staying;
#[cfg(test)]
mod testing;
mod versions;
mod yielding;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

pub use self::admin::{Sources, Staged, inherits_drain};
use self::agreement::Agreement;
use self::checkpoint::Checkpoints;
pub use self::checkpoint::{Checkpoint, StartParams};
use self::connections::Connections;
pub use self::connections::{ConnectionTracking, ConntrackScan};
use self::delivery::DeliveryState;
pub use self::event::{Event, HoldReason};
use self::handover::Handover;
pub use self::io::{Action, Change, Input, Recipients};
use self::isolation::Isolation;
use self::joining::Joining;
use self::leaving::{Cause, Leave};
use self::majority::Quorum;
use self::membership::Membership;
use self::mutation::Mutation as Broken;
#[cfg(feature = "mutations")]
pub use self::mutation::{Mutation, RULES};
use self::name_conflicts::NameConflicts;
pub use self::orphans::MAX_REQUEST_INTERVAL;
use self::orphans::Orphans;
use self::outbox::Outbox;
pub use self::policy::Partition;
use self::promise::Promise;
pub use self::reloads::ExpectedChecks;
use self::reloads::Reloads;
#[cfg(feature = "mutations")]
pub use self::renumber::Rename;
use self::secrets::OtherSecrets;
pub use self::status::{HostStatus, ServiceStatus, Status};
use self::versions::OtherVersions;
use self::yielding::Connectivity;
pub use self::yielding::LOSSY_PEER_TIMEOUT;
use crate::generation::Generation;
use crate::load::Loads;
use crate::probe_results::ProbeResults;
use crate::report::Stamp;
use crate::slices::SliceSet;
use crate::time::{Time, Timing};
use crate::unhealthy::Unhealthy;
use crate::view::{Cluster, ConfigId};

/// Interval between [`Input::Unauthenticated`] inputs for one host. Callers do not need to send
/// them more often.
pub const UNAUTHENTICATED_INTERVAL: Duration = Duration::from_secs(1);

/// Number of hosts above which a cluster is considered large. In a large cluster, a host may be
/// unable to keep up if all hosts send at once.
pub const LARGE_CLUSTER: usize = 16;

/// A heartbeat that is due within `1 / EARLY_HEARTBEAT_DIVISOR` of the heartbeat interval is sent
/// early when a report arrives from another host.
const EARLY_HEARTBEAT_DIVISOR: u32 = 4;

/// Default timeout for connections that remain after their slices have moved.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(10);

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
/// It can be cloned and serialised so that `test-env/protocol/explore` can explore all successors of a
/// state. The `Default` value is only meant to be filled in by [`Node::start`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct Node {
    me: String,
    mac: [u8; 6],
    cluster: Cluster,
    /// The generation of the config, if known.
    generation: Option<Generation>,
    timing: Timing,
    partition: Partition,
    weight: u8,
    stamp: Stamp,
    phase: Phase,
    link_up: bool,

    membership: Membership,
    joining: Joining,
    isolation: Isolation,
    promise: Promise,
    agreement: Agreement,
    quorum: Quorum,
    handover: Handover,
    delivery: DeliveryState,
    connectivity: Connectivity,
    checkpoints: Checkpoints,
    name_conflicts: NameConflicts,
    secrets: OtherSecrets,
    other_versions: OtherVersions,
    connections: Connections,
    orphans: Orphans,

    drained: BTreeSet<String>,
    /// The services whose health check is failing on this host, with the reason for each.
    health_failures: BTreeMap<String, Unhealthy>,
    /// The `mode: single` services without `preempt` that this host holds.
    holds: BTreeSet<String>,
    /// The `mode: single` services in which this host stays active despite a drain or `preempt`.
    staying: BTreeSet<String>,
    /// The `mode: single` services whose active host is chosen by a check for the primary.
    primary_services: BTreeSet<String>,
    /// The services in which this host is barred as a second primary, or waits after a boot.
    barred: BTreeSet<String>,
    /// The load on this host's services, and the shares that it asks for.
    loads: Loads,
    /// This host's probe results for the service network.
    probe_results: ProbeResults,
    /// When this agent was last stalled.
    #[serde(skip)]
    last_stall: Option<Time>,
    /// When this agent last resumed from a pause, and how long that was.
    #[serde(skip)]
    last_pause: Option<(Time, Duration)>,
    /// Whether this agent has been stalled and sends no report before its next heartbeat.
    is_catching_up: bool,
    staged: Option<Box<Staged>>,
    #[serde(skip)]
    reloads: Reloads,
    /// Number of configs that have taken effect but that the kernel has not been set up for yet.
    uninstalled_configs: u32,
    /// The value of the last [`Input::StepDown`].
    #[serde(skip)]
    is_stepping_down: bool,
    /// The config that we previously served with, and when we switched away from it. This is kept
    /// for one expiry period.
    previous_config: Option<(ConfigId, Time)>,

    lease: lease::Lease,
    outbox: Outbox,
    last_step: Time,
    next_heartbeat: Time,
    actions: VecDeque<Action>,
    #[cfg(any(test, feature = "mutations"))]
    #[serde(skip)]
    mutation: Option<Broken>,
}

impl Node {
    /// Creates a node that uses [`Partition::Serve`], for a machine that has never run an agent.
    pub fn new(me: &str, cluster: Cluster, timing: Timing, incarnation: u64, now: Time) -> Self {
        let services = cluster.service_names().cloned().collect();
        let follow = ConnectionTracking {
            services,
            drain_timeout: DRAIN_TIMEOUT,
            ..ConnectionTracking::default()
        };
        let params = StartParams {
            host: me.into(),
            cluster,
            timing,
            follow,
            incarnation,
            ..StartParams::default()
        };

        Self::start(params, now)
    }

    /// Creates a node that starts at `now`. It resumes from the previous agent's checkpoint if it
    /// can, and otherwise joins as a new incarnation.
    pub fn start(start: StartParams, now: Time) -> Self {
        let StartParams {
            host: me,
            mac,
            cluster,
            timing,
            partition,
            follow,
            incarnation,
            mut leftover,
            ..
        } = start;

        for held in leftover.values_mut() {
            // The contents of the connection lists were lost with the previous agent.
            held.successor = SliceSet::new();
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
            stamp: Stamp {
                incarnation,
                seq: 0,
            },
            link_up: true,
            isolation: Isolation {
                last_frame: now,
                ..Isolation::default()
            },
            agreement: Agreement {
                stale: true,
                ..Agreement::default()
            },
            handover: Handover {
                held: leftover,
                stale: true,
                ..Handover::default()
            },
            connections: Connections::new(follow),
            last_step: now,
            next_heartbeat: now,
            ..Node::default()
        };

        match start.checkpoint {
            Some(checkpoint) if node.can_resume(now, &checkpoint, start.lease_until) => {
                node.resume_from(now, *checkpoint, start.lease_until);
            }
            _ => {
                node.joining.follows_crash = !node.handover.held.is_empty();
                node.start_incarnation(now, incarnation);
            }
        }
        node
    }

    /// Disables one protocol rule. Call this immediately after creating the node.
    #[cfg(feature = "mutations")]
    pub fn disable_rule(&mut self, rule: Mutation) {
        self.mutation = Some(rule);
        if rule == Mutation::NoIncarnations {
            self.stamp.incarnation = 0;
        }
    }

    /// Returns whether a rule is disabled, which is only possible in a simulation.
    #[cfg_attr(not(feature = "mutations"), allow(clippy::unused_self))]
    fn is_rule_disabled(&self, _rule: Broken) -> bool {
        #[cfg(any(test, feature = "mutations"))]
        return self.mutation == Some(_rule);
        #[cfg(not(any(test, feature = "mutations")))]
        false
    }

    /// Processes one input at time `now`, which must never decrease.
    pub fn handle(&mut self, now: Time, input: Input) {
        let gap = now.since(self.last_step);
        if let Input::Renewed { until } = input {
            self.lease.renewed(until);
        }
        self.check_lease(now, gap);

        // These inputs only store a value, which the next step acts on.
        match input {
            Input::Frame | Input::SwitchFrame if !self.isolation.isolated => {
                self.isolation.last_frame = now;
            }
            Input::Renewed { .. } => {}
            Input::Sent { at } => self.lease.sent(at),
            Input::IncompleteReport { host } => self.record_peer_contact(now, &host),
            Input::Details { host, details } => self.set_details(host, *details),
            Input::Generation(generation) => self.generation = generation,
            Input::ExpectChecks(expected) => self.reloads.expected_checks = expected,
            Input::PrimaryServices(services) => self.primary_services = services,
            input => self.handle_with_step(now, gap, input),
        }
    }

    /// Processes an input that may call for a decision. `gap` is the time since the last step.
    fn handle_with_step(&mut self, now: Time, gap: Duration, input: Input) {
        self.last_step = now;
        self.compensate_for_stall(gap);

        let has_new_reports = matches!(input, Input::ReportsReceived(_));
        match input {
            Input::Tick | Input::SwitchFrame => {}
            // `handle` processes these itself, so they never get here.
            Input::Renewed { .. }
            | Input::Sent { .. }
            | Input::IncompleteReport { .. }
            | Input::Details { .. }
            | Input::Generation(_)
            | Input::ExpectChecks(_)
            | Input::PrimaryServices(_) => {}
            Input::RetiredV8Fields(..)
            | Input::RetiredV9Fields(..)
            | Input::RetiredGrade(..)
            | Input::RetiredReachability(_)
            | Input::RetiredInboundLoss(_) => {}
            Input::Frame => self.handle_frame(now),
            Input::ReportsReceived(reports) => {
                for report in reports {
                    self.handle_report(now, report);
                }
            }
            Input::Committed { change, ok } => self.handle_commit(now, change, ok),
            Input::Unauthenticated { host } => self.secrets.record_unauthenticated(now, host),
            Input::ServingWithOtherSecret { host } => {
                self.secrets.serving.insert(host, now);
            }
            Input::CandidateWithOtherSecret { host } => {
                self.secrets.candidates.insert(host, now);
            }
            Input::LaterIncarnation(stamp) => self.handle_stamp_with_our_name(now, stamp),
            Input::OtherVersion {
                host, part, newer, ..
            } => {
                self.handle_other_version(now, host, part, newer);
            }
            Input::Link { up } => self.handle_link_change(now, up),
            Input::Leave => self.leave(now, Cause::Requested),
            Input::Drain { service } => self.drain(service),
            Input::Resume { service } => self.resume(service),
            Input::Health {
                service,
                health_failure,
            } => self.set_health(service, health_failure),
            Input::Delivery(probes) => self.set_delivery(probes),
            Input::ProbeResults(results) => self.set_probe_results(*results),
            Input::VipProbeReply { by } => self.joining.vip_responder = by,
            Input::Weight(weight) => self.change_weight(weight),
            Input::Load { service, load } => self.set_load(service, load),
            Input::Stage(staged) => self.stage(*staged),
            Input::ConfigInstalled => self.handle_config_installed(now),
            Input::Checked { service } => self.handle_checked(&service),
            Input::DropObsoleteHolds => self.drop_obsolete_holds(),
            Input::Barred(services) => self.set_barred(services),
            Input::StepDown { is_pending } => self.handle_step_down(is_pending),
            Input::FirstHooks { is_pending } => self.handle_first_hooks(now, is_pending),
            Input::DetailsChanged => self.outbox.queue_broadcast(),
            Input::Scanned(scan) => self.handle_scan(&scan),
            Input::ConnectionsListed {
                host,
                round,
                slices,
            } => self.handle_list(host, round, &slices),
            Input::Probes(state) => self.set_probes(now, state),
            Input::OutsideFrame { is_from_target } => {
                self.handle_outside_frame(now, is_from_target);
            }
            Input::Mac(mac) => self.set_mac(mac),
        }

        self.step(now, has_new_reports);
        self.update_reloads(now);
        self.flush_outbox();
    }

    fn set_mac(&mut self, mac: [u8; 6]) {
        if self.mac != mac {
            self.mac = mac;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns the next action to execute, or `None` if there is nothing to do until the next
    /// input.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns when to pass in [`Input::Tick`] if no other input arrives first.
    pub fn next_deadline(&self) -> Time {
        let phase_ends = match self.phase {
            Phase::Joining { since } => Some(since + self.listening_period()),
            Phase::Leaving(leave) => Some(leave.since + self.leave_timeout()),
            Phase::Left => return self.next_heartbeat,
            Phase::Starting | Phase::Serving => None,
        };

        // A silent peer first stops limiting the lease and is later declared down.
        let silence = self.timing.silence_timeout();
        let expiry = self.expiry();
        let peers = self.membership.live_peers();
        let peer_timeouts = peers.flat_map(|peer| [peer.heard + silence, peer.heard + expiry]);

        let may_be_isolated = self.serves() && self.membership.peers.values().any(|p| p.alive);
        let isolation_begins = may_be_isolated.then(|| self.isolation.last_frame + silence);

        let timers = [
            phase_ends,
            self.lease_end(),
            isolation_begins,
            self.isolation.ends_at,
            self.handover.retry_at,
            self.handover.deadline,
            self.handover.relay_until,
            self.handover.next_reset,
            self.awaits_rejoin_until(),
            self.orphans.deadline(),
            self.connections.deadline(),
            Some(self.may_decide_alone_at()),
        ];
        let deadlines = timers
            .into_iter()
            .flatten()
            .chain(peer_timeouts)
            .chain(self.promise_deadlines());

        // Deadlines that have already passed are handled on the next input or heartbeat.
        deadlines
            .filter(|&at| at > self.last_step)
            .fold(self.next_heartbeat, Time::min)
    }

    /// Returns the current incarnation number.
    pub fn incarnation(&self) -> u64 {
        self.stamp.incarnation
    }

    /// Handles a link state change by releasing all slices and rejoining once the link is up.
    ///
    /// A host without a link cannot reach any clients. If it kept serving when the link came back,
    /// it would believe that it was alone until it heard from its peers.
    fn handle_link_change(&mut self, now: Time, up: bool) {
        if self.link_up == up {
            return;
        }

        self.link_up = up;
        self.joining.has_served &= up;
        match self.phase {
            Phase::Serving | Phase::Leaving(_) => self.rejoin(now),
            Phase::Joining { .. } => self.start_listening(now),
            Phase::Starting | Phase::Left => {}
        }
    }

    /// Ends this incarnation immediately and starts a new one. A host that was leaving stops
    /// instead.
    fn rejoin(&mut self, now: Time) {
        match self.phase {
            Phase::Leaving(leave) if !leave.rejoins() => self.stop(),
            _ => self.start_incarnation(now, self.stamp.incarnation + 1),
        }
    }

    /// Starts a new incarnation and resets the peer state, without sending a report yet.
    ///
    /// Everything is removed from the kernel except established connections, which resume once the
    /// new incarnation has a lease.
    fn start_incarnation(&mut self, now: Time, incarnation: u64) {
        let incarnation = if self.is_rule_disabled(Broken::NoIncarnations) {
            0
        } else {
            incarnation
        };
        self.stamp = Stamp {
            incarnation,
            seq: 0,
        };
        self.phase = Phase::Starting;

        self.joining.hold = None;
        self.joining.candidate_since = None;
        self.reset_peers();
        self.agreement.reset();
        self.handover.deadline = None;
        self.holds.clear();
        self.staying.clear();
        self.reloads.reclaiming.clear();
        self.quorum = Quorum {
            majority_heard: now,
            ..Quorum::default()
        };
        self.orphans.reset();
        self.lease = lease::Lease::default();

        self.isolation.isolated = self.cluster.hosts.len() > 1;
        self.isolation.begins_at = None;
        self.isolation.ends_at = None;
        if !self.promise.is_made() {
            // The listening period replaces the notice.
            self.promise = Promise::None;
        }

        self.outbox.clear();
        self.next_heartbeat = self.next_heartbeat.max(now + self.timing.heartbeat);
        self.save_checkpoint();
        self.apply(self.connections_only_states());
        self.emit(Event::Started { incarnation });
    }

    /// Returns whether to send a heartbeat in this step.
    ///
    /// A heartbeat is sent when it is due, or up to a quarter of an interval early when a report
    /// arrives from another host. This aligns the heartbeats of all hosts, so that each host can
    /// read them in one batch.
    fn is_heartbeat_due(&self, now: Time, has_new_reports: bool) -> bool {
        let early = if has_new_reports {
            self.timing.heartbeat / EARLY_HEARTBEAT_DIVISOR
        } else {
            Duration::ZERO
        };
        now + early >= self.next_heartbeat
    }

    /// Advances the state machine based on the current time and state.
    fn step(&mut self, now: Time, has_new_reports: bool) {
        let is_heartbeat = self.is_heartbeat_due(now, has_new_reports);
        if is_heartbeat {
            self.next_heartbeat = now + self.timing.heartbeat;
            self.is_catching_up = false;
        }

        self.expire(now);
        self.update_majority_contact(now);
        self.update_connectivity(now, is_heartbeat);
        if is_heartbeat {
            self.update_delivery_failure(now);
        }
        self.try_apply_staged(now);

        let has_rejoined = self.update_isolation(now);
        if has_rejoined {
            return;
        }
        self.update_promise(now);
        self.update_holds();
        self.end_staying();

        match self.phase {
            Phase::Starting => {
                self.retry(now);
                return;
            }
            Phase::Left => return,
            Phase::Joining { .. } if self.joining.awaits_first_hooks => {
                self.start_listening(now);
                return;
            }
            Phase::Joining { .. } if self.promise.is_made() => self.start_listening(now),
            Phase::Joining { since } => self.try_to_serve(now, since),
            // A leaving host that has handed over its slices is only waiting for its connections to
            // close.
            Phase::Leaving(_) if self.claims_nothing() => self.yield_to_other_version(),
            Phase::Serving | Phase::Leaving(_) => {
                if self.yield_if_outvoted(now) {
                    return;
                }
            }
        }

        self.update_view();
        if is_heartbeat {
            self.queue_heartbeat(now);
        }

        let is_lease_justified = self.renew_lease(now);
        // Agreement on the view only counts while all of this holds.
        let backed = is_lease_justified
            && self.may_decide(now)
            && !self.may_have_missed_a_join(now)
            && self.awaits_rejoin_until().is_none();

        // Computing slice tables is slow with many hosts, and views are short-lived when many hosts
        // change at once. Without agreement, it therefore waits until a view has lasted from one
        // heartbeat to the next.
        let is_view_stable = is_heartbeat && self.agreement.view_seq <= self.agreement.before_beat;
        if is_heartbeat {
            self.agreement.before_beat = self.stamp.seq;
        }
        self.hand_over(now, is_view_stable, backed);
        self.begin_staying();

        if self.orphans.deadline().is_some_and(|at| now >= at) {
            self.request_lists(now);
        }
        if let Phase::Leaving(leave) = self.phase {
            self.try_to_stop(now, leave);
        }
    }

    fn queue_heartbeat(&mut self, now: Time) {
        let is_late = self
            .last_stall
            .is_some_and(|at| now.since(at) < self.timing.lease);
        self.outbox.queue_heartbeat(is_late);

        if self.cluster.hosts.len() == 1 {
            // With a single host, there is no peer to take over or to receive heartbeats, so the
            // step itself counts as a heartbeat.
            self.lease.sent(now);
        }
    }

    /// Returns whether our kernel is known to accept nothing. This is false while an incarnation is
    /// starting, because the kernel may still hold slices from an earlier one.
    fn claims_nothing(&self) -> bool {
        self.phase != Phase::Starting
            && self.handover.pending.is_none()
            && self
                .handover
                .held
                .values()
                .all(|h| h.accepted.is_empty() && h.all_relaying().is_empty())
    }

    /// Returns whether the host may hold slices in its current phase.
    fn serves(&self) -> bool {
        matches!(self.phase, Phase::Serving | Phase::Leaving(_))
    }

    fn emit(&mut self, event: Event) {
        self.actions.push_back(Action::EmitEvent(event));
    }
}
