//! Keeps the service interface answering ARP requests for addresses of the LAN that the host has on
//! `lo` or on a dummy interface.
//!
//! `arp_ignore` would silence them, so such a host does without it. The rules still keep the service
//! interface from answering for a VIP.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;
use onemac_rules::sysctl::own_addresses_only;

use super::PacketPath;
use crate::kernel::Kernel;
use crate::kernel::interfaces::host_addresses::HostAddress;
use crate::util::error::Result;

/// The loopback interface has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

impl Kernel {
    /// Restores `arp_ignore` when the first such address appears, and sets it again when the last
    /// one is gone. Neither counts as a repair.
    pub(super) async fn update_arp_ignore(
        &self,
        path: &mut PacketPath,
        addresses: &[HostAddress],
    ) -> Result<()> {
        let must_answer = self.has_lan_address_on_loopback(path, addresses).await?;
        if must_answer == path.answers_for_loopback {
            return Ok(());
        }

        let setting = own_addresses_only(&path.wanted.interface);
        if must_answer {
            self.sysctls.lock().undo(&setting)?;
        } else if path.wanted.vips.iter().any(IpAddr::is_ipv4) {
            self.sysctls.lock().apply(&[setting])?;
        }
        path.answers_for_loopback = must_answer;
        Ok(())
    }

    async fn has_lan_address_on_loopback(
        &self,
        path: &PacketPath,
        addresses: &[HostAddress],
    ) -> Result<bool> {
        let lan = lan_subnets(path, addresses);
        for own in addresses {
            let address = own.address.addr();
            let is_on_lan = address.is_ipv4() && lan.iter().any(|subnet| subnet.contains(&address));
            let is_candidate = is_on_lan
                && own.interface != path.service.index
                && !path.wanted.vips.contains(&address);

            if is_candidate && self.has_no_link(own.interface).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether no ARP request can arrive on this interface.
    async fn has_no_link(&self, index: u32) -> Result<bool> {
        if index == LOOPBACK_INDEX {
            return Ok(true);
        }

        let device = self.links.by_index(index).await?;
        Ok(device.is_some_and(|device| device.kind == Some(InfoKind::Dummy)))
    }
}

/// Returns the subnets of the service interface and of the VIPs.
fn lan_subnets(path: &PacketPath, addresses: &[HostAddress]) -> Vec<IpNet> {
    let of_interface = addresses
        .iter()
        .filter(|own| own.interface == path.service.index)
        .map(|own| own.address);
    let prefixes = path.wanted.prefixes.iter();
    let of_vips = prefixes.filter_map(|(vip, length)| IpNet::new(*vip, *length).ok());
    of_interface.chain(of_vips).collect()
}
