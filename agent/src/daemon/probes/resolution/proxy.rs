//! Proxy replies for hosts whose ARP replies are blocked.
//!
//! Dynamic ARP inspection and hypervisor filters drop ARP replies whose payload advertises a MAC
//! address other than the frame's source. If this happens on one host's port, another host replies
//! on its behalf. The replies are identical, so duplicates are harmless.

use std::net::IpAddr;

use onemac_rules::MacAddr;

use super::sockets::{ReplySockets, frames, open_request_socket};
use crate::kernel::discovery::{parse_request, reply, with_router_flag};
use crate::kernel::packet::PacketSocket;

#[derive(Default)]
pub struct ReplyProxy {
    /// Socket for client requests, open only while it is needed.
    requests: Option<PacketSocket>,
}

impl ReplyProxy {
    /// If this host is the proxy, replies to the clients of hosts whose replies are blocked.
    pub fn update(
        &mut self,
        is_ours: bool,
        (index, mac): (u32, MacAddr),
        (vips, cluster_mac, is_router): (&[IpAddr], MacAddr, bool),
        wire: &ReplySockets,
        is_unanswered: impl Fn(IpAddr) -> bool,
    ) {
        self.requests
            .take_if(|socket| !is_ours || !socket.is_bound_to(index));
        if is_ours && self.requests.is_none() {
            self.requests = open_request_socket(index).ok();
        }
        for frame in self.requests.iter().flat_map(frames) {
            let Some((requester, vip)) =
                parse_request(&frame).filter(|(_, vip)| vips.contains(vip))
            else {
                continue;
            };
            if requester.0 != mac && is_unanswered(requester.1) {
                wire.send(
                    reply(mac, (vip, cluster_mac), requester)
                        .and_then(|it| with_router_flag(it, is_router)),
                );
            }
        }
    }
}
