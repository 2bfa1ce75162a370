//! Checks that clients are served within a time bound whenever they can reach a healthy host, even while faults
//! persist.
//!
//! The bound is measured from the last change, which is the start or end of a fault or an operator action. Hold-downs
//! do not extend it. The check is skipped while links between individual hosts are faulty, or while hosts have a faulty
//! kernel or run different configs or releases. Different configs are covered by `served`.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_decisions::reachability::LOSSY_PEER_TIMEOUT;

use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, on_slowest_clock};
use crate::mask::Mask;
use crate::name::{index, name};
use crate::network::Impairment;
use crate::world::{Host, Severity, Violation, World};

/// Loss of incoming frames, in permille, from which a host is of no use to its clients.
const UNUSABLE_LOSS: u64 = 900;

#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Time of the last change, or the last time at which every servable slice was served.
    since: SimTime,
    /// Whether the current outage has exceeded the bound.
    pub is_overdue: bool,
}

/// Returns the time within which a host must notice that its routers only reply to other hosts, and hand over its
/// slices.
pub fn cut_off_bound(config: &Config) -> SimTime {
    on_slowest_clock(Duration::from_secs(5) + config.timing.heartbeat * 12)
}

/// Returns the time bound that applies under the world's current faults.
pub fn bound(world: &World) -> SimTime {
    let config = &world.config;
    let agents = || world.hosts.iter().filter_map(|host| Some((host, host.node.as_ref()?)));
    let more = |(host, agent): (&Host, &onemac_decisions::agent::Agent)| match () {
        () if host.port != Default::default() => on_slowest_clock(LOSSY_PEER_TIMEOUT),
        () if host.cannot_receive > 0 && !host.unplugged => on_slowest_clock(agent.isolation_timeout()),
        () if host.has_broken_client_path() && !host.unplugged => cut_off_bound(config),
        () => 0,
    };
    // On an idle network, the first client frame arrives later.
    config.recovery_bound() + config.frames_every_ms * MS + agents().map(more).max().unwrap_or(0)
}

impl Liveness {
    pub(super) fn on_disturbance(&mut self, now: SimTime) {
        self.since = now;
    }

    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        // Every bound is at least one heartbeat, so the computation can usually be skipped.
        if world.now - self.since < nanos(world.config.timing.heartbeat) {
            return Ok(());
        }
        let unserved = if is_covered(world) { unserved(world) } else { Vec::new() };
        if unserved.is_empty() {
            (self.since, self.is_overdue) = (world.now, false);
        } else if !self.is_overdue && world.now - self.since > bound(world) {
            self.is_overdue = true;
            let text = format!("slices {unserved:?} are unserved for {} ms", (world.now - self.since) / MS);
            return Err(Violation {
                at: world.now,
                severity: Severity::TimeBound,
                property: "clients of a healthy host are served",
                text,
            });
        }
        Ok(())
    }
}

/// Returns whether the bound applies under the current faults.
fn is_covered(world: &World) -> bool {
    let agents = || world.hosts.iter().filter_map(|host| Some((host.version, host.node.as_ref()?.config())));
    let is_working = |host: &Host| {
        host.kernel.refuses == 0
            && host.kernel.stuck_until.max(host.kernel.no_renewals_until).max(host.paused_until) <= world.now
    };
    world.has_clients()
        && world.foreign_owners == 0
        && !world.has_unmodelled_machines
        && world.network.is_healthy()
        && world.hosts.iter().all(is_working)
        && agents().all(|agent| Some(agent) == agents().next())
}

/// Returns a serving host of weight 0 on a side that includes release 0.1. It takes no slices, but hosts with another
/// secret cannot tell it from one that does.
fn serving_without_last_resort(world: &World) -> Option<&Host> {
    let earlier = || (0..world.hosts.len()).filter(|host| world.config.is_earlier_release(*host));
    world.hosts.iter().find(|host| {
        earlier().any(|other| world.hosts[other].uses_old_secret == host.uses_old_secret)
            && host
                .node
                .as_ref()
                .is_some_and(|agent| agent.state().is_serving() && agent.as_member().weight == 0)
    })
}

/// Returns whether the clients of a host count as served.
///
/// Those of a host that loses nearly all incoming frames do not, provided that it has a router or neighbour to probe.
/// Without one, the hosts cannot tell which of them is losing the frames.
fn is_reachable(world: &World, host: &Host) -> bool {
    !host.has_broken_client_path() && (host.port.0.loss < UNUSABLE_LOSS || !world.can_probe(host))
}

/// Returns the slices that a healthy host could serve and that no reachable host serves.
fn unserved(world: &World) -> Vec<u32> {
    let serves = world.served_slices();
    let reachable = world.hosts.iter().zip(&serves).filter(|(host, _)| is_reachable(world, host));
    let served = reachable.fold(Mask::default(), |all, (_, slices)| all.or(slices));
    let slices = world.config.slices;
    if served.len() == slices * world.config.services.len() as u32 {
        return Vec::new();
    }
    // Only one side may serve if the secrets differ, even if a service's `hosts` are all on the other side.
    let serving = world.hosts.iter().zip(&serves).find(|(_, slices)| !slices.is_empty());
    let serving = serving.map(|(host, _)| host).or_else(|| serving_without_last_resort(world));
    let is_healthy = |host: usize| {
        let h = &world.hosts[host];
        h.node.is_some()
            && serving.is_none_or(|other| other.uses_old_secret == h.uses_old_secret)
            && !h.is_leaving()
            && !h.has_broken_client_path()
            && h.port == <(Impairment, Impairment)>::default()
    };
    let Some(agent) =
        (0..world.hosts.len()).find(|host| is_healthy(*host)).and_then(|h| world.hosts[h].node.as_ref())
    else {
        return Vec::new();
    };
    let cluster = agent.configs.start_params().cluster;
    let has_quorum = world.config.partition == Partition::Serve
        || Partition::Majority.allows_serving(&cluster, |host| index(host).is_some_and(is_healthy));
    let mut members = world.members(is_healthy);
    members.values_mut().for_each(|member| (member.eligible, member.no_delivery) = (true, false));
    // While a host runs release 0.1, drained hosts and hosts with zero weight serve no clients.
    if !(0..world.hosts.len())
        .any(|host| world.config.is_earlier_release(host) && cluster.hosts.contains_key(&name(host)))
    {
        members.values_mut().for_each(|member| member.set_last_resort());
    }
    let servable = cluster
        .services
        .iter()
        .zip(0..)
        .filter(|(service, _)| has_quorum && service.table(&cluster, &members).owner(0).is_some());
    servable
        .flat_map(|(_, i)| i * slices..(i + 1) * slices)
        .filter(|slice| !served.contains(*slice))
        .collect()
}
