//! Follows a TCP SYN through the hosts' kernels. This models the chains in
//! `rules/src/desired/relay/chains.rs`, for a packet that takes no time to travel.

use onemac_core::slice_states::SliceState;

use super::Mutation;
use crate::name::{index, mac};
use crate::world::World;

/// What became of one SYN and its copies.
#[derive(Debug, Default)]
pub(super) struct Trace {
    /// The hosts that accepted it.
    pub accepted_by: Vec<usize>,
    /// Whether it would circulate for as long as no kernel changes.
    pub loops: bool,
}

#[derive(Clone, Copy)]
struct Frame {
    /// The host that sent it, or `None` for the router.
    from: Option<usize>,
    to: usize,
    /// The client's slice, numbered across all services.
    slice: u32,
    /// Whether it is a tagged copy for a previous owner.
    is_copy: bool,
    hops: usize,
}

/// What a kernel's maps say about a slice.
struct Lookup<'a> {
    state: SliceState<'a>,
    /// The MAC address that new flows are relayed to.
    owner: Option<[u8; 6]>,
    /// The other hosts that may have connections in the slice.
    previous_owners: Vec<[u8; 6]>,
}

/// Traces a SYN that the router sends to `host`. The slice is numbered across all services.
pub(super) fn trace(world: &World, host: usize, slice: u32) -> Trace {
    let frame = Frame {
        from: None,
        to: host,
        slice,
        is_copy: false,
        hops: 0,
    };

    let mut trace = Trace::default();
    trace.receive(world, frame);
    trace
}

impl Trace {
    fn receive(&mut self, world: &World, frame: Frame) {
        let machine = &world.hosts[frame.to];
        let peers = &machine.kernel.routes.hosts;
        let is_from_peer = frame.from.is_some_and(|from| peers.contains(&mac(from)))
            && !world.is_mutated(Mutation::RelayTwice);
        let lookup = look_up(world, frame);

        // The chain for a host's own slices neither sends copies nor looks at the tag.
        if lookup.state != SliceState::Own {
            if frame.is_copy {
                return;
            }
            if !is_from_peer {
                let is_copy = !world.is_mutated(Mutation::UntaggedCopies);
                for previous_owner in lookup.previous_owners {
                    self.relay(world, Frame { is_copy, ..frame }, previous_owner);
                }
            }
        }

        let has_lease = machine.has_lease(world.now);
        let (accepts, relays) = match lookup.state {
            SliceState::Own | SliceState::Shared | SliceState::Successor | SliceState::Taking => {
                (true, false)
            }
            SliceState::Incoming => (is_from_peer, !is_from_peer),
            SliceState::Relaying(_) => (false, has_lease),
            SliceState::Foreign | SliceState::Moving => (false, !is_from_peer),
        };

        if accepts && has_lease {
            self.accepted_by.push(frame.to);
        }
        if relays && let Some(owner) = lookup.owner {
            self.relay(world, frame, owner);
        }
    }

    fn relay(&mut self, world: &World, frame: Frame, destination: [u8; 6]) {
        let Some(to) = (0..world.hosts.len()).find(|host| mac(*host) == destination) else {
            return;
        };
        let relayed = Frame {
            from: Some(frame.to),
            to,
            hops: frame.hops + 1,
            ..frame
        };

        // A kernel only distinguishes frames from peers from other frames, so a longer path repeats
        // itself.
        self.loops |= relayed.hops > 2 * world.hosts.len();
        if !self.loops {
            self.receive(world, relayed);
        }
    }
}

fn look_up(world: &World, frame: Frame) -> Lookup<'_> {
    let kernel = &world.hosts[frame.to].kernel;
    let service = &world.config.services[(frame.slice / world.config.slices) as usize].name;
    let slice = frame.slice % world.config.slices;

    let states = kernel.installed.requested.get(service);
    let state = states.map_or(SliceState::Foreign, |states| states.state(slice));
    let routes = kernel.routes.services.get(service);
    let route = routes.and_then(|routes| routes.get(&slice));

    let owner = match state {
        SliceState::Relaying(to) => index(to).map(mac),
        _ if kernel.installed.accepted.contains(frame.slice) => None,
        _ => route.and_then(|route| route.owner),
    };
    let holders = route.into_iter().flat_map(|route| &route.holders).copied();
    Lookup {
        state,
        owner,
        previous_owners: holders.filter(|holder| Some(*holder) != owner).collect(),
    }
}
