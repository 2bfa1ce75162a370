//! Checks that a fault on one host affects only that host's slices, and only for a bounded time,
//! and that operator actions on a healthy cluster disrupt no host.
//!
//! The check applies to runs in which all faults can be attributed to one host or are just operator
//! actions. It is active from the first fault until all faults heal, provided that the cluster was
//! fully operational when the first fault occurred.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::node::{Event as Decision, Partition};
use onemac_core::report::HostState;

use super::liveness::cut_off_bound;
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, Router, RunKind, on_slowest_clock};
use crate::convergence::is_converged;
use crate::fault::{Fault, HostSet, PlannedFault};
use crate::mask::Mask;
use crate::name::name;
use crate::network::Impairment;
use crate::world::{Host, Severity, Violation, World, WorldChange};

/// Classifies a run for this check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RunClass {
    /// The run is not checked.
    #[default]
    None,
    /// All faults are on this host.
    SingleHost(usize),
    /// There are no faults, only operator actions.
    Operator,
}

/// Checker that bounds the impact of a single faulty host.
#[derive(Debug, Default)]
pub struct BlastRadiusChecker {
    of: RunClass,
    /// Whether the check is active.
    armed: bool,
    /// Hosts that must currently not be disrupted.
    whole: HostSet,
    /// Number of faults that may cause other hosts to lose their slices. If there are any, only the
    /// number of such losses is checked.
    costly: usize,
    /// For each host, how often it has lost its slices and whether it has had none since.
    lost: BTreeMap<usize, (usize, bool)>,
    /// When a fault last started or ended.
    stirred: SimTime,
    /// For each unserved slice, when it became unserved and whether it belongs to the faulty host's
    /// share.
    unserved: Vec<Option<(SimTime, bool)>>,
    /// Slices that involved the faulty host when they were last served (`lone`) and when the check
    /// started (`first`).
    lone: Mask,
    first: Mask,
    /// Maximum time for which the faulty host's share may be unserved.
    bound: SimTime,
    /// Maximum time for which any other slice may be unserved while it moves between hosts.
    gap: SimTime,
    /// Whether the operator requested a move while another was in progress, in which case packets
    /// may briefly be lost.
    moves_meet: bool,
    /// Slices that have been served without interruption whenever a host was able to serve them.
    kept: Mask,
    found: Option<Violation>,
}

impl BlastRadiusChecker {
    pub(super) fn new(config: &Config, plan: &[PlannedFault]) -> Self {
        let all: HostSet = if config.hosts < 64 {
            (1 << config.hosts) - 1
        } else {
            HostSet::MAX
        };
        let culprits = plan
            .iter()
            .fold(all, |hosts, p| hosts & p.fault.culprits(all));
        let leaves = |p: &PlannedFault| matches!(p.fault, Fault::Leave { .. });
        // The operator has been warned that leaving like this causes a loss of quorum.
        let some_leave = plan.iter().filter(|p| leaves(p)).count() > 1;
        // In a pair, the first host alone is the quorum.
        let is_pair = config.hosts == 2;
        let affects_first =
            |p: &PlannedFault| p.fault.culprits(all) == 1 && (leaves(p) || !p.fault.is_benign());
        let silences = config.partition == Partition::Majority
            && (some_leave || is_pair && plan.iter().any(affects_first));
        let of = match plan {
            [] => RunClass::None,
            _ if config.has_unsupported_release() || config.router == Router::RateLimited => {
                RunClass::None
            }
            // Such a host may cost the others their leases once, which `pauses` checks.
            _ if plan.iter().any(|p| {
                matches!(
                    p.fault,
                    Fault::Freeze {
                        stops_clock: true,
                        ..
                    }
                )
            }) =>
            {
                RunClass::None
            }
            _ if silences
                || config.kind == RunKind::Admin
                || has_overlapping_faults(config, plan) =>
            {
                RunClass::None
            }
            _ if plan.iter().all(|p| p.fault.is_benign()) => RunClass::Operator,
            _ if is_pair && cannot_tell_who_failed(config, plan) => RunClass::None,
            _ if culprits.count_ones() == 1 => {
                RunClass::SingleHost(culprits.trailing_zeros() as usize)
            }
            _ => RunClass::None,
        };
        let t = config.timing;
        // A host that has just lost the majority reports that before it takes over any slices.
        let notice = if some_leave {
            t.silence_timeout()
        } else {
            Duration::ZERO
        };
        let (bound, gap) = (
            on_slowest_clock(t.expiry() + t.heartbeat * 6),
            on_slowest_clock(t.heartbeat * 2 + notice),
        );
        let costly = plan
            .iter()
            .filter(|p| is_late_both_ways(config, &p.fault))
            .count();
        BlastRadiusChecker {
            of,
            costly,
            bound,
            gap,
            ..BlastRadiusChecker::default()
        }
    }

