//! Lists, adds and removes the addresses of interfaces through rtnetlink.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
    AddressScope,
};
use nix::errno::Errno;

use super::host_addresses::HostAddress;
use super::link::{Interface, Links};
use crate::config::instance::names;
use crate::config::keepalived::running as keepalived;
use crate::kernel::rtnl::{attribute, errno, host_prefix, netlink_failure};
use crate::observe::conditions::LocalConflict;
use crate::util::error::{Failure, Result};

/// The infinite address lifetime (RFC 4861, 4.6.2).
const FOREVER: u32 = u32::MAX;

/// Delay between leaving a multicast group and removing the interface.
const GROUP_LEAVE_DELAY: Duration = Duration::from_millis(50);

impl Links {
    /// Fails if a VIP is configured on another interface of this host.
    pub async fn ensure_no_local_conflict(&self, vips: &[IpAddr]) -> Result<()> {
        match self.find_local_conflict(vips).await? {
            Some(conflict) => Err(Failure::failed(conflict)),
            None => Ok(()),
        }
    }

    /// Returns the conflict if a VIP is configured on another interface of this host.
    pub async fn find_local_conflict(&self, vips: &[IpAddr]) -> Result<Option<LocalConflict>> {
        let macvlan = self.by_name(&names().vip_interface).await?;
        let macvlan_index = macvlan.map(|device| device.index);

        for message in self.addresses(None).await? {
            let Some(vip) = address_of(&message).filter(|address| vips.contains(address)) else {
                continue;
            };
            let index = message.header.index;
            if Some(index) == macvlan_index {
                continue;
            }

            let interface = match self.by_index(index).await? {
                Some(device) => device.name,
                None => format!("number {index}"),
            };
            let prefix = message.header.prefix_len;
            let conflict = if names().belongs_to_other_instance(&interface) {
                LocalConflict::OtherInstance { vip, interface }
            } else if keepalived::manages(&[vip]) {
                LocalConflict::Keepalived {
                    vip,
                    prefix,
                    interface,
                }
            } else {
                LocalConflict::OtherInterface {
                    vip,
                    prefix,
                    interface,
                }
            };
            return Ok(Some(conflict));
        }
        Ok(None)
    }

    /// Returns the interface that has this address.
    pub async fn by_address(&self, address: IpAddr) -> Result<Option<Interface>> {
        let messages = self.addresses(None).await?;
        let found = messages
            .iter()
            .find(|message| address_of(message) == Some(address));
        match found {
            Some(message) => self.by_index(message.header.index).await,
            None => Ok(None),
        }
    }

    /// Sets the interface's addresses to exactly `vips` and returns a description of each change.
    /// If one is an IPv4 multicast address, the kernel stays in that group for as long as the
    /// interface has the address.
    pub async fn set_addresses(
        &self,
        name: &str,
        index: u32,
        vips: &[IpAddr],
    ) -> Result<Vec<String>> {
        let wanted: BTreeSet<IpAddr> = vips.iter().copied().collect();
        let mut present = BTreeSet::new();
        let mut changed = Vec::new();

        for message in self.addresses(Some(index)).await? {
            let Some(address) = address_of(&message) else {
                continue;
            };
            let has_host_prefix = message.header.prefix_len == host_prefix(&address);
            // The kernel disables an address for which duplicate address detection has failed.
            let is_refused = message.header.flags.contains(AddressHeaderFlags::DadFailed);
            if wanted.contains(&address) && has_host_prefix && !is_refused {
                present.insert(address);
                continue;
            }

            self.delete(name, address, message).await?;
            changed.push(format!("{name} had the unexpected address {address}"));
        }

        for address in wanted.difference(&present) {
            self.add_address(name, index, *address).await?;
            changed.push(format!("{address} was missing on {name}"));
        }
        Ok(changed)
    }

    /// Adds an address with no broadcast address. Duplicate address detection is disabled because
    /// all hosts have the same VIPs. IPv6 addresses are marked deprecated so that the host never
    /// chooses them as a source.
    pub async fn add_address(&self, name: &str, index: u32, address: IpAddr) -> Result<()> {
        let mut request = self
            .handle()
            .address()
            .add_ip(index, address, host_prefix(&address));
        adjust_address_request(request.message_mut(), address);

        let advice = match address {
            IpAddr::V6(_) => "check whether IPv6 is disabled (net.ipv6.conf.all.disable_ipv6)",
            _ if address.is_multicast() => {
                "check whether the limit net.ipv4.igmp_max_memberships has been reached"
            }
            _ => "check `ip address`",
        };
        match request.execute().await {
            Err(error) if errno(&error) == Errno::EEXIST => Ok(()),
            added => {
                added.map_err(|e| netlink_failure(&format!("add {address} to {name}"), &e, advice))
            }
        }
    }

