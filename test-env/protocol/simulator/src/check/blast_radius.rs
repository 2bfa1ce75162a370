//! Checks that a fault on one host affects only that host's slices, and only for a bounded time,
//! and that operator actions on a healthy cluster disrupt no host.
//!
//! The check applies to runs in which all faults can be attributed to one host or are just operator
//! actions. It is active from the first fault until all faults heal, provided that the cluster was
//! fully operational when the first fault occurred.
//!
//! In relay mode, a fault on a VIP's receiver may interrupt all clients of that VIP for one failover.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_core::node::Event as Decision;
use onemac_core::report::HostState;

use super::liveness::cut_off_bound;
use super::relay::describe_misrouting;
use super::run_class::{RunClass, has_several_leaves, is_late_both_ways};
use crate::clock::{MS, SimTime};
use crate::config::{Config, on_slowest_clock};
use crate::convergence::is_converged;
use crate::fault::{Fault, HostSet, PlannedFault, all_hosts};
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Host, Severity, Violation, World, WorldChange};

/// Checker that bounds the impact of a single faulty host.
#[derive(Debug, Default)]
pub struct BlastRadiusChecker {
    class: RunClass,
    /// Whether the check is active.
    is_armed: bool,
    /// Hosts that must currently not be disrupted.
    protected_hosts: HostSet,
    /// Number of faults that may cause other hosts to lose their slices. If there are any, only the
    /// number of such losses is checked.
    allowed_losses: usize,
    slice_losses: BTreeMap<usize, SliceLosses>,
    /// When a fault last started or ended.
    disturbed_at: SimTime,
    /// The current outage of each slice.
    outages: Vec<Option<Outage>>,
    /// Slices that involved the faulty host when they were last served, or when the check started.
    faulty_share: Mask,
    initial_faulty_share: Mask,
    /// The VIPs that the faulty host was receiving when any of its faults started or ended.
    faulty_vips: BTreeSet<IpAddr>,
    /// Since when some packets for those VIPs have not been reaching a host that serves them.
    receiver_outage_since: Option<SimTime>,
    /// Maximum time for which the faulty host's share may be unserved.
    failover_bound: SimTime,
    /// Maximum time for which any other slice may be unserved while it moves between hosts.
    handover_bound: SimTime,
    /// Whether the operator requested a move while another was in progress, in which case packets
    /// may briefly be lost.
    moves_overlap: bool,
    /// Whether the plan has a reload that may move ports between services.
    moves_ports: bool,
    /// Slices that have been served without interruption whenever a host was able to serve them.
    always_served: Mask,
    found: Option<Violation>,
}

/// How often a host has lost all its slices.
#[derive(Debug, Default)]
struct SliceLosses {
    count: usize,
    has_had_none_since: bool,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    since: SimTime,
    is_in_faulty_share: bool,
}

impl BlastRadiusChecker {
    pub(super) fn new(config: &Config, plan: &[PlannedFault]) -> Self {
        let timing = config.timing;

        // A host that has just lost the majority reports that before it takes over any slices.
        let mut handover_time = timing.heartbeat * 2;
        if has_several_leaves(plan) {
            handover_time += timing.silence_timeout();
        }

        let has_reload = plan
            .iter()
            .any(|it| matches!(it.fault, Fault::Stage { .. }));
        let long_delays = plan
            .iter()
            .filter(|planned| is_late_both_ways(config, &planned.fault));
        BlastRadiusChecker {
            class: RunClass::of(config, plan),
            moves_ports: config.reloads_move_ports && has_reload,
            allowed_losses: long_delays.count(),
            failover_bound: on_slowest_clock(timing.expiry() + timing.heartbeat * 6),
            handover_bound: on_slowest_clock(handover_time),
            ..BlastRadiusChecker::default()
        }
    }

    /// Records that a fault or operator action is about to start or end. Activates the check if the
    /// cluster was fully operational until now.
    pub fn on_disturbance(&mut self, world: &World) {
        self.disturbed_at = world.now;
        self.moves_overlap = world.hosts.iter().any(is_moving_slices);

        if let Some(faulty) = self.faulty_host() {
            let received = world
                .vips
                .iter()
                .filter(|vip| world.is_receiver(faulty, **vip));
            self.faulty_vips.extend(received);
        }

        let is_first_fault = world.counts.faults.is_empty();
        if self.class != RunClass::None && is_first_fault && is_operational(world) {
            self.is_armed = true;
            self.initial_faulty_share = self.slices_of_faulty_host(world);
            self.protected_hosts = all_hosts(&world.config);
            self.outages = vec![None; world.config.total_slices() as usize];
        }
    }