    /// Records that a fault or operator action is about to start or end. Activates the check if the
    /// cluster was fully operational until now.
    pub fn on_disturbance(&mut self, world: &World) {
        self.stirred = world.now;
        let is_settled = |host: &Host| {
            host.node.as_ref().is_none_or(|node| node.is_settled())
                && !host.kernel.has_pending_changes()
        };
        self.moves_meet = !world.hosts.iter().all(is_settled);
        if self.of != RunClass::None && world.counts.faults.is_empty() && is_converged(world) {
            self.armed = true;
            self.first = self
                .faulty_host()
                .map(|lone| involved_slices(world, lone))
                .unwrap_or_default();
            self.whole = (1 << world.hosts.len()) - 1;
            self.unserved =
                vec![None; (world.cluster.slices as usize) * world.cluster.services.len()];
        }
    }

    /// Deactivates the check when all faults heal, and returns whether it was active.
    pub fn disarm(&mut self) -> bool {
        std::mem::take(&mut self.armed)
    }

    /// Records that a host's agent has exited, or that a new agent has started without resuming its
    /// incarnation.
    pub fn on_agent_exit(&mut self, host: usize) {
        if self.of == RunClass::Operator {
            self.whole &= !(1 << host);
        }
    }

    fn is_protected(&self, host: usize) -> bool {
        self.armed && self.of != RunClass::SingleHost(host) && self.whole & (1 << host) != 0
    }

    fn property(&self) -> &'static str {
        match self.of {
            RunClass::Operator => "an operator's move costs nothing",
            _ => "one host's fault costs its own share only",
        }
    }

    fn record_violation(&mut self, at: SimTime, severity: Severity, text: String) {
        let violation = Violation {
            at,
            severity,
            property: self.property(),
            text,
        };
        self.found.get_or_insert(violation);
    }

    /// Checks an agent's decision.
    pub fn on_decision(&mut self, host: usize, decision: &Decision, now: SimTime) {
        if matches!(decision, Decision::Outvoted { .. }) {
            // The host hands over its slices and then waits for the other hosts' configuration.
            self.on_agent_exit(host);
        }
        self.lost.entry(host).or_default().1 &=
            !matches!(decision, Decision::SlicesMoved { acquired: 1.., .. });
        if matches!(decision, Decision::Started { .. }) && self.is_protected(host) {
            let (lost, is_empty) = self.lost.entry(host).or_default();
            *lost += usize::from(!std::mem::replace(is_empty, true));
            if *lost > self.costly {
                self.record_violation(
                    now,
                    Severity::Disruption,
                    format!("{} begins a new incarnation", name(host)),
                );
            }
        }
    }

    /// Records that a host has stopped accepting traffic while it still had connections in these
    /// slices.
    pub fn on_connections_cut(&mut self, host: usize, cut: &Mask, now: SimTime) {
        if self.is_protected(host) && self.costly == 0 {
            let slices: Vec<u32> = cut.iter().collect();
            self.record_violation(
                now,
                Severity::Disruption,
                format!("{} closes on its connections of {slices:?}", name(host)),
            );
        }
    }

    /// Checks the slices. This happens after every kernel change if no host is faulty, and
    /// periodically otherwise.
    pub(super) fn check(&mut self, world: &World, moved: WorldChange) -> Result<(), Violation> {
        let is_due = moved == WorldChange::Time
            || moved != WorldChange::Nothing && self.of == RunClass::Operator;
        if !self.armed || !is_due {
            return Ok(());
        }
        if let Some(found) = self.found.take() {
            return Err(found);
        }
        if self.costly > 0 {
            return Ok(());
        }
        let open = |host: &Host| host.kernel.is_lease_valid(host.clock.read(world.now));
        for (i, host) in world.hosts.iter().enumerate() {
            let serves = host
                .node
                .as_ref()
                .is_some_and(|node| node.state() == HostState::Serving);
            if self.is_protected(i) && host.node.is_some() && !open(host) {
                self.record_violation(
                    world.now,
                    Severity::Disruption,
                    format!("the lease of {} has run out", name(i)),
                );
            } else if serves && open(host) {
                self.whole |= 1 << i;
            }
        }
        self.check_slices(world);
        self.found.take().map_or(Ok(()), Err)
    }

    fn check_slices(&mut self, world: &World) {
        let mut served = Mask::default();
        for (host, serves) in world.served_slices().iter().enumerate() {
            if !world.hosts[host].has_broken_client_path() {
                served = served.or(serves);
            }
        }
        let touches = self
            .faulty_host()
            .map(|lone| involved_slices(world, lone))
            .unwrap_or_default();
        self.lone = self
            .lone
            .minus(&served)
            .or(&touches.and(&served))
            .or(&self.first);
        // A host can only learn from its peers that client traffic does not reach it.
        let bound = match self.faulty_host().map(|lone| &world.hosts[lone]) {
            Some(h) if h.replies_lost_since.is_some() || h.ipv6_replies_lost > 0 => {
                cut_off_bound(&world.config)
            }
            // Acknowledgements that still get through keep the lease alive, so the host hands over
            // and its last one expires.
            Some(h) if (1..1000).contains(&h.uplink_loss) => {
                cut_off_bound(&world.config) + self.bound
            }
            Some(h) if h.no_delivery + h.no_ipv6_delivery > 0 => {
                world.delivery_timeout() + on_slowest_clock(world.config.timing.heartbeat * 12)
            }
            _ => 0,
        };
        let bound = bound.max(self.bound);
        let mut could_be_served = None;
        for slice in 0..self.unserved.len() {
            if served.contains(slice as u32) {
                self.unserved[slice] = None;
                self.kept.insert(slice as u32);
                continue;
            }
            let could_be = could_be_served
                .get_or_insert_with(|| world.could_be_served_without(self.faulty_host()));
            if !could_be[slice / world.cluster.slices as usize] {
                self.unserved[slice] = None;
                self.kept.remove(slice as u32);
                continue;
            }
            let is_lones = self.lone.contains(slice as u32) || touches.contains(slice as u32);
            // A planned move must not interrupt service.
            let is_planned = self.of == RunClass::Operator
                && !self.moves_meet
                && self.kept.contains(slice as u32);
            let gap = if is_planned { 0 } else { self.gap };
            let (since, is_lones) = *self.unserved[slice].get_or_insert((world.now, is_lones));
            let (since, bound) = if is_lones {
                (since.max(self.stirred), bound)
            } else {
                (since, gap)
            };
            if world.now.saturating_sub(since) >= bound {
                let ms = (world.now - since) / crate::clock::MS;
                let whose = if is_lones {
                    "the faulty host's"
                } else {
                    "another's"
                };
                self.record_violation(
                    world.now,
                    Severity::TimeBound,
                    format!("slice {slice}, {whose}, is unserved for {ms} ms"),
                );
            }
        }
    }

    fn faulty_host(&self) -> Option<usize> {
        match self.of {
            RunClass::SingleHost(host) => Some(host),
            RunClass::None | RunClass::Operator => None,
        }
    }
}

