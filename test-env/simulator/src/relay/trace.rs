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
    /// Whether it is a tagged copy for a previous owner.
    is_copy: bool,
    hops: usize,
}

/// Traces a SYN that the router sends to `host`. The slice is numbered across all services.
pub(super) fn trace(world: &World, host: usize, slice: u32) -> Trace {
    let mut trace = Trace::default();
    trace.visit(
        world,
        host,
        slice,
        Frame {
            from: None,
            is_copy: false,
            hops: 0,
        },
    );
    trace
}

impl Trace {
    fn visit(&mut self, world: &World, host: usize, bit: u32, frame: Frame) {
        // A kernel only distinguishes frames from peers from other frames, so a longer path repeats
        // itself.
        self.loops |= frame.hops > 2 * world.hosts.len();
        if self.loops {
            return;
        }
        let (kernel, slices) = (&world.hosts[host].kernel, world.config.slices);
        let (service, slice) = (
            &world.config.services[(bit / slices) as usize].name,
            bit % slices,
        );
        let state = kernel
            .holds
            .requested
            .get(service)
            .map_or(SliceState::Foreign, |held| held.state(slice));
        let route = kernel
            .routes
            .services
            .get(service)
            .and_then(|routes| routes.get(&slice));
        let is_from_peer = frame
            .from
            .is_some_and(|from| kernel.routes.hosts.contains(&mac(from)))
            && !world.is_mutated(Mutation::RelayTwice);
        let has_lease = kernel.is_lease_valid(world.hosts[host].clock.read(world.now));
        let owner = match state {
            SliceState::Relaying(to) => index(to).map(mac),
            _ if kernel.holds.accepted.contains(bit) => None,
            _ => route.and_then(|route| route.owner),
        };
        let send = |trace: &mut Self, to: [u8; 6], is_copy| {
            if let Some(to) = (0..world.hosts.len()).find(|host| mac(*host) == to) {
                trace.visit(
                    world,
                    to,
                    bit,
                    Frame {
                        from: Some(host),
                        is_copy,
                        hops: frame.hops + 1,
                    },
                );
            }
        };
        // The chain for a host's own slices neither sends copies nor looks at the tag.
        if state != SliceState::Own {
            if frame.is_copy {
                return;
            }
            let holders = route.iter().flat_map(|route| &route.holders);
            for holder in holders.filter(|holder| !is_from_peer && Some(**holder) != owner) {
                send(self, *holder, !world.is_mutated(Mutation::UntaggedCopies));
            }
        }
        let (accepts, relays) = match state {
            SliceState::Own | SliceState::Shared | SliceState::Successor | SliceState::Taking => {
                (true, false)
            }
            SliceState::Incoming => (is_from_peer, !is_from_peer),
            SliceState::Relaying(_) => (false, has_lease),
            SliceState::Foreign | SliceState::Moving => (false, !is_from_peer),
        };
        if accepts && has_lease {
            self.accepted_by.push(host);
        }
        if let Some(owner) = owner.filter(|_| relays) {
            send(self, owner, frame.is_copy);
        }
    }
}