    /// Deactivates the check when all faults heal, and returns whether it was active.
    pub fn disarm(&mut self) -> bool {
        std::mem::take(&mut self.is_armed)
    }

    /// Records that a host's agent has exited, or that a new agent has started without resuming its
    /// incarnation.
    pub fn on_agent_exit(&mut self, host: usize) {
        if self.class == RunClass::Operator {
            self.protected_hosts &= !(1 << host);
        }
    }

    fn is_protected(&self, host: usize) -> bool {
        self.is_armed
            && self.class != RunClass::SingleHost(host)
            && self.protected_hosts & (1 << host) != 0
    }

    fn property(&self) -> &'static str {
        match self.class {
            RunClass::Operator => "planned operations disrupt no client",
            _ => "a fault affects only the clients of its host",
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
        match decision {
            // The host hands over its slices and then waits for the other hosts' configuration.
            Decision::Outvoted { .. } => self.on_agent_exit(host),
            Decision::SlicesMoved { acquired: 1.., .. } => {
                let losses = self.slice_losses.entry(host).or_default();
                losses.has_had_none_since = false;
            }
            Decision::Started { .. } if self.is_protected(host) => self.on_rejoin(host, now),
            _ => {}
        }
    }

    fn on_rejoin(&mut self, host: usize, now: SimTime) {
        let losses = self.slice_losses.entry(host).or_default();
        if !losses.has_had_none_since {
            losses.count += 1;
            losses.has_had_none_since = true;
        }

        if losses.count > self.allowed_losses {
            let text = format!("{} begins a new incarnation", name(host));
            self.record_violation(now, Severity::Disruption, text);
        }
    }

    /// Records that a host has stopped accepting traffic while it still had connections in these
    /// slices.
    pub fn on_connections_cut(&mut self, host: usize, cut: &Mask, now: SimTime) {
        if self.is_protected(host) && self.allowed_losses == 0 {
            self.record_violation(
                now,
                Severity::Disruption,
                format!("{} drops its connections in {cut:?}", name(host)),
            );
        }
    }

    /// Checks the slices. This happens after every kernel change if no host is faulty, and
    /// periodically otherwise.
    pub(super) fn check(&mut self, world: &World, change: WorldChange) -> Result<(), Violation> {
        let is_due = match change {
            WorldChange::Time => true,
            WorldChange::Kernel(_) => self.class == RunClass::Operator,
            WorldChange::Nothing => false,
        };
        if !self.is_armed || !is_due {
            return Ok(());
        }

        if self.found.is_none() && self.allowed_losses == 0 {
            self.check_leases(world);
            self.check_slices(world);
        }
        self.found.take().map_or(Ok(()), Err)
    }

    /// Checks that the protected hosts have their leases, and protects those that serve again.
    fn check_leases(&mut self, world: &World) {
        for (host, machine) in world.hosts.iter().enumerate() {
            let has_lease = machine.has_lease(world.now);
            if self.is_protected(host) && machine.node.is_some() && !has_lease {
                let text = format!("the lease of {} has run out", name(host));
                self.record_violation(world.now, Severity::Disruption, text);
            } else if has_lease && machine.state() == Some(HostState::Serving) {
                self.protected_hosts |= 1 << host;
            }
        }
    }

    fn check_slices(&mut self, world: &World) {
        if world.pair_cannot_locate_fault() || world.has_unprobed_delivery_failure() {
            self.outages.fill(None);
            self.receiver_outage_since = None;
            return;
        }

        let accepted = world.slices_served_by(|host| !host.has_broken_client_path());
        self.check_receiver(world, &accepted);

        let served = accepted.minus(&world.slices_lost_for(|vip| !self.faulty_vips.contains(&vip)));
        let involved = self.slices_of_faulty_host(world);
        self.faulty_share = self
            .faulty_share
            .minus(&served)
            .or(&involved.and(&served))
            .or(&self.initial_faulty_share);

        // This is expensive, and only needed if a slice is unserved.
        let faulty_host = self.faulty_host();
        let servable_services = LazyCell::new(|| world.could_be_served_without(faulty_host));

        for slice in 0..world.config.total_slices() {
            let service = (slice / world.config.slices) as usize;
            let outage = &mut self.outages[slice as usize];

            if served.contains(slice) {
                *outage = None;
                self.always_served.insert(slice);
            } else if servable_services[service] {
                let outage = *outage.get_or_insert(Outage {
                    since: world.now,
                    is_in_faulty_share: self.faulty_share.or(&involved).contains(slice),
                });
                self.check_outage(world, slice, outage);
            } else {
                *outage = None;
                self.always_served.remove(slice);
            }
        }
    }

