//! I/O for the address resolution probes ([`onemac_decisions::resolution`]): sends and receives ARP
//! and neighbour discovery frames on the service interface.

mod problems;
mod proxy;
pub(super) mod sockets;

use onemac_core::delivery::IpVersion;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::client_versions;
use onemac_decisions::resolution::{FrameKind, Interface, Reply, Socket, Transmit};
use onemac_rules::MacAddr;

pub use self::problems::problems;
use self::proxy::ReplyProxy;
use self::sockets::ReplySockets;
use super::Probes;
use crate::config::setup::DEFAULT_SERVICE;
use crate::daemon::context::Context;
use crate::kernel::PathState;
use crate::kernel::frames::arp_ndp::{parse_neighbour_reply, request, test_reply};

/// The sockets of the address resolution probes.
#[derive(Default)]
pub(super) struct ResolutionSockets {
    sockets: Option<ReplySockets>,
    proxy: ReplyProxy,
}

impl Probes {
    /// Returns the state of the service interface, after opening its sockets if necessary.
    pub fn interface(&mut self, context: &Context, path: &PathState) -> Interface {
        let vips = &context.config.vips;
        let has_ipv6 = client_versions(&context.config).contains(&IpVersion::V6);
        let socket = self.resolution.ensure_open(path, has_ipv6);

        let slice_of = |client| context.slice_of(DEFAULT_SERVICE, client, None);
        Interface::new(socket, self.own_addresses.addresses(vips), slice_of)
    }

    /// Returns the ARP replies and neighbour advertisements that have arrived.
    pub fn neighbour_replies(&self, path: &PathState) -> Vec<Reply> {
        let frames = self.resolution.sockets.iter().flat_map(ReplySockets::read);
        frames.filter_map(|frame| parse(&frame, path.mac)).collect()
    }

    /// Sends the frames of a tick, and answers clients on behalf of hosts whose replies are blocked.
    pub fn send_resolution_probes(
        &mut self,
        frames: Vec<Transmit>,
        context: &Context,
        agent: &Agent,
        path: &PathState,
    ) {
        let sockets = match &self.resolution.sockets {
            Some(sockets) if path.carrier => sockets,
            _ => return,
        };

        let config = &context.config;
        let mac = MacAddr(path.mac);
        for Transmit { kind, source, vip } in frames {
            sockets.send(match kind {
                FrameKind::Request => request((mac, source), vip, None),
                FrameKind::Proof => test_reply((mac, source), vip, config.mac.octets().into()),
            });
        }

        let proxy = &mut self.resolution.proxy;
        proxy.update_socket(agent.is_reply_proxy(), path.index);
        proxy.reply_to_requests(config, mac, sockets, |client| {
            agent.replies_for_owner_of(context.slice_of(DEFAULT_SERVICE, client, None))
        });
    }
}

impl ResolutionSockets {
    fn ensure_open(&mut self, path: &PathState, has_ipv6: bool) -> Socket {
        if !path.carrier {
            return Socket::NoCarrier;
        }

        let sockets = self.sockets.as_ref();
        if sockets.is_some_and(|sockets| sockets.is_open_for(path.index, has_ipv6)) {
            return Socket::Open;
        }

        self.sockets = ReplySockets::open(path.index, has_ipv6).ok();
        match self.sockets {
            Some(_) => Socket::New,
            None => Socket::Closed,
        }
    }

    /// Sends a frame on the service interface.
    pub(super) fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(sockets) = &self.sockets {
            sockets.send(frame);
        }
    }
}

/// Parses an ARP reply or neighbour advertisement, unless this host has sent it.
fn parse(frame: &[u8], own_mac: [u8; 6]) -> Option<Reply> {
    let (address, advertised) = parse_neighbour_reply(frame)?;
    let sender: [u8; 6] = *frame.get(6..)?.first_chunk()?;

    // The macvlan interface answers a peer's announcement, and loops that reply to its own address
    // back to the service interface.
    let is_looped_back = frame.starts_with(&sender);
    if sender == own_mac || is_looped_back {
        return None;
    }

    Some(Reply {
        address,
        advertised,
        sender,
        is_multicast: frame[0] & 1 == 1,
        is_for_this_host: frame.starts_with(&own_mac),
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::kernel::frames::arp_ndp::reply;

    /// Without the tc filters, nothing replaces that frame's source on an old kernel.
    #[test]
    fn looped_back_reply_is_ignored() {
        let own = MacAddr([2, 0, 0, 0, 0, 1]);
        let cluster = MacAddr([2, 0xbf, 192, 0, 2, 53]);
        let vip = IpAddr::from([192, 0, 2, 53]);
        let reply_to = |mac| reply(cluster, (vip, cluster), (mac, vip)).unwrap();

        assert!(parse(&reply_to(cluster), own.0).is_none());
        assert!(parse(&reply_to(own), own.0).is_some());
    }
}
