//! Lists, adds and removes addresses on interfaces that the agent shares with other software.
//!
//! The agent recognises its own addresses by their metric. Unlike a record in a file, that mark is
//! set atomically, and is gone if another program has removed the address and added it again. The
//! address protocol would need Linux 5.18.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use nix::errno::Errno;
use onemac_rules::{MacAddr, ServiceAddress};
use rtnetlink::Handle;

use crate::config::instance::names;
use crate::kernel::interfaces::addresses::{address_of, deprecated_lifetime};
use crate::kernel::interfaces::link::Interface;
use crate::kernel::interfaces::lister::Lister;
use crate::kernel::rtnl::{self, attribute, errno, netlink_failure};
use crate::kernel::sysctl;
use crate::observe::conditions::AddressFault;
use crate::util::error::Result;

/// The metric of the unnamed instance's addresses. It is higher than those that network managers
/// give their routes.
const METRIC: u32 = 7953;

/// This host's interfaces and addresses at one moment.
pub(super) struct Inventory {
    handle: Handle,
    interfaces: Vec<Interface>,
    addresses: Vec<Assigned>,
}

/// An address that an interface has.
struct Assigned {
    address: IpNet,
    interface: String,
    is_ours: bool,
    message: AddressMessage,
}

impl Assigned {
    fn parse(message: AddressMessage, interfaces: &[Interface]) -> Option<Self> {
        let header = &message.header;
        let address = IpNet::new(address_of(&message)?, header.prefix_len).ok()?;
        let interface = interfaces.iter().find(|link| link.index == header.index)?;

        Some(Assigned {
            address,
            interface: interface.name.clone(),
            is_ours: message.attributes.contains(&mark()),
            message,
        })
    }

    /// Whether the kernel may choose this address instead of `other` as the source of a connection.
    /// `is_listed_first` tells which of the two it lists first.
    fn competes_with(&self, other: &Assigned, is_listed_first: bool) -> bool {
        let flags = self.message.header.flags;
        if self.address.addr().is_ipv6() {
            return other.address.addr().is_ipv6()
                && !flags.contains(AddressHeaderFlags::Deprecated);
        }

        let is_secondary = other
            .message
            .header
            .flags
            .contains(AddressHeaderFlags::Secondary);
        let shares_subnet = if is_secondary {
            self.address.trunc() == other.address.trunc()
        } else {
            self.address.contains(&other.address) || other.address.contains(&self.address)
        };
        shares_subnet && is_listed_first && !flags.contains(AddressHeaderFlags::Secondary)
    }

    /// Whether this is a global address that no instance of the agent has added.
    fn is_hosts_own(&self) -> bool {
        let metric = attribute!(self.message.attributes, AddressAttribute::RoutePriority);
        self.message.header.scope == AddressScope::Universe
            && metric.is_none_or(|metric| *metric < METRIC)
    }

    fn is(&self, entry: &ServiceAddress) -> bool {
        self.address.addr() == entry.address
            && self.address.prefix_len() == entry.prefix_length
            && Some(self.message.header.index) == entry.index
    }
}

impl Inventory {
    pub(super) async fn read() -> Result<Self> {
        let handle = rtnl::connect()?;
        let lister = Lister::connect()?;
        let interfaces = lister.interfaces().await?;
        let messages = lister.addresses().await?;

        let addresses = messages
            .into_iter()
            .filter_map(|message| Assigned::parse(message, &interfaces))
            .collect();
        Ok(Inventory {
            handle,
            interfaces,
            addresses,
        })
    }

    pub(super) fn interface(&self, name: &str) -> Option<&Interface> {
        self.interfaces.iter().find(|link| link.name == name)
    }

    pub(super) fn is_own_mac(&self, mac: MacAddr) -> bool {
        self.interfaces.iter().any(|link| link.mac == Some(mac))
    }

    /// Whether the agent has added this address.
    pub(super) fn has(&self, entry: &ServiceAddress) -> bool {
        self.addresses
            .iter()
            .any(|assigned| assigned.is_ours && assigned.is(entry))
    }

    /// Returns the conflict if something else has added this address to any interface. A VIP of an
    /// earlier configuration is the agent's own.
    pub(super) fn local_conflict(&self, address: IpAddr) -> Option<AddressFault> {
        let found = self.addresses.iter().find(|assigned| {
            let is_agents = assigned.is_ours || assigned.interface == names().vip_interface;
            !is_agents && assigned.address.addr() == address
        })?;
        Some(AddressFault::OnThisHost {
            address,
            prefix: found.address.prefix_len(),
            interface: found.interface.clone(),
        })
    }

