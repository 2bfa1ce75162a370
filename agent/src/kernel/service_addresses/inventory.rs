//! Lists, adds and removes addresses on interfaces that the agent shares with other software.
//!
//! The agent recognises its own addresses by their metric. Unlike a record in a file, that mark is
//! set atomically, and is gone if another program has removed the address and added it again. The
//! address protocol would need Linux 5.18.

use futures_util::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use nix::errno::Errno;
use onemac_rules::{MacAddr, ServiceAddress};
use rtnetlink::Handle;

use crate::config::instance::names;
use crate::kernel::link::{Interface, address_of, deprecated_lifetime, list_interfaces};
use crate::kernel::rtnl::{self, errno, netlink_failure};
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

    fn is(&self, entry: &ServiceAddress) -> bool {
        self.address.addr() == entry.address
            && self.address.prefix_len() == entry.prefix_length
            && Some(self.message.header.index) == entry.index
    }
}

impl Inventory {
    pub(super) async fn read() -> Result<Self> {
        let handle = rtnl::connect()?;
        let interfaces = list_interfaces(&handle).await?;
        let messages: Vec<AddressMessage> = handle
            .address()
            .get()
            .execute()
            .try_collect()
            .await
            .map_err(cannot!("list the addresses"))?;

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

    /// Returns the conflict if something else has added this address to any interface.
    pub(super) fn local_conflict(&self, entry: &ServiceAddress) -> Option<AddressFault> {
        let found = self
            .addresses
            .iter()
            .find(|assigned| !assigned.is_ours && assigned.address.addr() == entry.address)?;
        Some(AddressFault::OnThisHost {
            address: entry.address,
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
            .add(index, entry.address, entry.prefix_length);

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
        let mut flags = AddressFlags::Nodad;
        flags.set(AddressFlags::Noprefixroute, has_route);
        attributes.push(AddressAttribute::Flags(flags));

        attributes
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
    AddressAttribute::RoutePriority(metric(&names().suffix))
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
