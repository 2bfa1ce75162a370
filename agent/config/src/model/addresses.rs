//! The addresses at which clients reach the services.
//!
//! Clients use two kinds of address on the service interface. Every host has the *VIPs*, on its
//! macvlan interface. A *floating address* is an entry of a service's `addresses` that names the
//! service interface, and only the active host has it. Together they are the *client addresses*.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Check, ClusterConfig, Host, Service, ServiceAddress};
use crate::keywords::Protocol;

impl ClusterConfig {
    /// Returns the VIPs, followed by the floating addresses.
    #[must_use]
    pub fn client_addresses(&self) -> Vec<IpAddr> {
        let vips = self.vips.iter().copied();
        vips.chain(self.floating_ips()).collect()
    }

    /// Returns the client addresses or, if there are none, the addresses on other interfaces. The
    /// result is never empty.
    #[must_use]
    pub fn main_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self.client_addresses();
        if addresses.is_empty() {
            addresses.extend(self.service_addresses().map(|(_, entry)| entry.address));
        }
        addresses
    }

    /// Returns the VIPs and floating addresses of a service, which the file need not list. A
    /// service without a floating address of its own has those of the services linked with it.
    #[must_use]
    pub fn client_addresses_of(&self, name: &str) -> Vec<IpAddr> {
        let service = self.service(name);
        let vips = service.map_or(&self.vips[..], |service| self.vips_of(service));

        let mut floating = Vec::from_iter(service.into_iter().flat_map(|it| self.floating_of(it)));
        if floating.is_empty() {
            floating.extend(self.group_of(name).flat_map(|it| self.floating_of(it)));
        }
        [vips, &floating].concat()
    }

    /// Whether this is a VIP or a floating address.
    #[must_use]
    pub fn is_client_address(&self, address: IpAddr) -> bool {
        self.vips.contains(&address) || self.floating_owner(address).is_some()
    }

    /// Returns the floating addresses, each with its service.
    pub fn floating_addresses(&self) -> impl Iterator<Item = (&Service, &ServiceAddress)> {
        self.service_addresses()
            .filter(|(_, entry)| self.is_floating(entry))
    }

    /// Returns the floating addresses without their services and prefix lengths.
    pub fn floating_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.floating_addresses().map(|(_, entry)| entry.address)
    }

    /// Whether an entry names the service interface. The hosts may have different names for it, and
    /// any of them will do.
    #[must_use]
    pub fn is_floating(&self, entry: &ServiceAddress) -> bool {
        let mut hosts = self.hosts.iter();
        hosts.any(|host| host.interface == entry.interface)
    }

    /// Returns the service that lists this floating address.
    #[must_use]
    pub fn floating_owner(&self, address: IpAddr) -> Option<&Service> {
        let mut entries = self.service_addresses();
        let (service, entry) = entries.find(|(_, entry)| entry.address == address)?;
        self.is_floating(entry).then_some(service)
    }

    /// Returns the service that has this port of a floating address. That is its owner, unless only
    /// a linked service that uses the address lists the port.
    #[must_use]
    pub fn floating_service_at(
        &self,
        address: IpAddr,
        protocol: Protocol,
        port: u16,
    ) -> Option<&Service> {
        let owner = self.floating_owner(address)?;
        if owner.has_port(protocol, port) {
            return Some(owner);
        }

        let linked = self.group_of(&owner.name).find(|service| {
            service.has_port(protocol, port) && self.floating_of(service).next().is_none()
        });
        Some(linked.unwrap_or(owner))
    }

    /// Returns the name of the interface on which a host adds an entry.
    #[must_use]
    pub fn interface_of<'a>(&self, entry: &'a ServiceAddress, host: &'a Host) -> &'a str {
        if self.is_floating(entry) {
            &host.interface
        } else {
            &entry.interface
        }
    }

    /// Returns the interfaces whose link a service needs: those in `track_interfaces`, and those of
    /// its `addresses` except the service interface, without which the host serves nothing anyway.
    #[must_use]
    pub fn required_interfaces_of(&self, service: &Service) -> BTreeSet<String> {
        let elsewhere = service.addresses.iter().filter(|it| !self.is_floating(it));
        let names = elsewhere.map(|entry| &entry.interface);
        let all = service.track_interfaces.iter().chain(names);
        all.cloned().collect()
    }

    /// Returns the addresses at which a check tests the local server. If there are none, it uses
    /// the host's own.
    ///
    /// The targets never change with the role. A server that listens on only one of them would
    /// otherwise pass in one role and fail in the other, and the service would flap.
    #[must_use]
    pub fn check_addresses(&self, service: &Service, check: &Check) -> Vec<IpAddr> {
        if check.active_only {
            self.active_addresses_of(service)
        } else {
            self.vips_of(service).to_vec()
        }
    }

    /// Returns the client addresses of a service or, if it has none, the addresses on other
    /// interfaces that move with it.
    #[must_use]
    pub fn active_addresses_of(&self, service: &Service) -> Vec<IpAddr> {
        let mut addresses = self.client_addresses_of(&service.name);
        if addresses.is_empty() {
            let entries = self.group_of(&service.name).flat_map(|it| &it.addresses);
            addresses.extend(entries.map(|entry| entry.address));
        }
        addresses
    }

    /// Returns the addresses from which `mac: auto` is derived. The result stays the same if the
    /// floating addresses of a cluster without VIPs are moved to `vips`.
    pub(crate) fn mac_sources(&self) -> Vec<IpAddr> {
        if self.vips.is_empty() {
            self.main_addresses()
        } else {
            self.vips.clone()
        }
    }

    fn floating_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = IpAddr> + 'a {
        let entries = service.addresses.iter().filter(|it| self.is_floating(it));
        entries.map(|entry| entry.address)
    }
}
