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
        for (arrivals, set) in probed.iter_mut().zip(PROBE_SETS) {
            arrivals.interface = self.newest_probe_age(Family::Netdev, set)?;
            arrivals.input = self.newest_probe_age(Family::Inet, set)?;
        }
        Ok(probed)
    }

    /// Reads the MAC addresses of machines that recently sent VIP traffic to this host's own MAC
    /// address, each with the time since its last packet.
    pub fn misdirected_senders(&mut self) -> Result<Vec<(MacAddr, Duration)>, Error> {
        let table = self.table_id(Family::Netdev);
        let elements = read::elements(&mut self.socket, table, MISDIRECTED)?;

        let senders = elements.iter().filter_map(|(key, element)| {
            let sender = MacAddr(*key.first_chunk()?);
            let left = Duration::from_millis(element.left_ms?);
            Some((sender, MISDIRECTED_RETENTION.saturating_sub(left)))
        });
        Ok(senders.collect())
    }

    /// Reads the destinations of recent packets that were sent to the cluster MAC for forwarding
    /// while `router` is off.
    pub fn unrouted_destinations(&mut self, wanted: &DesiredState) -> Result<Vec<IpAddr>, Error> {
        if wanted.router {
            return Ok(Vec::new());
        }

        let table = self.table_id(Family::Netdev);
        let [set4, set6] = TRANSIT;
        let mut found = Vec::new();
        if wanted.vips.iter().any(IpAddr::is_ipv4) {
            let elements = read::elements(&mut self.socket, table, set4)?;
            let addresses = elements.keys().filter_map(|key| key.first_chunk::<4>());
            found.extend(addresses.copied().map(IpAddr::from));
        }
        if wanted.vips.iter().any(IpAddr::is_ipv6) {
            let elements = read::elements(&mut self.socket, table, set6)?;
            let addresses = elements.keys().filter_map(|key| key.first_chunk::<16>());
            found.extend(addresses.copied().map(IpAddr::from));
        }
        Ok(found)
    }

    fn newest_probe_age(&mut self, family: Family, set: &str) -> Result<Option<Duration>, Error> {
        let table = self.table_id(family);
        let installed = read::sets(&mut self.socket, table)?;
        if !installed.iter().any(|found| found.name == set) {
            return Ok(None);
        }

        let elements = read::elements(&mut self.socket, table, set)?;
        let left = elements.values().filter_map(|e| e.left_ms).max();
        Ok(left.map(|ms| PROBE_RETENTION.saturating_sub(Duration::from_millis(ms))))
    }
}
