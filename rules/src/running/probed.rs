//! Reads how far delivery probes have come, and who sends packets to the wrong MAC address, from the kernel's sets.

use std::{net::IpAddr, time::Duration};

use crate::{
    model::{Family, MacAddr},
    netlink::{Error, Netfilter, read},
    wanted::{MISDIRECTED, PROBED, PROBED_FOR, TRANSIT, Wanted},
};

/// Time since the last delivery probe of an IP version came to each place; `None` if none came within a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probed {
    /// Arrival by the service device.
    pub device: Option<Duration>,
    /// Arrival at the input rules of this host's firewall, while probes were [traced](crate::Probes::traced).
    pub input: Option<Duration>,
}

impl Netfilter {
    /// Reads the times for IPv4 and IPv6.
    pub fn probed(&mut self) -> Result<[Probed; 2], Error> {
        let mut probed = [Probed::default(); 2];
        for (of, set) in probed.iter_mut().zip(PROBED) {
            of.device = self.newest(Family::Netdev, set)?;
            of.input = self.newest(Family::Inet, set)?;
        }
        Ok(probed)
    }

    /// Reads the MAC addresses of machines that have sent packets for a shared address to this host's own MAC address of late.
    /// Hosts that relay are among them.
    pub fn misdirecting(&mut self) -> Result<Vec<MacAddr>, Error> {
        let home = self.home(Family::Netdev);
        let elements = read::elements(&mut self.socket, home, MISDIRECTED)?;
        let mac = |key: &Vec<u8>| Some(MacAddr(*key.first_chunk()?));
        Ok(elements.keys().filter_map(mac).collect())
    }

    /// Reads the destinations of recent packets that were sent to the cluster MAC for forwarding while `router` is off.
    pub fn not_routed(&mut self, wanted: &Wanted) -> Result<Vec<IpAddr>, Error> {
        let (home, mut found) = (self.home(Family::Netdev), Vec::new());
        for (set, is_v4) in TRANSIT.into_iter().zip([true, false]) {
            if wanted.router || !wanted.vips.iter().any(|vip| vip.is_ipv4() == is_v4) {
                continue;
            }
            let address = |key: &Vec<u8>| match is_v4 {
                true => key.first_chunk::<4>().map(|bytes| IpAddr::from(*bytes)),
                false => key.first_chunk::<16>().map(|bytes| IpAddr::from(*bytes)),
            };
            found.extend(read::elements(&mut self.socket, home, set)?.keys().filter_map(address));
        }
        Ok(found)
    }

    fn newest(&mut self, family: Family, set: &str) -> Result<Option<Duration>, Error> {
        let home = self.home(family);
        if !read::sets(&mut self.socket, home)?.iter().any(|found| found.name == set) {
            return Ok(None);
        }
        let elements = read::elements(&mut self.socket, home, set)?;
        let left = elements.values().filter_map(|e| e.left_ms).max();
        Ok(left.map(|ms| PROBED_FOR.saturating_sub(Duration::from_millis(ms))))
    }
}
