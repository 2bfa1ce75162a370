//! Sends multicast membership reports for the group of link mode `igmp` and for the solicited-node
//! groups of IPv6 VIPs.
//!
//! The kernel joins these groups and responds to queriers, even without the agent. However, it does
//! not report again when a cable is moved to another port or when there is no querier, and a
//! firewall that drops IGMP hides queriers from it. The agent therefore also sends periodic
//! reports. Otherwise a switch that knows of only one member would forward traffic to that host
//! alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use onemac_rules::{DesiredState, joined_group};
use pnet::packet::ip::IpNextHeaderProtocols::Icmpv6;
use pnet::util::{checksum, ipv6_checksum};

use super::socket::PacketSocket;
use crate::kernel::interfaces::link::ServiceInterface;

/// Interval between reports. Switches expire a member after about four minutes. When another member
/// leaves, switches that query all ports also drop any member that does not respond within two
/// seconds.
const INTERVAL: Duration = Duration::from_secs(10);

/// The interface index and time of the last report, or `None` while the interface has no carrier.
#[derive(Default)]
pub struct Membership(Option<(u32, Instant)>);

impl Membership {
    /// Sends this host's membership reports if they are due.
    pub fn report(&mut self, wanted: &DesiredState, service: &ServiceInterface) {
        if !service.carrier {
            self.0 = None;
            return;
        }

        if let Some((index, sent_at)) = self.0
            && index == service.index
            && sent_at.elapsed() < INTERVAL
        {
            return;
        }
        self.0 = Some((service.index, Instant::now()));

        if let Some(group) = joined_group(wanted.cluster_mac) {
            let source = igmp_source(&wanted.vips);
            let report = frame(wanted.cluster_mac.0, service.mac.0, source, group);
            send(service.index, &report);
        }

        let groups = solicited_node_groups(&wanted.vips);
        if !groups.is_empty() {
            send(service.index, &listener_frame(service.mac.0, &groups));
        }
    }
}

fn send(interface: u32, frame: &[u8]) {
    let outcome = PacketSocket::open(interface, 0).and_then(|socket| socket.send(frame));
    if let Err(error) = outcome {
        tracing::debug!("cannot send this host's multicast membership reports: {error}");
    }
}

fn igmp_source(vips: &[IpAddr]) -> Ipv4Addr {
    for vip in vips {
        if let IpAddr::V4(vip) = vip {
            return *vip;
        }
    }

    // RFC 3376, 4.2.13 lets any number of hosts without an address use the unspecified source.
    Ipv4Addr::UNSPECIFIED
}

/// Returns the solicited-node multicast groups of the IPv6 VIPs (RFC 4291, 2.7.1).
fn solicited_node_groups(vips: &[IpAddr]) -> BTreeSet<Ipv6Addr> {
    vips.iter()
        .filter_map(|vip| match vip {
            IpAddr::V6(vip) => Some(super::arp_ndp::solicited_node(*vip)),
            IpAddr::V4(_) => None,
        })
        .collect()
}

/// Builds an IGMPv2 membership report (RFC 2236, 2) with the Router Alert option (RFC 2113). IGMPv3
/// routers and switches also understand it.
fn frame(to: [u8; 6], from: [u8; 6], source: Ipv4Addr, group: Ipv4Addr) -> Vec<u8> {
    let mut ip = vec![0x46, 0xc0, 0, 32, 0, 0, 0x40, 0, 1, 2, 0, 0];
    ip.extend(source.octets());
    ip.extend(group.octets());
    ip.extend([0x94, 4, 0, 0]);
    let ip_checksum = checksum(&ip, 5);
    ip[10..12].copy_from_slice(&ip_checksum.to_be_bytes());

    let mut igmp = vec![0x16, 0, 0, 0];
    igmp.extend(group.octets());
    let igmp_checksum = checksum(&igmp, 1);
    igmp[2..4].copy_from_slice(&igmp_checksum.to_be_bytes());

    [&to[..], &from, &[8, 0], &ip, &igmp].concat()
}

/// Builds an MLDv2 listener report like the one the kernel sends from an interface without a
/// link-local address (RFC 3810, 5.2). An MLDv1 report would suppress the other hosts' reports.
fn listener_frame(from: [u8; 6], groups: &BTreeSet<Ipv6Addr>) -> Vec<u8> {
    const MLD_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);
    const EXCLUDE_NO_SOURCES: [u8; 4] = [2, 0, 0, 0];
    // Hop-by-hop header with the Router Alert option and padding.
    const HOP_BY_HOP: [u8; 8] = [58, 0, 5, 2, 0, 0, 1, 0];

    let mut mld = vec![143, 0, 0, 0, 0, 0, 0, groups.len() as u8];
    for group in groups {
        mld.extend(EXCLUDE_NO_SOURCES);
        mld.extend(group.octets());
    }
    let sum = ipv6_checksum(&mld, 1, &[], &Ipv6Addr::UNSPECIFIED, &MLD_ROUTERS, Icmpv6);
    mld[2..4].copy_from_slice(&sum.to_be_bytes());

    let [high, low] = ((HOP_BY_HOP.len() + mld.len()) as u16).to_be_bytes();
    let mut ip = vec![0x60, 0, 0, 0, high, low, 0, 1];
    ip.extend(Ipv6Addr::UNSPECIFIED.octets());
    ip.extend(MLD_ROUTERS.octets());
    ip.extend(HOP_BY_HOP);

    let ethernet = [&[0x33, 0x33, 0, 0, 0, 0x16][..], &from, &[0x86, 0xdd]].concat();
    [ethernet, ip, mld].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mld_report_lists_solicited_node_groups() {
        let vips = [
            "2001:db8::53",
            "2001:db8:1::53",
            "2001:db8::12:3456",
            "192.0.2.53",
        ];
        let groups = solicited_node_groups(&vips.map(|vip| vip.parse().unwrap()));
        let wanted = ["ff02::1:ff00:53", "ff02::1:ff12:3456"].map(|group| group.parse().unwrap());
        assert_eq!(groups, wanted.into());
        let frame = listener_frame([2; 6], &groups);
        assert_eq!(frame.len(), 14 + 40 + 8 + 8 + 2 * 20);
        assert_eq!(usize::from(frame[19]), frame.len() - 14 - 40);
    }

    #[test]
    fn igmp_report_has_valid_checksums() {
        let group = Ipv4Addr::new(239, 255, 2, 53);
        let frame = frame(
            [1, 0, 0x5e, 0x7f, 2, 53],
            [2; 6],
            Ipv4Addr::new(192, 0, 2, 53),
            group,
        );
        assert_eq!(frame.len(), 14 + 24 + 8);
        // Checksumming data that includes a correct checksum yields zero, as long as no word is
        // skipped.
        assert_eq!(
            [
                checksum(&frame[14..38], usize::MAX),
                checksum(&frame[38..], usize::MAX)
            ],
            [0, 0]
        );
    }
}
