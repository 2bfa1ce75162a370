//! Reads from the kernel's sets how far delivery probes got, and which machines send packets to the
//! wrong MAC address.

use std::{net::IpAddr, time::Duration};

use crate::{
    desired::{
        DesiredState, MISDIRECTED, MISDIRECTED_RETENTION, PROBE_RETENTION, PROBE_SETS, TRANSIT,
    },
    model::{Family, MacAddr},
    netlink::{Error, Netfilter, read},
};

/// Time since a delivery probe of one IP version was last seen at each point, or `None` if none was
/// seen within a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeArrivals {
    /// Time since a probe arrived on the service interface.
    pub interface: Option<Duration>,
    /// Time since a probe reached the input rules of this host's firewall. Only recorded while
    /// probes are [traced](crate::Probes::traced).
    pub input: Option<Duration>,
}

impl Netfilter {
    /// Reads the probe arrival times for IPv4 and IPv6.
    pub fn probe_arrivals(&mut self) -> Result<[ProbeArrivals; 2], Error> {
        let mut probed = [ProbeArrivals::default(); 2];
        for (of, set) in probed.iter_mut().zip(PROBE_SETS) {
            of.interface = self.newest(Family::Netdev, set)?;
            of.input = self.newest(Family::Inet, set)?;
        }
        Ok(probed)
    }

    /// Reads the MAC addresses of machines that recently sent VIP traffic to this host's own MAC
    /// address, each with the time since its last packet.
    pub fn misdirected_senders(&mut self) -> Result<Vec<(MacAddr, Duration)>, Error> {
        let home = self.table_id(Family::Netdev);
        let elements = read::elements(&mut self.socket, home, MISDIRECTED)?;
        let age = |left_ms| MISDIRECTED_RETENTION.saturating_sub(Duration::from_millis(left_ms));
        Ok(elements
            .iter()
            .filter_map(|(key, it)| Some((MacAddr(*key.first_chunk()?), age(it.left_ms?))))
            .collect())
    }

    /// Reads the destinations of recent packets that were sent to the cluster MAC for forwarding
    /// while `router` is off.
    pub fn unrouted_destinations(&mut self, wanted: &DesiredState) -> Result<Vec<IpAddr>, Error> {
        let (home, mut found) = (self.table_id(Family::Netdev), Vec::new());
        for (set, is_v4) in TRANSIT.into_iter().zip([true, false]) {
            if wanted.router || !wanted.vips.iter().any(|vip| vip.is_ipv4() == is_v4) {
                continue;
            }
            let address = |key: &Vec<u8>| match is_v4 {
                true => key.first_chunk::<4>().map(|bytes| IpAddr::from(*bytes)),
                false => key.first_chunk::<16>().map(|bytes| IpAddr::from(*bytes)),
            };
            found.extend(
                read::elements(&mut self.socket, home, set)?
                    .keys()
                    .filter_map(address),
            );
        }
        Ok(found)
    }

    fn newest(&mut self, family: Family, set: &str) -> Result<Option<Duration>, Error> {
        let home = self.table_id(family);
        if !read::sets(&mut self.socket, home)?
            .iter()
            .any(|found| found.name == set)
        {
            return Ok(None);
        }
        let elements = read::elements(&mut self.socket, home, set)?;
        let left = elements.values().filter_map(|e| e.left_ms).max();
        Ok(left.map(|ms| PROBE_RETENTION.saturating_sub(Duration::from_millis(ms))))
    }
}
