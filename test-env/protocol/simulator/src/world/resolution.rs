//! Carries the ARP requests and replies of the address resolution probes between hosts.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::report::HostState;
use onemac_decisions::delivery::version_of;
use onemac_decisions::resolution::{FrameKind, Interface, Reply, Socket, Transmit};

use super::World;
use super::foreign::FOREIGN_MAC;
use crate::config::{Config, RunKind};
use crate::name::mac;

/// Number of replies that an agent's sockets can hold.
const SOCKET_CAPACITY: usize = 128;

impl World {
    /// Asks for the first VIP, as the daemon does before it creates its agent.
    pub(super) fn check_vip_at_startup(&mut self, host: usize) {
        if !self.is_joining(host) {
            return;
        }

        let source = own_address(host, IpVersion::V4);
        self.send_request(host, source, self.vips[0]);

        let machine = &mut self.hosts[host];
        let replies = std::mem::take(&mut machine.arp_replies);
        if let Some(reply) = replies.first()
            && let Some(agent) = &mut machine.node
        {
            agent.set_vip_holder(machine.clock.read(self.now), reply.sender);
        }
    }

    pub(super) fn send_resolution_probes(&mut self, host: usize, frames: Vec<Transmit>) {
        for Transmit { kind, source, vip } in frames {
            match kind {
                FrameKind::Request => self.send_request(host, source, vip),
                FrameKind::Proof => self.send_proof(host, vip),
            }
        }
    }

    fn send_request(&mut self, host: usize, source: IpAddr, vip: IpAddr) {
        // No other rule keeps a cluster away from a foreign owner, so its replies are never lost.
        if self.foreign_owners > 0 {
            let reply = self.vip_reply(FOREIGN_MAC, vip, FrameKind::Request);
            self.queue_reply(host, reply);
        }

        // Between hosts that can hear each other, safety must not depend on these replies.
        if self.is_joining(host) && !self.files_may_differ() {
            return;
        }

        for peer in (0..self.hosts.len()).filter(|peer| *peer != host) {
            if self.replies_to(peer, source, vip)
                && self.arp_frame_arrives(host, peer, vip)
                && self.arp_frame_arrives(peer, host, vip)
            {
                let reply = self.vip_reply(mac(peer), vip, FrameKind::Request);
                self.queue_reply(host, reply);
            }
        }
    }

    /// Broadcasts an unsolicited reply, which keeps a joining host from starting to serve.
    fn send_proof(&mut self, host: usize, vip: IpAddr) {
        let proof = self.vip_reply(mac(host), vip, FrameKind::Proof);

        for peer in (0..self.hosts.len()).filter(|peer| *peer != host) {
            let is_withheld = self.is_joining(peer) && !self.config.has_unsolicited_arp();
            if !is_withheld && self.arp_frame_arrives(host, peer, vip) {
                self.queue_reply(peer, proof);
            }
        }
    }

    fn is_joining(&self, host: usize) -> bool {
        self.hosts[host].state() == Some(HostState::Joining)
    }

    /// Returns whether some hosts may have files with which they cannot hear each other.
    fn files_may_differ(&self) -> bool {
        self.config.kind == RunKind::Admin || self.hosts.iter().any(|it| it.uses_old_secret)
    }

    /// Returns whether a host's kernel or agent replies to a client's request for a VIP.
    fn replies_to(&self, host: usize, client: IpAddr, vip: IpAddr) -> bool {
        if self.config.relay.is_some() {
            return self.answers_for(host, vip);
        }

        let slice = slice_of(client, self.config.slices);
        let default_slices = self.config.slices_of(self.config.services.len() - 1);
        let is_owner = self
            .accepted_slices(host)
            .contains(default_slices.start + slice);

        let machine = &self.hosts[host];
        let agent = machine
            .node
            .as_ref()
            .filter(|_| machine.is_running(self.now));
        is_owner || agent.is_some_and(|agent| agent.replies_for_owner_of(slice))
    }

    fn vip_reply(&self, sender: [u8; 6], vip: IpAddr, kind: FrameKind) -> Reply {
        let advertised = match self.config.relay {
            Some(_) => sender,
            None => self.files[&0].config.mac.octets(),
        };
        Reply {
            address: vip,
            advertised: Some(advertised),
            sender,
            is_multicast: kind == FrameKind::Proof,
            is_for_this_host: kind == FrameKind::Request,
        }
    }

    fn arp_frame_arrives(&mut self, from: usize, to: usize, vip: IpAddr) -> bool {
        let sender = &self.hosts[from];
        let receiver = &self.hosts[to];
        let is_connected = sender.can_send_version(version_of(&vip))
            && receiver.receives_segment_frames()
            && !receiver.is_hypervisor_queue_full();

        let ports = [&sender.port.outbound, &receiver.port.inbound];
        let mut path = self.network.impairments(from, to).iter().chain(ports);
        is_connected && path.all(|it| it.loss == 0 || !self.arp_rng.chance(it.loss))
    }

    pub(super) fn queue_reply(&mut self, host: usize, reply: Reply) {
        let machine = &mut self.hosts[host];
        if machine.node.is_some() && machine.arp_replies.len() < SOCKET_CAPACITY {
            machine.arp_replies.push(reply);
        }
    }
}

/// Returns the state of a host's service interface.
pub(super) fn interface(config: &Config, host: usize, has_carrier: bool) -> Interface {
    let socket = if has_carrier {
        Socket::Open
    } else {
        Socket::NoCarrier
    };
    let [v4, v6] = IpVersion::BOTH.map(|version| Some(own_address(host, version)));
    Interface::new(socket, PerVersion { v4, v6 }, |client| {
        slice_of(client, config.slices)
    })
}

/// Returns a host's own address on the service network. It ends in the host's number.
fn own_address(host: usize, version: IpVersion) -> IpAddr {
    match version {
        IpVersion::V4 => Ipv4Addr::from_bits(0x0a01_0000 + host as u32).into(),
        IpVersion::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, host as u16).into(),
    }
}

/// Stands in for the kernel's hash of a client address.
fn slice_of(client: IpAddr, slices: u32) -> u32 {
    let number = match client {
        IpAddr::V4(address) => address.to_bits() as u16,
        IpAddr::V6(address) => address.to_bits() as u16,
    };
    u32::from(number) % slices
}
