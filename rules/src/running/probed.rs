//! Reads how far delivery probes have come, and who sends packets to the wrong MAC address, from the kernel's sets.

use std::time::Duration;

use crate::{
    model::{Family, MacAddr},
    netlink::{Error, Netfilter, read},
    wanted::{MISDIRECTED, PROBED, PROBED_FOR},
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
