//! Membership in groups, as switches see it: the group of link mode `igmp`, and those to which neighbours send their
//! solicitations for shared IPv6 addresses.
//!
//! The kernel joins the groups, answers queriers, and goes on doing so without the agent. But the kernel does not report again
//! when a cable was put into another port or when no querier asks, and a firewall that drops IGMP hides queriers from it. So the
//! agent sends reports too, now and then: a switch that knows only one member would send to that one alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use onemac_rules::{Wanted, joined_group};
use pnet::packet::ip::IpNextHeaderProtocols::Icmpv6;
use pnet::util::{checksum, ipv6_checksum};

use super::link::ServiceDevice;
use super::packet::PacketSocket;

/// Interval of the reports. Switches forget a member after some four minutes; when another member leaves, those that ask all
/// ports forget each member that does not answer within two seconds.
const INTERVAL: Duration = Duration::from_secs(10);

/// Index of the device of the last report, and the time; none while the device has no carrier.
#[derive(Default)]
pub struct Membership(Option<(u32, Instant)>);

impl Membership {
    /// Reports this host as a member, if a report is due.
    pub fn report(&mut self, wanted: &Wanted, service: &ServiceDevice) {
        if !service.carrier {
            self.0 = None;
            return;
        }
        let is_recent = |(index, at): &(u32, Instant)| *index == service.index && at.elapsed() < INTERVAL;
        if self.0.as_ref().is_some_and(is_recent) {
            return;
        }
        self.0 = Some((service.index, Instant::now()));
        let source = wanted.vips.iter().find_map(|vip| match vip {
            IpAddr::V4(vip) => Some(*vip),
            IpAddr::V6(_) => None,
        });
        // RFC 3376, 4.2.13: a host without an address uses this source, and several hosts may.
        let source = source.unwrap_or(Ipv4Addr::UNSPECIFIED);
        let group = joined_group(wanted.cluster_mac);
        let of_igmp = group.map(|group| frame(wanted.cluster_mac.0, service.mac.0, source, group));
        let asked = asked_groups(&wanted.vips);
        let of_mld = (!asked.is_empty()).then(|| listener_frame(service.mac.0, &asked));
        for frame in of_igmp.into_iter().chain(of_mld) {
            if let Err(error) = PacketSocket::open(service.index, 0).and_then(|wire| wire.send(&frame)) {
                tracing::debug!("cannot send this host's multicast membership reports: {error}");
            }
        }
    }
}

/// Groups to which neighbours send their solicitations (RFC 4291, 2.7.1).
fn asked_groups(vips: &[IpAddr]) -> BTreeSet<Ipv6Addr> {
    let group = |vip: &IpAddr| match vip {
        IpAddr::V6(vip) => Some(super::discovery::solicited_node(*vip)),
        IpAddr::V4(_) => None,
    };
    vips.iter().filter_map(group).collect()
}

/// Builds a membership report of IGMP version 2, which routers and switches of version 3 understand too (RFC 2236, 2; RFC 2113
/// for the option).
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

/// Builds a listener report of MLD version 2, as the kernel sends it from a device without a link-local address (RFC 3810, 5.2).
/// A report of version 1 would silence the other hosts.
fn listener_frame(from: [u8; 6], groups: &BTreeSet<Ipv6Addr>) -> Vec<u8> {
    const MLD_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);
    const EXCLUDE_NOBODY: [u8; 4] = [2, 0, 0, 0];
    // Option with the router alert, and padding.
    const HOP_BY_HOP: [u8; 8] = [58, 0, 5, 2, 0, 0, 1, 0];
    let mut mld = vec![143, 0, 0, 0, 0, 0, 0, groups.len() as u8];
    groups.iter().for_each(|group| mld.extend([&EXCLUDE_NOBODY[..], &group.octets()].concat()));
    let sum = ipv6_checksum(&mld, 1, &[], &Ipv6Addr::UNSPECIFIED, &MLD_ROUTERS, Icmpv6);
    mld[2..4].copy_from_slice(&sum.to_be_bytes());
    let [high, low] = ((HOP_BY_HOP.len() + mld.len()) as u16).to_be_bytes();
    let ip = [0x60, 0, 0, 0, high, low, 0, 1];
    let ends = [Ipv6Addr::UNSPECIFIED, MLD_ROUTERS].map(|address| address.octets()).concat();
    [&[0x33, 0x33, 0, 0, 0, 0x16][..], &from, &[0x86, 0xdd], &ip, &ends, &HOP_BY_HOP, &mld].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn solicitations_are_asked_for_by_group() {
        let vips = ["2001:db8::53", "2001:db8:1::53", "2001:db8::12:3456", "192.0.2.53"];
        let groups = asked_groups(&vips.map(|vip| vip.parse().unwrap()));
        let wanted = ["ff02::1:ff00:53", "ff02::1:ff12:3456"].map(|group| group.parse().unwrap());
        assert_eq!(groups, wanted.into());
        let frame = listener_frame([2; 6], &groups);
        assert_eq!(frame.len(), 14 + 40 + 8 + 8 + 2 * 20);
        assert_eq!(usize::from(frame[19]), frame.len() - 14 - 40);
    }

    #[test]
    fn a_report_is_valid() {
        let group = Ipv4Addr::new(239, 255, 2, 53);
        let frame = frame([1, 0, 0x5e, 0x7f, 2, 53], [2; 6], Ipv4Addr::new(192, 0, 2, 53), group);
        assert_eq!(frame.len(), 14 + 24 + 8);
        // The sum over data with a right checksum is zero, if no word is left out.
        assert_eq!([checksum(&frame[14..38], usize::MAX), checksum(&frame[38..], usize::MAX)], [0, 0]);
    }
}
