//! Checks relay mode. No packet may loop, or be accepted twice.
//! No agent may answer for a VIP one lease after its last heartbeat, or give up connections because the
//! relay test has failed on a network that passes its packets.
//!
//! Once the faults are over, exactly one host must answer for each VIP, the router must send to it,
//! and every packet must reach its owner.

use std::net::IpAddr;

use onemac_decisions::delivery::relay::{Outcome, ROUNDS_FOR_RESULT};
use onemac_decisions::delivery::versions;

use crate::clock::SimTime;
use crate::config::on_slowest_clock;
use crate::name::{index, name};
use crate::relay::reach::Reach;
use crate::relay::trace::describe;
use crate::world::{ENTRY_LIFETIME, NETWORK_INTERVAL, Severity, Violation, World};

pub(super) fn check(world: &World) -> Result<(), Violation> {
    if world.config.relay.is_none() {
        return Ok(());
    }

    for reach in world.reach().iter() {
        check_answers(world, reach.vip)?;
        check_packets(world, reach)?;
    }
    check_connections(world)
}

fn check_answers(world: &World, vip: IpAddr) -> Result<(), Violation> {
    for host in world.answering_hosts(vip) {
        let machine = &world.hosts[host];
        let silence = machine.clock.read(world.now).since(machine.last_sent);

        if silence > world.config.timing.lease && !machine.has_lease(world.now) {
            let text = format!("{} answers for {vip}", name(host));
            return Err(world.violation(Severity::Safety, "no answer without a lease", text));
        }
    }
    Ok(())
}

fn check_packets(world: &World, reach: &Reach) -> Result<(), Violation> {
    let (slice, property) = if let Some(slice) = reach.looping.iter().next() {
        (slice, "no loop")
    } else if let Some(slice) = reach.duplicated.iter().next() {
        (slice, "no duplicate")
    } else {
        return Ok(());
    };

    let text = describe(world, reach.vip, slice);
    Err(world.violation(Severity::Safety, property, text))
}

fn check_connections(world: &World) -> Result<(), Violation> {
    if world.has_source_filter() {
        return Ok(());
    }

    let mut hosts = world.hosts.iter();
    let Some(host) = hosts.position(|it| it.node.is_some() && !it.stranded_vips.is_empty()) else {
        return Ok(());
    };
    let text = format!(
        "{} gives up the connections of its moved slices",
        name(host)
    );
    Err(world.violation(Severity::Safety, "no live connection is reset", text))
}

/// Returns how long a converged cluster may take to route every packet. The hosts learn of the last
/// change from a heartbeat, and then install their routes and announce their VIPs.
pub fn routing_bound(world: &World) -> SimTime {
    let bound = on_slowest_clock(world.config.timing.heartbeat * 2);
    if world.vips.iter().any(|vip| world.router_lags(*vip)) {
        bound + ENTRY_LIFETIME + NETWORK_INTERVAL
    } else {
        bound
    }
}

/// Describes the first VIP whose packets do not reach their owners through its only receiver.
pub fn describe_misrouting(world: &World) -> Option<String> {
    let served = world.slices_served_by(|_| true);

    // Whereas every VIP has a receiver, a service with `addresses` may have no eligible host.
    if world.config.lacks_vips() && !served.contains(0) {
        return None;
    }

    for reach in world.reach().iter() {
        let vip = reach.vip;
        let answering = world.answering_hosts(vip);
        let next_hop = world.neighbours.next_hop(vip);
        if answering.len() != 1 || answering != next_hop.as_slice() {
            return Some(format!(
                "{answering:?} answer for {vip}, and the router uses {next_hop:?}"
            ));
        }

        if let Some(slice) = served.and(&reach.lost).iter().next() {
            return Some(describe(world, vip, slice));
        }
    }
    None
}

/// Returns how long the relay tests may take to have their results.
pub fn test_bound(world: &World) -> SimTime {
    let agents = world.hosts.iter().filter_map(|host| host.node.as_ref());
    let intervals = agents.map(|agent| agent.delivery().history().interval);
    on_slowest_clock(intervals.max().unwrap_or_default() * ROUNDS_FOR_RESULT)
}

/// Describes the first path between two running hosts that has not passed the relay test.
pub fn describe_untested_path(world: &World) -> Option<String> {
    for (host, machine) in world.hosts.iter().enumerate() {
        let Some(agent) = &machine.node else { continue };
        let now = machine.clock.read(world.now);
        let tests = agent.delivery().relay_tests();
        let vips = &agent.configs().active().vips;

        for (peer, _) in agent.probed_peers(now) {
            let is_running = index(peer).is_some_and(|peer| world.hosts[peer].node.is_some());
            for version in versions(vips) {
                let outcome = tests.outcome(now, peer, version);
                if is_running && outcome != Some(Outcome::Passed) {
                    return Some(format!("{} has {outcome:?} for {peer}", name(host)));
                }
            }
        }
    }
    None
}
