//! The addresses that only the active host of a `mode: single` service has.
//!
//! The rules decide whether this host may use an address, and the interfaces follow them. The
//! netfilter thread publishes what it has installed as [`Fenced`], and the task in `keeper` then
//! adds, announces and removes the addresses. Safety does not depend on that task, which can wait
//! for the kernel's lock for seconds.
//!
//! The task does not wait for role hooks. If the role changes twice in quick succession, a hook may
//! therefore find the addresses as they are for the later role. A service's routes can outlast its
//! `standby` hooks, but go at once with `cut_connections`, and on a router with `addresses`. A
//! route that depends on one of the addresses stops working when that address moves.
//!
//! A host whose agent has hung or crashed keeps the addresses. Its own programs, and packets from
//! interfaces that the config does not list, still reach its copy of them. The last agent of a
//! cluster removes the addresses as soon as it stops.

mod announcements;
pub mod conflicts;
mod inventory;
mod keeper;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use nix::net::if_::if_nametoindex;
use onemac_rules::{DesiredState, ServiceAddress};

use self::inventory::Inventory;
pub use self::inventory::own_metric;
pub use self::keeper::AddressKeeper;
use super::interfaces::link::Links;
use super::routing::service_routes::ServiceRoutes;
use crate::util::error::Result;

/// The addresses that the rules cover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fenced {
    all: Vec<ServiceAddress>,
    /// Those for which this host is active.
    active: Vec<ServiceAddress>,
    /// Those of `all` that are on the service interface.
    floating: Vec<IpAddr>,
    /// The services whose clients this host accepts.
    active_services: BTreeSet<String>,
    /// Whether there is a service whose clients this host does not accept.
    pub(super) is_standby: bool,
}

impl Fenced {
    /// Without its rules, a host is active for no address.
    pub(super) fn new(wanted: &DesiredState, is_installed: bool) -> Self {
        let mut active = wanted.addresses.clone();
        active.retain(|entry| is_installed && wanted.is_active_for(entry));

        let served = wanted
            .services
            .iter()
            .filter(|service| is_installed && service.accepts());
        Fenced {
            all: wanted.addresses.clone(),
            active,
            floating: wanted.floating_addresses(),
            is_standby: wanted.services.iter().any(|service| !service.accepts()),
            active_services: served.map(|service| service.name.clone()).collect(),
        }
    }

    /// Gives up the floating addresses, and the routes of their services, which may depend on them.
    fn release_floating(&mut self) {
        let is_floating = |entry: &mut ServiceAddress| self.floating.contains(&entry.address);
        for entry in self.active.extract_if(.., is_floating) {
            self.active_services.remove(&entry.service);
        }
    }

    fn has_other_interfaces(&self) -> bool {
        self.all.len() > self.floating.len()
    }

    /// Whether this host has a floating address that it must give up for `next`.
    fn loses_floating_address(&self, next: &Fenced) -> bool {
        let mut lost = self.active.iter().filter(|it| !next.active.contains(it));
        lost.any(|entry| self.floating.contains(&entry.address))
    }
}

/// Updates the index of each address's interface, and returns whether one has changed.
pub fn look_up_interfaces(addresses: &mut [ServiceAddress]) -> bool {
    let mut has_changed = false;
    for entry in addresses {
        let index = interface_index(&entry.interface);
        has_changed |= entry.index != index;
        entry.index = index;
    }
    has_changed
}

/// Returns `None` if there is no such interface.
pub fn interface_index(name: &str) -> Option<u32> {
    // The kernel runs modprobe whenever it is asked for the index of a missing interface.
    if !Path::new("/proc/sys/net/ipv4/conf").join(name).exists() {
        return None;
    }
    if_nametoindex(name).ok()
}

/// Removes every route and address that an agent of this instance has added for a service, and
/// returns their descriptions.
pub(super) async fn remove_all(links: &Links, routes: &mut ServiceRoutes) -> Result<Vec<String>> {
    let routes = routes.remove_except(links, &BTreeSet::new()).await;
    let addresses = Inventory::read().await?.remove_except(&[]).await;
    Ok([routes?, addresses?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_leaves_the_addresses_on_other_interfaces() {
        let entry = |service: &str, host: u8, interface: &str| ServiceAddress {
            service: service.into(),
            address: IpAddr::from([192, 0, 2, host]),
            prefix_length: 24,
            interface: interface.into(),
            index: Some(0),
        };
        let (web, db) = (entry("web", 80, "eth0"), entry("db", 81, "eth1"));
        let mut fenced = Fenced {
            floating: vec![web.address],
            active: vec![web, db.clone()],
            active_services: ["web".to_owned(), "db".to_owned()].into(),
            ..Fenced::default()
        };

        fenced.release_floating();

        assert_eq!(fenced.active, [db]);
        assert_eq!(Vec::from_iter(fenced.active_services), ["db"]);
    }
}