    /// Removes an address. Returns whether the interface had it.
    pub async fn remove_address(&self, name: &str, address: IpAddr) -> Result<bool> {
        let Some(device) = self.by_name(name).await? else {
            return Ok(false);
        };
        let messages = self.addresses(Some(device.index)).await?;
        let found = messages
            .into_iter()
            .find(|message| address_of(message) == Some(address));
        let Some(message) = found else {
            return Ok(false);
        };

        self.delete(name, address, message).await?;
        Ok(true)
    }

    /// Deletes a previously listed address. Succeeds if it has been removed in the meantime.
    async fn delete(&self, name: &str, address: IpAddr, message: AddressMessage) -> Result<()> {
        match self.handle().address().del(message).execute().await {
            Err(e) if errno(&e) != Errno::EADDRNOTAVAIL => Err(netlink_failure(
                &format!("remove {address} from {name}"),
                &e,
                "remove it with `ip addr del`",
            )),
            _ => Ok(()),
        }
    }

    /// Lists the global addresses of this host that have passed duplicate address detection, except
    /// those on these interfaces.
    pub(crate) async fn host_addresses(&self, except: &[u32]) -> Result<Vec<HostAddress>> {
        let messages = self.addresses(None).await?;
        let addresses = messages
            .iter()
            .filter_map(parse_host_address)
            .filter(|address| !except.contains(&address.interface));
        Ok(addresses.collect())
    }

    /// Lists every address of this host with the name of its interface.
    pub async fn all_addresses(&self) -> Result<Vec<(IpAddr, String)>> {
        let links = self.all().await?;

        let mut addresses = Vec::new();
        for message in self.addresses(None).await? {
            if let Some(address) = address_of(&message)
                && let Some(link) = links.iter().find(|link| link.index == message.header.index)
            {
                addresses.push((address, link.name.clone()));
            }
        }
        Ok(addresses)
    }

    /// Removes the multicast addresses that made the kernel join a group. The kernel does not leave
    /// these groups when the interface is removed, and the number of memberships is limited.
    pub(super) async fn leave_groups(&self, index: u32) -> Result<()> {
        let mut has_left_group = false;
        for message in self.addresses(Some(index)).await? {
            if let Some(IpAddr::V4(address)) = address_of(&message)
                && address.is_multicast()
            {
                let removed = self.handle().address().del(message).execute().await;
                has_left_group |= removed.is_ok();
            }
        }

        if has_left_group {
            // The kernel sends the leave message to the switches after a short delay.
            tokio::time::sleep(GROUP_LEAVE_DELAY).await;
        }
        Ok(())
    }

    async fn addresses(&self, index: Option<u32>) -> Result<Vec<AddressMessage>> {
        let mut addresses = self.lister().addresses().await?;
        addresses.retain(|address| index.is_none_or(|index| address.header.index == index));
        Ok(addresses)
    }
}

/// Gives a request the attributes that [`Links::add_address`] describes.
fn adjust_address_request(message: &mut AddressMessage, address: IpAddr) {
    let attributes = &mut message.attributes;
    attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));

    if address.is_multicast() {
        // A multicast address must never be used as a source.
        message.header.scope = AddressScope::Host;
        attributes.push(AddressAttribute::Flags(AddressFlags::McAutoJoin));
    }

    if address.is_ipv6() {
        message.header.flags = AddressHeaderFlags::NoDad;
        let flags = AddressAttribute::Flags(AddressFlags::NoDad | AddressFlags::NoPrefixRoute);
        attributes.extend([flags, deprecated_lifetime()]);
    }
}

/// Returns the lifetime of an address that never expires, but is not preferred as a source.
pub(crate) fn deprecated_lifetime() -> AddressAttribute {
    let mut lifetime = AddressCacheInfo::default();
    lifetime.ifa_preferred = 0;
    lifetime.ifa_valid = FOREVER;
    AddressAttribute::CacheInfo(lifetime)
}

/// Returns `None` unless the address is global and has passed duplicate address detection.
fn parse_host_address(message: &AddressMessage) -> Option<HostAddress> {
    let header = &message.header;
    let is_tentative = header.flags.contains(AddressHeaderFlags::Tentative);
    if header.scope != AddressScope::Universe || is_tentative {
        return None;
    }

    Some(HostAddress {
        interface: header.index,
        address: ipnet::IpNet::new(address_of(message)?, header.prefix_len).ok()?,
        is_deprecated: header.flags.contains(AddressHeaderFlags::Deprecated),
    })
}

pub(crate) fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    let family = message.header.family;
    if !matches!(family, AddressFamily::Inet | AddressFamily::Inet6) {
        return None;
    }

    let local = attribute!(message.attributes, AddressAttribute::Local);
    let address = attribute!(message.attributes, AddressAttribute::Address);
    local.or(address).copied()
}
