//! Proxy replies for hosts whose ARP replies are blocked.
//!
//! Dynamic ARP inspection and hypervisor filters drop ARP replies whose payload advertises a MAC
//! address other than the frame's source. If this happens on one host's port, another host replies
//! on its behalf. The replies are identical, so duplicates are harmless.

use std::net::IpAddr;

use onemac_config::ClusterConfig;
use onemac_rules::MacAddr;

use super::sockets::{ReplySockets, frames, open_request_socket};
use crate::kernel::frames::arp_ndp::{parse_request, reply, with_router_flag};
use crate::kernel::frames::socket::PacketSocket;

#[derive(Default)]
pub struct ReplyProxy {
    /// Socket for client requests, open only while it is needed.
    requests: Option<PacketSocket>,
}

impl ReplyProxy {
    /// Keeps the socket open for as long as this host is the proxy.
    pub fn update_socket(&mut self, is_proxy: bool, index: u32) {
        self.requests
            .take_if(|socket| !is_proxy || !socket.is_bound_to(index));
        if is_proxy && self.requests.is_none() {
            self.requests = open_request_socket(index).ok();
        }
    }

    /// If this host is the proxy, replies to the clients of hosts whose replies are blocked.
    pub fn reply_to_requests(
        &self,
        config: &ClusterConfig,
        own_mac: MacAddr,
        sockets: &ReplySockets,
        is_unanswered: impl Fn(IpAddr) -> bool,
    ) {
        let cluster_mac = MacAddr(config.mac.octets());

        for frame in self.requests.iter().flat_map(frames) {
            let Some(((client_mac, client), vip)) = parse_request(&frame) else {
                continue;
            };

            if config.vips.contains(&vip) && client_mac != own_mac && is_unanswered(client) {
                let frame = reply(own_mac, (vip, cluster_mac), (client_mac, client));
                sockets.send(frame.and_then(|frame| with_router_flag(frame, config.router)));
            }
        }
    }
}