/// Returns whether one host of a pair stops receiving while there is no dependable machine outside
/// the cluster to show that the fault is local. Its peer then stands by until the host gives up,
/// which `liveness` checks.
fn cannot_tell_who_failed(config: &Config, plan: &[PlannedFault]) -> bool {
    let has_witness = config.router.is_dependable() || (1..=100).contains(&config.frames_every_ms);
    let stops_receiving = |p: &PlannedFault| {
        matches!(
            p.fault,
            Fault::CannotReceive { .. }
                | Fault::Port { .. }
                | Fault::Uplink {
                    inbound_loss: 1..,
                    ..
                }
        )
    };
    !has_witness && plan.iter().any(stops_receiving)
}

/// Returns whether a host's frames are delayed by more than 0.4 leases in both directions. Its
/// report that it is held down may then arrive after its notice period has ended, so the other
/// hosts may lose their leases once.
fn is_late_both_ways(config: &Config, fault: &Fault) -> bool {
    let is_late = |d: &Impairment| {
        (d.late_ms + d.jitter_ms + d.burst_ms) * MS > nanos(config.timing.lease) * 2 / 5
    };
    matches!(fault, Fault::Port { into, out, .. } if is_late(into) && is_late(out))
}

/// Returns whether the plan contains one of two cases that the guarantees do not cover:
/// - Two faults occur within two leases of each other. A host that stops receiving and crashes
///   before it can report that disrupts the others more than either fault alone.
/// - A configuration is staged while the previous one may not have taken effect yet.
fn has_overlapping_faults(config: &Config, plan: &[PlannedFault]) -> bool {
    let soon = 2 * nanos(config.timing.lease);
    let is_trouble =
        |p: &&PlannedFault| !p.fault.is_benign() && !matches!(p.fault, Fault::Start { .. });
    let troubles: Vec<(SimTime, SimTime)> = plan
        .iter()
        .filter(is_trouble)
        .map(|p| (p.at, p.at + p.fault.duration_ms() * MS))
        .collect();
    let staged = plan.iter().filter_map(|p| match p.fault {
        Fault::Stage {
            config: cluster_config,
            ..
        } => Some((p.at, cluster_config)),
        _ => None,
    });
    let staged: Vec<(SimTime, u8)> = staged.collect();
    troubles.windows(2).any(|pair| pair[1].0 < pair[0].1 + soon)
        || staged
            .windows(2)
            .any(|pair| pair[0].1 != pair[1].1 && pair[1].0 < pair[0].0 + soon)
}

/// Returns the slices that a host accepts or that are being handed over to or from it.
fn involved_slices(world: &World, host: usize) -> Mask {
    let holds = &world.hosts[host].kernel.holds;
    let mut all = holds.accepted.or(&holds.incoming);
    for (i, other) in world.hosts.iter().enumerate() {
        for (to, slices) in other
            .kernel
            .holds
            .relaying
            .iter()
            .filter(|(to, _)| i == host || *to == host)
        {
            debug_assert!(*to != i);
            all = all.or(slices);
        }
    }
    all
}
