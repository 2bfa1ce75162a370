//! Checks that clients are served within a time bound whenever they can reach a healthy host, even
//! while faults persist.
//!
//! The bound is measured from the last change, which is the start or end of a fault or an operator
//! action. Hold-downs do not extend it.
//!
//! # Known outages
//!
//! In these situations the cluster stays safe, but clients wait for longer than the bound, or a
//! healthy host is affected. The checks that excuse them are in this module, in `check::run_class`,
//! in `relay::reach`, in `world::addresses` and in `world::router::bystander`. A new one gets a
//! comment on its check.
//!
//! ## A faulty host stops a healthy one
//!
//! Having a single owner has priority over fault isolation.
//!
//! - A host hears its clients and its router, but no peer. It cannot tell this from the failure of
//!   all its peers, so it takes over. The peers stop if they hear it, even if they are a quorum.
//!   Behind a port filter that passes only ARP, it can serve nothing.
//! - A host acknowledges late without a promise. Its peers must expect a takeover, so they lose
//!   their leases and rejoin. A pause causes this if the host's clock stopped, if it was just
//!   sending, or if it could not promise. So do frames that are delayed by more than 0.4 leases,
//!   and timers that are half a heartbeat late. Even a quorum depends on joining and removed hosts
//!   in this way.
//! - A host stops receiving before its only peer has reported a first router probe. It knows of no
//!   better peer to yield to, so it takes all slices although its own probes fail. The fault must
//!   begin within about 0.2 s of the peer's start, and can keep the peer from serving for 30 s or
//!   more.
//! - A host with an old secret serves first after a power cut. The others cannot agree with it, so
//!   they wait.
//!
//! ## Faults on several hosts
//!
//! - One host has lost IPv6, and every other host of a service has lost its tracked link or is
//!   down. The IPv6 clients fail, because a host that serves some clients ranks above one on which
//!   the service is unhealthy.
//! - A starting host cannot agree with a peer that has joined but can serve nothing. The peer would
//!   take all slices as soon as it recovers, without the starting host's consent, so the starting
//!   host waits.
//!
//! ## Lossy links
//!
//! - A host yields late or returns early. Router probes that occasionally get through mislead it
//!   for 2 to 3 s, and its peers may have to rejoin. It also yields late in its agent's first
//!   seconds, or if it has just used up its four probes of that second. Yielding on less evidence
//!   would risk stopping the survivor of a power cut.
//! - A host stays out while its probes fail, even if the better peer is unhealthy or cannot serve
//!   everything. Yielding compares the hosts' grades, and not the health of their services.
//!
//! ## Routers and uplinks
//!
//! - The router answers fewer than four ARP or NDP requests per second from each host. A host may
//!   send that many, so the grades are unreliable.
//! - No machine answers probes. Every grade is then unknown, so a host keeps its slices until it
//!   receives nothing at all.
//! - An uplink fails one way, with hosts and clients on both sides. Only one side's clients are
//!   served. If the router's frames are lost, that looks like a failed router, and the clients
//!   behind the uplink are served. Otherwise those on the router's side are.
//! - Most hosts are behind a failed uplink. They are a quorum, and take over every slice before
//!   they yield.
//! - The router and the peer are down, and no client sends anything. The survivor cannot tell this
//!   from a failure of its own receive path, so it stops.
//! - The router is briefly down just when the peer fails. The survivor spends that second's four
//!   probes on detecting this, and has to wait for up to a second before it can confirm that the
//!   router is back. This exceeds the bound only with a short lease, such as 250 ms.
//!
//! ## Relay mode
//!
//! - Only the VIP's packets are dropped before they reach the receiver of a pair. Unless the other
//!   host receives a second VIP of that IP version, it sees no clients either, so nothing shows
//!   which of the two is at fault. The same holds for a receiver that loses the whole service
//!   network but not its link, as in the wrong VLAN, if there is no router to probe and heartbeats
//!   still pass over a gossip network.
//! - The link from the receiver to one owner is cut, and a third host forwards their reports. Both
//!   stay in the view, and the others' probes show that both receive traffic, so the owner keeps
//!   slices whose packets cannot reach it.
//! - With more than two hosts, the receiver may learn of a new owner only from that host's next
//!   heartbeat. This delays a failover by a heartbeat and one kernel update.
//! - The router misses an announcement, and keeps sending to a host that has exited, has a fault or
//!   is waiting to join. That lasts until the next announcement, or until the router's entry
//!   expires.
//! - An uplink passes nothing to a host and its neighbour, but passes their frames. That looks like
//!   the failure of the router and the peers, so the host takes over and stops the peers. Only the
//!   clients behind the uplink are served. A very lossy uplink has the same effect if nothing
//!   passes during its first expiry. The host then yields again, but its peers have to rejoin.
//! - A cluster without `vips` has no delivery probes. If only the clients' packets are dropped
//!   before they reach the active host, it stays active, as it would under keepalived.

