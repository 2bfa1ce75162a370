//! Follows a TCP SYN or a DNS query through the hosts' kernels. This models the chains in
//! `rules/src/desired/relay/chains.rs`, for a packet that takes no time to travel.

use std::net::IpAddr;

use onemac_core::delivery::IpVersion;
use onemac_core::slice_states::SliceState;
use onemac_decisions::delivery::version_of;

use super::Mutation;
use crate::fault::HostSet;
use crate::name::{host_with_mac, index, mac};
use crate::world::World;

/// What became of one packet and its copies.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    /// The host that the router sent it to.
    pub receiver: Option<usize>,
    /// The hosts that it reached.
    pub visited: HostSet,
    /// How often it was accepted.
    pub acceptances: usize,
    /// The last host that accepted it.
    pub accepted_by: Option<usize>,
    /// The sender and the recipient of a frame that a cut link has dropped.
    pub cut_link: Option<(usize, usize)>,
    /// Whether it would circulate for as long as no kernel changes.
    pub loops: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Packet {
    Syn,
    Query,
}

#[derive(Clone, Copy)]
struct Frame {
    packet: Packet,
    /// The host that sent it, or `None` for the router.
    from: Option<usize>,
    to: usize,
    version: IpVersion,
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
    /// The hosts that may have connections in the slice.
    holders: &'a [[u8; 6]],
}

/// Traces a SYN that the router sends to a VIP now. The slice is numbered across all services. A link
/// counts as working unless it loses everything.
pub(crate) fn trace(world: &World, vip: IpAddr, slice: u32) -> Trace {
    trace_packet(world, vip, slice, Packet::Syn)
}

/// Like [`trace`], for a DNS query.
pub(crate) fn trace_query(world: &World, vip: IpAddr, slice: u32) -> Trace {
    trace_packet(world, vip, slice, Packet::Query)
}

fn trace_packet(world: &World, vip: IpAddr, slice: u32, packet: Packet) -> Trace {
    let mut trace = Trace {
        receiver: world.neighbours.next_hop(vip),
        ..Trace::default()
    };

    if let Some(to) = trace.receiver
        && world.hosts[to].receives_client_traffic()
    {
        let frame = Frame {
            packet,
            from: None,
            to,
            version: version_of(&vip),
            slice,
            is_copy: false,
            hops: 0,
        };
        trace.receive(world, frame);
    }
    trace
}

/// Describes what becomes of a SYN, and what the kernels that it reaches know about its slice.
pub(crate) fn describe(world: &World, vip: IpAddr, slice: u32) -> String {
    let trace = trace(world, vip, slice);
    let mut text = format!(
        "slice {slice} of {vip} is sent to {:?} and accepted {} times",
        trace.receiver, trace.acceptances
    );

    for host in (0..world.hosts.len()).filter(|host| trace.visited & (1 << host) != 0) {
        let Lookup {
            state,
            owner,
            holders,
        } = look_up(world, host, slice);
        let owner = owner.map(host_with_mac);
        let holders = Vec::from_iter(holders.iter().copied().map(host_with_mac));
        text += &format!(", ns{host} has {state:?} with owner {owner:?} and holders {holders:?}");
    }
    text
}

impl Trace {
    fn receive(&mut self, world: &World, frame: Frame) {
        let machine = &world.hosts[frame.to];
        if machine.kernel.is_frozen || !machine.receives_version(frame.version) {
            return;
        }
        self.visited |= 1 << frame.to;

        if world.config.lacks_vips() {
            self.acceptances += usize::from(world.serves_addresses(frame.to));
            return;
        }

        let peers = &machine.kernel.routes.hosts;
        let is_from_peer = frame.from.is_some_and(|from| peers.contains(&mac(from)))
            && !world.is_mutated(Mutation::RelayTwice);
        let lookup = look_up(world, frame.to, frame.slice);

        if frame.is_copy {
            return;
        }

        if frame.packet == Packet::Query && self.take_over_early(world, frame, is_from_peer) {
            return;
        }

        // The chain for a host's own slices sends no copies.
        if frame.packet == Packet::Syn && lookup.state != SliceState::Own && !is_from_peer {
            let is_copy = !world.is_mutated(Mutation::UntaggedCopies);
            let holders = lookup.holders.iter().copied();
            for previous_owner in holders.filter(|it| Some(*it) != lookup.owner) {
                self.relay(world, Frame { is_copy, ..frame }, previous_owner);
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
            self.accept(frame.to);
        }
        if relays && let Some(owner) = lookup.owner {
            self.relay(world, frame, owner);
        }
    }

    fn accept(&mut self, host: usize) {
        self.acceptances += 1;
        self.accepted_by = Some(host);
    }

    /// Answers a query or passes it on regardless of its slice's state, and returns whether it did.
    fn take_over_early(&mut self, world: &World, frame: Frame, is_from_peer: bool) -> bool {
        if world.answers_early(frame.to, frame.slice) {
            self.accept(frame.to);
            return true;
        }

        match world.passes_queries_to(frame.to, frame.slice) {
            Some(peer) if !is_from_peer => {
                self.relay(world, frame, peer);
                true
            }
            _ => false,
        }
    }

    fn relay(&mut self, world: &World, frame: Frame, destination: [u8; 6]) {
        let to = host_with_mac(destination);
        let is_sent = world.hosts[frame.to].can_send_version(frame.version);
        if !is_sent || world.has_source_filter() {
            return;
        }
        if world.network.is_cut(frame.to, to) {
            if !frame.is_copy {
                self.cut_link = Some((frame.to, to));
            }
            return;
        }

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

fn look_up(world: &World, host: usize, numbered_slice: u32) -> Lookup<'_> {
    let kernel = &world.hosts[host].kernel;
    let service = &world.config.services[(numbered_slice / world.config.slices) as usize].name;
    let slice = numbered_slice % world.config.slices;

    let states = kernel.installed.requested.get(service);
    let state = states.map_or(SliceState::Foreign, |states| states.state(slice));
    let routes = kernel.routes.services.get(service);
    let route = routes.and_then(|routes| routes.get(&slice));

    let owner = match state {
        SliceState::Relaying(to) => index(to).map(mac),
        _ if kernel.installed.accepted.contains(numbered_slice) => None,
        _ => route.and_then(|route| route.owner),
    };
    Lookup {
        state,
        owner,
        holders: route.map_or(&[], |route| &route.holders),
    }
}
