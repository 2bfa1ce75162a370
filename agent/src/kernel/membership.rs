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

use super::link::ServiceInterface;
use super::packet::PacketSocket;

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
        let is_recent =
            |(index, at): &(u32, Instant)| *index == service.index && at.elapsed() < INTERVAL;
        if self.0.as_ref().is_some_and(is_recent) {
            return;
        }
        self.0 = Some((service.index, Instant::now()));
        let source = wanted.vips.iter().find_map(|vip| match vip {
            IpAddr::V4(vip) => Some(*vip),
            IpAddr::V6(_) => None,
        });
        // RFC 3376, 4.2.13 lets any number of hosts without an address use the unspecified source.
        let source = source.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let group = joined_group(wanted.cluster_mac);
        let of_igmp = group.map(|group| frame(wanted.cluster_mac.0, service.mac.0, source, group));
        let solicited = solicited_node_groups(&wanted.vips);
        let of_mld = (!solicited.is_empty()).then(|| listener_frame(service.mac.0, &solicited));
        for frame in of_igmp.into_iter().chain(of_mld) {
            if let Err(error) =
                PacketSocket::open(service.index, 0).and_then(|wire| wire.send(&frame))
            {
                tracing::debug!("cannot send this host's multicast membership reports: {error}");
            }
        }
    }
}

/// Returns the solicited-node multicast groups of the IPv6 VIPs (RFC 4291, 2.7.1).
fn solicited_node_groups(vips: &[IpAddr]) -> BTreeSet<Ipv6Addr> {
    let group = |vip: &IpAddr| match vip {
        IpAddr::V6(vip) => Some(super::discovery::solicited_node(*vip)),
        IpAddr::V4(_) => None,
    };
    vips.iter().filter_map(group).collect()
}

/// Builds an IGMPv2 membership report (RFC 2236, 2) with the Router Alert option (RFC 2113). IGMPv3
/// routers and switches also understand it.
fn frame(to: [u8; 6], from: [u8; 6], source: Ipv4Addr, group: Ipv4Addr) -> Vec<u8> {
    let mut ip = vec![0x46, 0xc0, 0, 32, 0, 0, 0x40, 0, 1, 2, 0, 0];
    ip.extend(source.octets());
    ip.extend(group.octets());
    ip.extend([0x94, 4, 0, 0]);
    let mut igmp = vec![0x16, 0, 0, 0];
    igmp.extend(group.octets());
    let [of_ip, of_igmp] = [checksum(&ip, 5), checksum(&igmp, 1)].map(u16::to_be_bytes);
    ip[10..12].copy_from_slice(&of_ip);
    igmp[2..4].copy_from_slice(&of_igmp);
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
    groups
        .iter()
        .for_each(|group| mld.extend([&EXCLUDE_NO_SOURCES[..], &group.octets()].concat()));
    let sum = ipv6_checksum(&mld, 1, &[], &Ipv6Addr::UNSPECIFIED, &MLD_ROUTERS, Icmpv6);
    mld[2..4].copy_from_slice(&sum.to_be_bytes());
    let [high, low] = ((HOP_BY_HOP.len() + mld.len()) as u16).to_be_bytes();
    let ip = [0x60, 0, 0, 0, high, low, 0, 1];
    let ends = [Ipv6Addr::UNSPECIFIED, MLD_ROUTERS]
        .map(|address| address.octets())
        .concat();
    [
        &[0x33, 0x33, 0, 0, 0, 0x16][..],
        &from,
        &[0x86, 0xdd],
        &ip,
        &ends,
        &HOP_BY_HOP,
        &mld,
    ]
    .concat()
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