use std::time::Duration;

use onemac_core::node::{LOSSY_PEER_TIMEOUT, Partition};
use onemac_core::view::Cluster;

use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, on_slowest_clock};
use crate::name::index;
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
    let running = world.hosts.iter().filter(|host| host.node.is_some());
    let slowest_detection = running.map(|host| detection_time(config, host)).max();

    // On an idle network, the first client frame arrives later.
    config.recovery_bound() + config.frames_every_ms * MS + slowest_detection.unwrap_or(0)
}

/// Returns how long a host may take to notice its current network fault.
fn detection_time(config: &Config, host: &Host) -> SimTime {
    let isolation_timeout = on_slowest_clock(config.timing.isolation_timeout());

    if host.port.is_impaired() || host.has_lossy_uplink() {
        on_slowest_clock(LOSSY_PEER_TIMEOUT)
    } else if host.cannot_receive > 0 && !host.unplugged {
        isolation_timeout
    } else if host.uplink_loss > 0 {
        // The wait for client frames begins when the probes have failed.
        cut_off_bound(config) + isolation_timeout
    } else if host.has_broken_client_path() && !host.unplugged {
        cut_off_bound(config)
    } else {
        0
    }
}

impl Liveness {
    pub(super) fn on_disturbance(&mut self, now: SimTime) {
        self.since = now;
    }

    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        // Every bound is at least one heartbeat, so the computation can usually be skipped.
        let elapsed = world.now - self.since;
        if elapsed < nanos(world.config.timing.heartbeat) {
            return Ok(());
        }

        let unserved = unserved(world);
        if unserved.is_empty() {
            self.since = world.now;
            self.is_overdue = false;
            return Ok(());
        }
        if self.is_overdue || elapsed <= bound(world) {
            return Ok(());
        }

        self.is_overdue = true;
        let text = format!("slices {unserved:?} are unserved for {} ms", elapsed / MS);
        Err(world.violation(
            Severity::TimeBound,
            "clients of a healthy host are served",
            text,
        ))
    }
}

/// Returns whether the clients of a host may expect service.
fn is_covered(world: &World) -> bool {
    world.has_clients()
        && world.foreign_owners == 0
        && !world.has_unmodelled_machines
        && !world.pair_cannot_locate_fault()
        && !world.has_unprobed_delivery_failure()
        && !world.bystander_hides_failed_uplink()
}

/// Returns whether nothing is wrong with a host or with its path to the clients.
pub(super) fn is_healthy(world: &World, host: &Host) -> bool {
    host.is_running(world.now)
        && host.kernel.refuses == 0
        && host.kernel.stuck_until.max(host.kernel.no_renewals_until) <= world.now
        && !host.is_leaving()
        && !host.has_broken_client_path()
        && !host.port.is_impaired()
}

/// Returns whether two hosts have the same secret, protocol version and config, so that they can
/// serve together.
fn are_compatible(a: &Host, b: &Host) -> bool {
    let [config_a, config_b] = [a, b].map(|host| host.node.as_ref().map(|agent| agent.config()));
    a.uses_old_secret == b.uses_old_secret && a.version == b.version && config_a == config_b
}

/// Returns whether the clients of a host count as served.
///
/// Those of a host that loses nearly all incoming frames do not, provided that it has a router or
/// neighbour to probe. Without one, the hosts cannot tell which of them is losing the frames. Nor
/// can hosts behind a failed uplink tell that from an idle network if they have never learned of a
/// machine outside the cluster.
fn is_reachable(world: &World, host: &Host) -> bool {
    let seems_idle = host.uplink_loss > 0 && !world.has_probe_target(host);
    let knows_of_heavy_loss = host.port.inbound.loss >= UNUSABLE_LOSS && world.can_probe(host);
    seems_idle || (!host.has_broken_client_path() && !knows_of_heavy_loss)
}