    /// Checks that the VIPs of a faulty receiver fail over in time.
    fn check_receiver(&mut self, world: &World, accepted: &Mask) {
        let lost = accepted.and(&world.slices_lost_for(|vip| self.faulty_vips.contains(&vip)));
        if lost.is_empty() {
            self.receiver_outage_since = None;
            return;
        }

        let since = *self.receiver_outage_since.get_or_insert(world.now);
        let duration = world.now - since.max(self.disturbed_at);
        if duration >= self.failover_bound.max(self.detection_bound(world)) {
            let text = format!("slices {lost:?} lack a receiver for {} ms", duration / MS);
            self.record_violation(world.now, Severity::TimeBound, text);
        }
    }

    fn check_outage(&mut self, world: &World, slice: u32, outage: Outage) {
        // A service that gains ports takes no new clients until all hosts have the new config.
        // No host relays the packets for `addresses` while they move.
        let may_have_gap = self.moves_overlap
            || self.moves_ports
            || world.config.lacks_vips()
            || has_cut_relaying_short(world);
        let is_planned_move =
            self.class == RunClass::Operator && !may_have_gap && self.always_served.contains(slice);

        let mut since = outage.since;
        let bound = if outage.is_in_faulty_share {
            since = since.max(self.disturbed_at);
            self.failover_bound.max(self.detection_bound(world))
        } else if is_planned_move {
            0
        } else {
            self.handover_bound
        };

        let duration = world.now - since;
        if duration >= bound {
            let whose = if outage.is_in_faulty_share {
                "the faulty host's"
            } else {
                "another's"
            };
            let text = format!(
                "slice {slice}, {whose}, is unserved for {} ms",
                duration / MS
            );
            self.record_violation(world.now, Severity::TimeBound, text);
        }
    }

    /// Returns how long the faulty host may keep its slices if only probes can detect its fault.
    fn detection_bound(&self, world: &World) -> SimTime {
        let Some(host) = self.faulty_host() else {
            return 0;
        };
        let host = &world.hosts[host];

        if host.replies_lost_since.is_some() || host.ipv6_replies_lost > 0 {
            cut_off_bound(&world.config)
        } else if host.has_lossy_uplink() {
            // Acknowledgements that still get through keep the lease alive, so the host hands over
            // and its last one expires.
            cut_off_bound(&world.config) + self.failover_bound
        } else if host.no_delivery + host.no_ipv6_delivery > 0 {
            world.delivery_timeout() + on_slowest_clock(world.config.timing.heartbeat * 12)
        } else {
            0
        }
    }

    /// Returns the slices that the faulty host accepts, or that are being handed over to or from
    /// it.
    fn slices_of_faulty_host(&self, world: &World) -> Mask {
        let Some(faulty) = self.faulty_host() else {
            return Mask::default();
        };

        let installed = &world.hosts[faulty].kernel.installed;
        let mut involved = installed.accepted.or(&installed.incoming);
        for (from, machine) in world.hosts.iter().enumerate() {
            for (to, slices) in &machine.kernel.installed.relaying {
                assert_ne!(*to, from, "a host relays to itself");
                if from == faulty || *to == faulty {
                    involved = involved.or(slices);
                }
            }
        }
        involved
    }

    fn faulty_host(&self) -> Option<usize> {
        match self.class {
            RunClass::SingleHost(host) => Some(host),
            RunClass::None | RunClass::Operator => None,
        }
    }
}

/// Returns whether `stop_timeout` may have ended an agent before the router could turn to another host.
fn has_cut_relaying_short(world: &World) -> bool {
    let mut next_hops = world
        .vips
        .iter()
        .filter_map(|vip| world.neighbours.next_hop(*vip));
    world.config.local.stop_timeout.is_some()
        && next_hops.any(|host| world.hosts[host].node.is_none())
}

fn is_operational(world: &World) -> bool {
    is_converged(world) && describe_misrouting(world).is_none()
}

fn is_moving_slices(host: &Host) -> bool {
    host.node.as_ref().is_some_and(|node| !node.is_settled()) || host.kernel.has_pending_changes()
}