    /// Adds an address, which can be used at once.
    pub(super) async fn add(
        &self,
        entry: &ServiceAddress,
        index: u32,
    ) -> std::result::Result<(), Errno> {
        let mut request = self
            .handle
            .address()
            .add_ip(index, entry.address, entry.prefix_length);

        let attributes = &mut request.message_mut().attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.push(mark());
        if entry.address.is_ipv6() {
            attributes.extend(self.ipv6_attributes(entry, index));
        }

        request.execute().await.map_err(|error| errno(&error))
    }

    fn ipv6_attributes(&self, entry: &ServiceAddress, index: u32) -> Vec<AddressAttribute> {
        let host_addresses: Vec<IpNet> = self
            .others_on(index)
            .map(|assigned| assigned.address)
            .filter(|address| address.addr().is_ipv6())
            .collect();
        let mut attributes = Vec::new();

        // The host's own connections should not depend on an address that moves.
        if !host_addresses.is_empty() {
            attributes.push(deprecated_lifetime());
        }

        // The kernel would leave a second route to the subnet behind when the address is removed.
        let has_route = host_addresses.iter().any(|subnet| {
            subnet.prefix_len() == entry.prefix_length && subnet.contains(&entry.address)
        });
        let mut flags = AddressFlags::NoDad;
        flags.set(AddressFlags::NoPrefixRoute, has_route);
        attributes.push(AddressAttribute::Flags(flags));

        attributes
    }

    /// Removes the address if it has been added before the host's own, and has thus become the
    /// source of the host's connections. The kernel ranks it last when it is added again. Returns
    /// whether it was removed.
    pub(super) async fn remove_if_preferred(&self, entry: &ServiceAddress) -> Result<bool> {
        let mut listing = self.addresses.iter().enumerate();
        let Some((rank, ours)) = listing.find(|(_, it)| it.is_ours && it.is(entry)) else {
            return Ok(false);
        };

        for (other_rank, other) in self.addresses.iter().enumerate() {
            if other.interface == ours.interface
                && other.is_hosts_own()
                && ours.competes_with(other, rank < other_rank)
            {
                self.remove(ours).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the agent's addresses other than these, and returns their descriptions.
    pub(super) async fn remove_except(&self, kept: &[ServiceAddress]) -> Result<Vec<String>> {
        let mut results = Vec::new();
        for assigned in &self.addresses {
            if assigned.is_ours && !kept.iter().any(|entry| assigned.is(entry)) {
                results.push(self.remove(assigned).await);
            }
        }
        results.into_iter().collect()
    }

    async fn remove(&self, found: &Assigned) -> Result<String> {
        // Without this setting, the first IPv4 address of a subnet takes all later ones with it.
        let promotion = format!("net/ipv4/conf/{}/promote_secondaries", found.interface);
        let needs_promotion =
            found.address.addr().is_ipv4() && matches!(sysctl::read(&promotion), Ok(0));

        if needs_promotion {
            sysctl::write(&promotion, 1)?;
        }
        let removed = self
            .handle
            .address()
            .del(found.message.clone())
            .execute()
            .await;
        if needs_promotion {
            sysctl::write(&promotion, 0)?;
        }

        let what = format!("address {} on {}", found.address, found.interface);
        match removed {
            Err(error) if !matches!(errno(&error), Errno::EADDRNOTAVAIL | Errno::ENODEV) => {
                Err(netlink_failure(
                    &format!("remove the {what}"),
                    &error,
                    "remove it with `ip address del`",
                ))
            }
            _ => Ok(what),
        }
    }

    /// Returns the global addresses of an interface that the agent has not added.
    fn others_on(&self, index: u32) -> impl Iterator<Item = &Assigned> {
        self.addresses.iter().filter(move |assigned| {
            let header = &assigned.message.header;
            !assigned.is_ours && header.index == index && header.scope == AddressScope::Universe
        })
    }
}

fn mark() -> AddressAttribute {
    AddressAttribute::RoutePriority(own_metric())
}

/// Returns the metric of this instance's addresses, and of the routes to their subnets.
pub fn own_metric() -> u32 {
    metric(&names().suffix)
}

/// Returns the metric for the instance with this suffix.
fn metric(suffix: &str) -> u32 {
    let hash = suffix.bytes().fold(0u32, |hash, byte| {
        hash.wrapping_mul(131).wrapping_add(byte.into())
    });
    METRIC + hash % 1_000_000_007
}

#[cfg(test)]
mod tests {
    /// An agent must recognise the addresses of an earlier release.
    #[test]
    fn metrics_are_stable_and_differ_between_instances() {
        assert_eq!(["", "-a", "-b"].map(super::metric), [7953, 13_945, 13_946]);
    }
}