/// Returns the slices that a healthy host could serve and that no reachable host serves.
fn unserved(world: &World) -> Vec<u32> {
    let served = world.slices_reaching(|host| is_reachable(world, host));
    if !is_covered(world) || served.len() == world.config.total_slices() {
        return Vec::new();
    }

    let served_over_ipv4 = served.or(&world.slices_served_by(has_lost_only_ipv6));

    let mut unserved = Vec::new();
    for (service, best_host) in servable_services(world, &available_hosts(world)) {
        // A host that has lost IPv6 ranks above one that has lost the service's tracked link. If
        // there is no better host than these, the service's IPv6 clients fail: a known outage.
        let counted = if world.hosts[best_host].has_lost_link_of(service) {
            &served_over_ipv4
        } else {
            &served
        };

        let slices = world.config.slices_of(service);
        unserved.extend(slices.filter(|slice| !counted.contains(*slice)));
    }
    unserved
}

fn has_lost_only_ipv6(host: &Host) -> bool {
    host.has_broken_client_path() && !host.has_broken_ipv4_path()
}

/// Returns the healthy hosts that are free to serve. Hosts that cannot agree with a serving host
/// must stand by, even if a service's `hosts` are all among them.
fn available_hosts(world: &World) -> Vec<usize> {
    let mut hosts: Vec<usize> = (0..world.hosts.len()).collect();
    hosts.retain(|&host| is_healthy(world, &world.hosts[host]));

    // A host that has joined keeps the others out even if it has no slices.
    let has_joined = |host: &usize| world.hosts[*host].state().is_some_and(|it| it.is_serving());
    let first_serving = world.served_slices().iter().position(|it| !it.is_empty());
    let first_joined = hosts.iter().copied().find(has_joined);
    let Some(reference) = first_serving.or(first_joined).or(hosts.first().copied()) else {
        return Vec::new();
    };

    hosts.retain(|&host| are_compatible(&world.hosts[reference], &world.hosts[host]));
    hosts.retain(|&host| !is_unheard_by_a_serving_peer(world, host));
    hosts
}

fn is_unheard_by_a_serving_peer(world: &World, host: usize) -> bool {
    world.hosts.iter().enumerate().any(|(peer, machine)| {
        let is_serving = machine.state().is_some_and(|state| state.is_serving());
        let loses_frames_unknowingly = machine.port.is_impaired() && !world.can_probe(machine);
        let cannot_hear = world.network.is_cut(host, peer) || loses_frames_unknowingly;
        is_serving && is_reachable(world, machine) && cannot_hear
    })
}

/// Returns the indexes of the services that the config allows these hosts to serve without the
/// others, each with a host that would get slices.
fn servable_services(world: &World, hosts: &[usize]) -> Vec<(usize, usize)> {
    let Some(agent) = hosts
        .first()
        .and_then(|host| world.hosts[*host].node.as_ref())
    else {
        return Vec::new();
    };

    let cluster = agent.configs().start_params().cluster;
    let hosts = match world.config.partition {
        Partition::Serve => hosts.to_vec(),
        Partition::Majority => largest_quorum(world, &cluster, hosts),
    };

    let mut members = world.members(|host| hosts.contains(&host));
    for member in members.values_mut() {
        member.eligible = true;
        member.no_delivery = false;
        member.set_last_resort();
    }

    let mut servable = Vec::new();
    for (number, service) in world.config.services_in(&cluster) {
        if let Some(owner) = service.table(&cluster, &members).owner(0).and_then(index) {
            servable.push((number, owner));
        }
    }
    servable
}

/// Returns the largest quorum among these hosts whose links to each other all work, or no hosts if
/// there is none.
fn largest_quorum(world: &World, cluster: &Cluster, hosts: &[usize]) -> Vec<usize> {
    let groups = hosts
        .iter()
        .map(|&first| connected_group(world, first, hosts));
    let quorums = groups.filter(|group| {
        Partition::Majority.allows_serving(cluster, |host| {
            index(host).is_some_and(|host| group.contains(&host))
        })
    });
    quorums.max_by_key(Vec::len).unwrap_or_default()
}

/// Grows a group of hosts whose links to each other all work. Doing so greedily is exact for the
/// cuts that persistent runs use.
fn connected_group(world: &World, first: usize, candidates: &[usize]) -> Vec<usize> {
    let network = &world.network;
    let mut group = vec![first];

    for &host in candidates.iter().filter(|&&host| host != first) {
        let reaches_all = group.iter().all(|&member| {
            network.impairments(member, host).is_empty()
                && network.impairments(host, member).is_empty()
        });
        if reaches_all {
            group.push(host);
        }
    }
    group
}
