//! Watches for VIP traffic that our ingress rules have not seen.
//!
//! With flooding, a tap on the macvlan interface shows it. The rules drop each frame for the cluster
//! MAC or give it to the service interface, so the tap costs a healthy host's clients nothing. In
//! relay mode, the relay test shows it, because the rules let none of its datagrams reach a socket.

use nix::libc;
use nix::net::if_::if_nametoindex;
use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::PerVersion;
use onemac_decisions::delivery::version_of;
use onemac_rules::{MacAddr, macvlan_mac};

use super::tap::{destination, frames, frames_to};
use crate::config::instance::names;
use crate::gossip::probe;
use crate::kernel::PathState;
use crate::kernel::frames::filter::ICMPV6;
use crate::kernel::frames::socket::PacketSocket;

/// Offset of the next header field of IPv6 in a frame.
const NEXT_HEADER: usize = 20;

#[derive(Default)]
pub(super) struct BypassTap {
    open: Option<OpenTap>,
    /// How often the rules had been installed at the last poll.
    installs: u64,
}

struct OpenTap {
    socket: PacketSocket,
    index: u32,
}

impl BypassTap {
    /// Returns the IP versions of the frames that have bypassed the rules, or `None` if that is
    /// unknown or the rules may just have been missing. `test_datagrams` are the IP versions in
    /// which the probe sockets have received a datagram of the relay test.
    pub(super) fn poll(
        &mut self,
        path: &PathState,
        config: &ClusterConfig,
        test_datagrams: PerVersion<bool>,
        installs: u64,
    ) -> Option<PerVersion<bool>> {
        if !path.up {
            self.open = None;
            return None;
        }

        let arrived = if config.link == Link::Relay {
            test_datagrams
        } else {
            self.read(config)?
        };

        let earlier_installs = std::mem::replace(&mut self.installs, installs);
        (installs == earlier_installs).then_some(arrived)
    }

    fn read(&mut self, config: &ClusterConfig) -> Option<PerVersion<bool>> {
        let is_bound = |tap: &OpenTap| tap.socket.is_bound_to(tap.index);
        if !self.open.as_ref().is_some_and(is_bound) {
            self.open = open(config);
        }

        let mut arrived = PerVersion::default();
        for frame in frames(&self.open.as_ref()?.socket) {
            if let Some(vip) = destination(&frame).filter(|to| config.vips.contains(to))
                && !may_reach_macvlan(&frame, MacAddr(config.mac.octets()))
            {
                *arrived.get_mut(version_of(&vip)) = true;
            }
        }
        Some(arrived)
    }
}

fn open(config: &ClusterConfig) -> Option<OpenTap> {
    let index = if_nametoindex(names().vip_interface.as_str()).ok()?;
    let filter = frames_to(config.mac.octets());
    let socket = PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &filter).ok()?;
    Some(OpenTap { socket, index })
}

/// Returns whether a frame for a VIP can arrive on the macvlan interface of a healthy host.
fn may_reach_macvlan(frame: &[u8], cluster_mac: MacAddr) -> bool {
    let is_from_rules = frame.get(6..12) == Some(&macvlan_mac(cluster_mac).0[..]);

    let is_ipv6 = destination(frame).is_some_and(|to| to.is_ipv6());
    let may_be_discovery = is_ipv6 && frame.get(NEXT_HEADER) == Some(&(ICMPV6 as u8));

    // The kernel copies a multicast frame from one macvlan interface directly to the others.
    let may_be_from_guest = cluster_mac.is_multicast() && !probe::is_probe(frame);

    is_from_rules || may_be_discovery || may_be_from_guest
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_MAC: MacAddr = MacAddr([2, 0xbf, 192, 0, 2, 53]);
    const ROUTER_MAC: [u8; 6] = [2; 6];

    fn ipv6_frame(source: [u8; 6], next_header: u8) -> Vec<u8> {
        let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, next_header];
        [&CLUSTER_MAC.0[..], &source, &header, &[0; 60]].concat()
    }

    #[test]
    fn only_client_traffic_is_unexpected_on_the_macvlan() {
        let client = ipv6_frame(ROUTER_MAC, 6);
        assert!(!may_reach_macvlan(&client, CLUSTER_MAC));
        assert!(may_reach_macvlan(
            &client,
            MacAddr([3, 0xbf, 192, 0, 2, 53])
        ));

        assert!(may_reach_macvlan(&ipv6_frame(ROUTER_MAC, 58), CLUSTER_MAC));
        assert!(may_reach_macvlan(
            &ipv6_frame(CLUSTER_MAC.0, 6),
            CLUSTER_MAC
        ));
    }
}
