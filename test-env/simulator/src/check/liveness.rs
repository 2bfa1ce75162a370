//! Checks that clients are served within a time bound whenever they can reach a healthy host, even
//! while faults persist.
//!
//! The bound is measured from the last change, which is the start or end of a fault or an operator
//! action. Hold-downs do not extend it.

use std::time::Duration;

use onemac_core::node::{LOSSY_PEER_TIMEOUT, Partition};
use onemac_core::service::Service;
use onemac_core::view::Cluster;

use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, on_slowest_clock};
use crate::mask::Mask;
use crate::name::index;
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

/// Returns the time within which a host must notice that its routers only reply to other hosts, and
/// hand over its slices.
pub fn cut_off_bound(config: &Config) -> SimTime {
    on_slowest_clock(Duration::from_secs(5) + config.timing.heartbeat * 12)
}

/// Returns the time bound that applies under the world's current faults.
pub fn bound(world: &World) -> SimTime {
    let config = &world.config;
    let agents = || world.hosts.iter().filter(|host| host.node.is_some());
    let isolation_timeout = on_slowest_clock(config.timing.isolation_timeout());
    let more = |host: &Host| match () {
        () if host.port != Default::default() || (1..1000).contains(&host.uplink_loss) => {
            on_slowest_clock(LOSSY_PEER_TIMEOUT)
        }
        () if host.cannot_receive > 0 && !host.unplugged => isolation_timeout,
        // The wait for client frames begins when the probes have failed.
        () if host.uplink_loss > 0 => cut_off_bound(config) + isolation_timeout,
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
        let unserved = if is_covered(world) {
            unserved(world)
        } else {
            Vec::new()
        };
        if unserved.is_empty() {
            (self.since, self.is_overdue) = (world.now, false);
        } else if !self.is_overdue && world.now - self.since > bound(world) {
            self.is_overdue = true;
            let text = format!(
                "slices {unserved:?} are unserved for {} ms",
                (world.now - self.since) / MS
            );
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

/// Returns whether the clients of a host may expect service.
fn is_covered(world: &World) -> bool {
    world.has_clients()
        && world.foreign_owners == 0
        && !world.has_unmodelled_machines
        && !world.config.has_unsupported_release()
}

/// Returns whether nothing is wrong with a host or with its path to the clients.
fn is_healthy(world: &World, host: &Host) -> bool {
    host.is_running(world.now)
        && host.kernel.refuses == 0
        && host.kernel.stuck_until.max(host.kernel.no_renewals_until) <= world.now
        && !host.is_leaving()
        && !host.has_broken_client_path()
        && host.port == <(Impairment, Impairment)>::default()
}

/// Returns whether two hosts have the same secret, protocol version and config, so that they can
/// serve together.
fn are_compatible(a: &Host, b: &Host) -> bool {
    let side = |host: &Host| {
        (
            host.uses_old_secret,
            host.version,
            host.node.as_ref().map(|it| it.config()),
        )
    };
    side(a) == side(b)
}

/// Returns whether the clients of a host count as served.
///
/// Those of a host that loses nearly all incoming frames do not, provided that it has a router or
/// neighbour to probe. Without one, the hosts cannot tell which of them is losing the frames. Nor
/// can hosts behind a failed uplink tell that from an idle network if they have never learned of a
/// machine outside the cluster.
fn is_reachable(world: &World, host: &Host) -> bool {
    host.uplink_loss > 0 && !world.has_probe_target(host)
        || !host.has_broken_client_path()
            && (host.port.0.loss < UNUSABLE_LOSS || !world.can_probe(host))
}

/// Returns the slices that a healthy host could serve and that no reachable host serves.
fn unserved(world: &World) -> Vec<u32> {
    let (serves, slices, all) = (
        world.served_slices(),
        world.config.slices,
        0..world.hosts.len(),
    );
    let reachable = || {
        all.clone()
            .filter(|host| is_reachable(world, &world.hosts[*host]))
    };
    let served = reachable().fold(Mask::default(), |served, host| served.or(&serves[host]));
    if served.len() == slices * world.config.services.len() as u32 {
        return Vec::new();
    }
    // Hosts that cannot agree with a serving host must stand by, even if a service's `hosts` are
    // all among them.
    let is_serving = |host: &usize| !serves[*host].is_empty();
    let serving = all.clone().find(is_serving).map(|host| &world.hosts[host]);
    let mut healthy = all
        .clone()
        .filter(|host| is_healthy(world, &world.hosts[*host]))
        .peekable();
    let first = healthy.peek().map(|host| &world.hosts[*host]);
    let Some(side) = serving.or(first) else {
        return Vec::new();
    };
    let is_blocked_by = |host: usize, other: usize| {
        let h = &world.hosts[other];
        let loses_frames_unknowingly = h.port != Default::default() && !world.can_probe(h);
        h.node
            .as_ref()
            .is_some_and(|agent| agent.state().is_serving())
            && (world.network.is_cut(host, other) || loses_frames_unknowingly)
    };
    let can_agree = |host: &usize| {
        are_compatible(side, &world.hosts[*host])
            && !reachable().any(|other| is_blocked_by(*host, other))
    };
    let servable = servable(world, &healthy.filter(can_agree).collect::<Vec<_>>());
    servable
        .into_iter()
        .flat_map(|i| i * slices..(i + 1) * slices)
        .filter(|it| !served.contains(*it))
        .collect()
}

/// Returns the indexes of the services that the config allows these hosts to serve without the
/// others.
fn servable(world: &World, hosts: &[usize]) -> Vec<u32> {
    let Some(agent) = hosts
        .first()
        .and_then(|host| world.hosts[*host].node.as_ref())
    else {
        return Vec::new();
    };
    let cluster = agent.configs.start_params().cluster;
    let hosts = match world.config.partition {
        Partition::Serve => hosts.to_vec(),
        Partition::Majority => largest_quorum(world, &cluster, hosts),
    };
    let mut members = world.members(|host| hosts.contains(&host));
    members
        .values_mut()
        .for_each(|member| (member.eligible, member.no_delivery) = (true, false));
    members
        .values_mut()
        .for_each(|member| member.set_last_resort());
    let has_owner = |service: &Service| service.table(&cluster, &members).owner(0).is_some();
    cluster
        .services
        .iter()
        .zip(0..)
        .filter(|(service, _)| has_owner(service))
        .map(|(_, i)| i)
        .collect()
}

/// Returns the largest quorum among these hosts whose links to each other all work, or no hosts if
/// there is none.
fn largest_quorum(world: &World, cluster: &Cluster, hosts: &[usize]) -> Vec<usize> {
    let is_quorum = |group: &Vec<usize>| {
        Partition::Majority.allows_serving(cluster, |host| {
            index(host).is_some_and(|it| group.contains(&it))
        })
    };
    let has_link = |a: usize, b: usize| world.network.impairments(a, b).is_empty();
    // Grow a group from each host. This is exact for the cuts that persistent runs use.
    let group_of = |first: &usize| {
        hosts
            .iter()
            .filter(|host| *host != first)
            .fold(vec![*first], |mut group, host| {
                if group
                    .iter()
                    .all(|member| has_link(*member, *host) && has_link(*host, *member))
                {
                    group.push(*host);
                }
                group
            })
    };
    hosts
        .iter()
        .map(group_of)
        .filter(is_quorum)
        .max_by_key(Vec::len)
        .unwrap_or_default()
}
