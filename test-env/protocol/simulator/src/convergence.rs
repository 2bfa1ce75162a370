//! Checks whether a cluster has converged, meaning that every slice is accepted by the host that
//! should own it.

use std::collections::BTreeMap;
use std::rc::Rc;

use onemac_core::report::HostState;
use onemac_core::view::Member;

use crate::mask::Mask;
use crate::name::{index, name};
use crate::world::{ExpectedSlices, Host, World};

/// Returns whether all hosts agree, none reports a delivery failure, and every slice is accepted
/// only by the owner in the slice table.
pub fn is_converged(world: &World) -> bool {
    // The hosts that come back might not serve any service, but at least one agent must be running.
    let has_agent = world.hosts.iter().any(|host| host.node.is_some());
    if !has_agent || !world.hosts.iter().all(is_settled) {
        return false;
    }

    let expected = expected_slices(world);
    (0..world.hosts.len()).all(|host| world.accepted_slices(host) == expected[host])
}

/// Returns whether every slice that can be served is accepted by some host.
pub fn is_served(world: &World) -> bool {
    let hosts = 0..world.hosts.len();
    let accepted: Mask = hosts.map(|host| world.accepted_slices(host)).collect();
    let expected: Mask = expected_slices(world).iter().copied().collect();
    expected.minus(&accepted).is_empty()
}

fn is_settled(host: &Host) -> bool {
    // A standby has the right slices even while it reports a delivery failure.
    host.node.as_ref().is_none_or(|node| {
        node.state() == HostState::Serving && node.agreed() && !node.has_delivery_failure()
    })
}

/// Describes the hosts that accept too few or too many slices, including their own view of their
/// state.
pub fn describe_divergence(world: &World) -> String {
    let expected = expected_slices(world);
    let mut lines = Vec::new();

    for (host, machine) in world.hosts.iter().enumerate() {
        let accepted = world.accepted_slices(host);
        if accepted != expected[host] || !is_settled(machine) {
            lines.push(format!(
                "{} ({}) lacks {:?} and has {:?} too much",
                name(host),
                describe_agent(world, machine),
                expected[host].minus(&accepted),
                accepted.minus(&expected[host]),
            ));
        }
    }
    lines.join("; ")
}

fn describe_agent(world: &World, host: &Host) -> String {
    let Some(node) = &host.node else {
        return "does not run".into();
    };

    let status = node.status(host.clock.read(world.now));
    format!(
        "{:?}, hold {:?}, view {:?}, agreed {}",
        status.state, status.hold, status.view, status.agreed
    )
}

/// Returns the slices that each host should accept, given which agents are running.
fn expected_slices(world: &World) -> Rc<[Mask]> {
    let cluster = &world.cluster;
    let members = expected_members(world);

    let mut cache = world.expected_slices.borrow_mut();
    if cache.members == members && cache.config == Some(cluster.config) {
        return Rc::clone(&cache.by_host);
    }

    let mut by_host = vec![Mask::default(); world.config.hosts];
    for (number, service) in world.config.services_in(cluster) {
        let table = service.table(cluster, &members);
        for slice in 0..cluster.slices {
            if let Some(owner) = table.owner(slice).and_then(index) {
                by_host[owner].insert(number as u32 * cluster.slices + slice);
            }
        }
    }

    *cache = ExpectedSlices {
        members,
        config: Some(cluster.config),
        by_host: by_host.into(),
    };
    Rc::clone(&cache.by_host)
}

/// Returns the running hosts, without any drains or weights that the operator has set.
fn expected_members(world: &World) -> BTreeMap<String, Member> {
    let mut members = world.members(|_| true);
    for (name, member) in &mut members {
        member.weight = world.cluster.hosts[name];
        member.eligible = true;
        member.drained.clear();
        if member.weight == 0 {
            member.set_last_resort();
        }
    }
    members
}
