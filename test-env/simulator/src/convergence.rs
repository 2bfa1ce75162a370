//! Checks whether a cluster has converged, meaning that every slice is accepted by the host that
//! should own it.

use std::collections::BTreeSet;
use std::rc::Rc;

use onemac_core::report::HostState;
use onemac_core::view::Member;

use crate::mask::Mask;
use crate::name::{index, name};
use crate::world::{Host, World};

/// Returns the slices that each host should accept, given which agents are running.
fn expected_slices(world: &World) -> Rc<[Mask]> {
    let c = &world.cluster;
    let members = world.members(|_| true);
    // A host with zero weight serves as a last resort only if all hosts support that.
    let all_know = members
        .keys()
        .filter_map(|host| index(host))
        .all(|h| !world.config.is_earlier_release(h));
    let members = members.into_iter().map(|(name, m)| {
        let weight = c.hosts[&name];
        let mut member = Member {
            weight,
            eligible: true,
            drained: BTreeSet::new(),
            ..m
        };
        if weight == 0 && all_know {
            member.set_last_resort();
        }
        (name, member)
    });
    let members = members.collect();
    let mut known = world.wanted.borrow_mut();
    if known.0 == members && known.1 == c.config {
        return Rc::clone(&known.2);
    }
    let mut wanted = vec![Mask::default(); world.config.hosts];
    for (i, service) in c.services.iter().enumerate() {
        let table = service.table(c, &members);
        for slice in 0..c.slices {
            if let Some(owner) = table.owner(slice).and_then(index) {
                wanted[owner].insert(i as u32 * c.slices + slice);
            }
        }
    }
    *known = (members, c.config, wanted.into());
    Rc::clone(&known.2)
}

/// Returns whether all hosts agree and every slice is accepted only by the owner in the slice
/// table.
pub fn is_converged(world: &World) -> bool {
    let owned = || {
        expected_slices(world)
            .iter()
            .enumerate()
            .all(|(h, wanted)| world.accepted_slices(h) == *wanted)
    };
    // The hosts that come back might not serve any service, but at least one agent must be running.
    world.hosts.iter().any(|h| h.node.is_some()) && world.hosts.iter().all(is_settled) && owned()
}

/// Returns whether every slice that can be served is accepted by some host.
pub fn is_served(world: &World) -> bool {
    let accepted =
        (0..world.hosts.len()).fold(Mask::default(), |all, h| all.or(&world.accepted_slices(h)));
    expected_slices(world)
        .iter()
        .all(|wanted| wanted.minus(&accepted).is_empty())
}

fn is_settled(host: &Host) -> bool {
    host.node
        .as_ref()
        .is_none_or(|node| node.state() == HostState::Serving && node.agreed())
}

/// Describes the hosts that accept too few or too many slices, including their own view of their
/// state.
pub fn describe_divergence(world: &World) -> String {
    let wanted = expected_slices(world);
    let mut lines = Vec::new();
    for (h, host) in world.hosts.iter().enumerate() {
        let accepts = world.accepted_slices(h);
        if accepts == wanted[h] && is_settled(host) {
            continue;
        }
        let state = match &host.node {
            None => "does not run".to_string(),
            Some(node) => {
                let status = node.status(host.clock.read(world.now));
                format!(
                    "{:?}, hold {:?}, view {:?}, agreed {}",
                    status.state, status.hold, status.view, status.agreed
                )
            }
        };
        lines.push(format!(
            "{} ({state}) lacks {:?} and has {:?} too much",
            name(h),
            wanted[h].minus(&accepts).iter().collect::<Vec<_>>(),
            accepts.minus(&wanted[h]).iter().collect::<Vec<_>>(),
        ));
    }
    lines.join("; ")
}
