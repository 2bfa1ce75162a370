//! Manages a host's kernel state: the macvlan interface, its addresses, the nftables rules and the
//! sysctls.
//!
//! The switch must never learn the cluster MAC, so the rules are installed before the interface
//! comes up and removed only after it is deleted. [`netfilter`] manages the rules on a dedicated
//! thread, [`link`] creates the interface, and [`sysctl`] applies the settings. [`conflict`] probes
//! the network for other machines that use the VIPs. A single function in `packet_path` both
//! creates and repairs all of this.

pub mod arp_budget;
pub mod conflict;
pub mod connection_reset;
pub mod conntrack;
pub mod discovery;
pub mod ethtool;
mod fence;
pub mod frame_watch;
mod gate;
mod guest_forwarding;
mod guests;
mod host_addresses;
pub mod interface_modes;
mod interference;
pub mod internal_interfaces;
mod legacy_routing;
pub mod link;
pub mod lock;
mod membership;
pub mod netfilter;
mod not_routed;
pub mod packet;
pub mod packet_filter;
mod packet_path;
pub mod responder;
pub mod return_path;
mod reverse_path;
pub mod route_lookup;
mod routes;
pub mod rtnl;
pub mod service_addresses;
pub mod sysctl;
mod sysctl_cache;
pub mod trial;
pub mod xdp;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use onemac_core::delivery::IpVersion;
use onemac_core::node::Sources;
use onemac_rules::{DesiredState, Gateway, macvlan_mac};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use self::fence::Fence;
use self::gate::Gate;
use self::link::{Interface, Links, ServiceInterface};
pub use self::netfilter::Leftover;
use self::netfilter::{Committed, Netfilter, Shared};
use self::packet_path::PacketPath;
pub use self::packet_path::PathState;
use self::return_path::ReturnPath;
use self::reverse_path::ReversePath;
pub use self::rtnl::host_prefix;
use crate::config::instance::{names, other_instances_exist};
use crate::observe::conditions::LocalConflict;
use crate::observe::warnings::Warnings;
use crate::util::error::{Failure, Result};

/// The interfaces, rules and sysctls that an agent has set up in the kernel.
pub struct Kernel {
    pub links: Links,
    pub netfilter: Netfilter,
    sysctls: Mutex<sysctl::SavedSysctls>,
    gate: Gate,
    pub xdp: xdp::XdpProgram,
    path: tokio::sync::Mutex<PacketPath>,
    /// The interfaces and addresses that an internal interface must not be connected to.
    outside: watch::Sender<internal_interfaces::ExternalNetwork>,
    reverse_path: ReversePath,
    pub return_path: ReturnPath,
    /// Whether there is an IPv6 VIP but the service interface cannot use IPv6.
    lacks_ipv6: AtomicBool,
    pub warnings: Warnings,
    /// MAC address of the machine that responded for a VIP with the cluster MAC when this agent
    /// started.
    pub held_by: Option<[u8; 6]>,
    /// The VIPs that have passed duplicate address detection. A reload may add others.
    checked_vips: Mutex<Vec<IpAddr>>,
}

/// Which VIPs a host announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announce {
    /// None, because the address resolution probes have found a conflict.
    Nothing,
    /// Not those that a reload has added. One host probes them, because a single host's kernel
    /// replies to all probes.
    Checked,
    All,
}

/// Returns a description of the conflict if another local interface or a machine outside the
/// cluster has a VIP.
pub async fn describe_vip_conflict(links: &Links, wanted: &DesiredState) -> Result<Option<String>> {
    match links.find_local_conflict(&wanted.vips).await? {
        None => conflict::describe_conflict(wanted).await,
        Some(conflict) => Ok(Some(conflict.to_string())),
    }
}

/// Returns a copy of `wanted` for the real servers' network, with their interface and with the
/// gateway addresses as VIPs.
async fn for_gateway(
    links: &Links,
    wanted: &DesiredState,
    gateway: &Gateway,
) -> Result<DesiredState> {
    let on = packet_path::real_server_interface(links, gateway).await?;
    let (vips, cluster_mac) = (gateway.addresses.clone(), gateway.mac);
    // Without services the state is never in relay mode, which does not apply to that network.
    let services = Vec::new();
    Ok(DesiredState {
        interface: on.name,
        interface_mac: on.mac,
        vips,
        cluster_mac,
        services,
        ..wanted.clone()
    })
}

impl Kernel {
    /// Creates everything that `wanted` requires. If `take_over` is set, the previous run's slice
    /// states remain in effect for the rest of their lease. Otherwise the kernel accepts no traffic
    /// yet.
    ///
    /// `hosts` lists the hosts' own addresses. The returned channel reports the results of later
    /// changes. On error, everything that was created is removed.
    pub async fn bring_up(
        wanted: DesiredState,
        xdp: xdp::Mode,
        run_dir: &Path,
        take_over: bool,
        hosts: &[IpAddr],
        warnings: Warnings,
    ) -> Result<(Self, Leftover, mpsc::UnboundedReceiver<Committed>)> {
        let links = Links::open()?;
        let named = wanted.interface.clone();
        let service = links.service_interface(&named).await;
        // If the service interface was renamed during a previous run, the macvlan's parent is still
        // the right one. Do not fall back to it if the configured interface exists but is down.
        let service = match (service, links.macvlan_parent(&names().vip_interface).await?) {
            (Err(_), Some(device)) if !links.exists(&named).await? => {
                device.into_service_interface()
            }
            (service, _) => service,
        }?;
        let wanted = DesiredState {
            interface: service.name.clone(),
            interface_mac: service.mac,
            ..wanted
        };
        links
            .ensure_no_name_conflict(&names().vip_interface)
            .await?;
        links.ensure_no_other_instance(&service).await?;
        // A host that already has the VIPs checked for conflicts before adding them, and exiting
        // now would break its connections. A conflict that has appeared since then is reported in
        // the status.
        let mut held_by = None;
        if !take_over || !links.exists(&names().vip_interface).await? {
            links.ensure_no_local_conflict(&wanted.vips).await?;
            held_by = conflict::ensure_no_address_conflict(&wanted)
                .await?
                .map(|mac| mac.0);
            service_addresses::conflicts::ensure_none_on_this_host(&wanted.addresses).await?;
            if held_by.is_none()
                && service.carrier
                && let Some(conflict) = service_addresses::conflicts::before_start(&wanted)
                    .await?
                    .pop()
            {
                return Err(Failure::failed(conflict));
            }
        }

        if let Some(gateway) = &wanted.gateway
            && !links.exists(&names().gateway).await?
        {
            // Run the same checks on the real servers' network.
            links.ensure_no_local_conflict(&gateway.addresses).await?;
            conflict::ensure_no_address_conflict(&for_gateway(&links, &wanted, gateway).await?)
                .await?;
        }

        let sysctls = sysctl::SavedSysctls::load(run_dir, &warnings)?;
        let (vips, hosts) = (wanted.vips.clone(), hosts.to_vec());
        let outside = internal_interfaces::ExternalNetwork {
            service: service.index,
            name: wanted.interface.clone(),
            vips,
            hosts,
        };
        let mut wanted = DesiredState {
            internal_interfaces: internal_interfaces::detect(&outside).await?,
            ..wanted
        };

        // The rules refer to the agent's interfaces, so create those first and leave them down. The
        // lock ensures that if two instances start on the same interface at once, the second sees
        // the first.
        let common = lock::Lock::acquire_common();
        let gateway = reconcile_gateway(&links, &mut wanted).await?;
        let mac = macvlan_mac(wanted.cluster_mac);
        let (vips, new) = match links
            .ensure_macvlan(&names().vip_interface, &service, mac.0)
            .await
        {
            Ok(made) => made,
            Err(error) => {
                let _ = links.remove(&names().gateway).await;
                return Err(error);
            }
        };
        drop(common);
        wanted.indexes = packet_path::indexes(&links, &service, &vips).await?;
        // Releases up to 0.2.0 did not install the secondary fence.
        let follows_old_release =
            !new && links.ensure_fence(vips.index, mac, false).await == Ok(Fence::Missing);
        links.hold_legacy_routes(&wanted.vips).await?;
        let gate = Gate::default();
        gate.set_interfaces(packet_path::indices(&vips, &gateway));
        let part = Shared {
            gate: gate.clone(),
            warnings: warnings.clone(),
            ..Shared::default()
        };
        let (xdp, sieve) = xdp::XdpProgram::load(xdp, warnings.clone());
        let installed = Netfilter::install(wanted.clone(), take_over, part, sieve).await;
        let (netfilter, leftover, commits) = match installed {
            Ok(installed) => installed,
            Err(error) => {
                let _ = links.remove_legacy_routing(follows_old_release).await;
                // Remove the rules that failed verification. If an interface from a previous run
                // still needs them to mask the cluster MAC, take that interface down instead.
                if new {
                    let _ = links.remove(&names().gateway).await;
                    let _ = links.remove(&names().vip_interface).await;
                    let _ = netfilter::remove_stale_rules().await;
                } else if let Err(error) = gate.close(&wanted.vips) {
                    tracing::error!("cannot take {} down: {error}", names().vip_interface);
                }
                return Err(error);
            }
        };
        let outside = watch::Sender::new(outside);
        let inside = wanted.internal_interfaces.clone();
        let checked_vips = Mutex::new(wanted.vips.clone());
        let path = tokio::sync::Mutex::new(PacketPath::new(wanted, named, service));
        let sysctls = Mutex::new(sysctls);
        let (reverse_path, return_path) = (ReversePath::default(), ReturnPath::default());
        #[rustfmt::skip]
        let kernel = Kernel {
            links, netfilter, sysctls, gate, xdp, path, outside, reverse_path, return_path, warnings, held_by,
            checked_vips, lacks_ipv6: AtomicBool::new(false),
        };
        let made = kernel.ensure(&mut *kernel.path.lock().await).await;
        if let Err(error) = kernel
            .links
            .remove_legacy_routing(follows_old_release)
            .await
        {
            tracing::error!("{error}");
        }
        match made {
            Ok(_) => {
                let _inside = kernel.links.runtime.enter();
                let outside = kernel.outside.subscribe();
                let routes = (kernel.reverse_path.clone(), kernel.return_path.clone());
                let warnings = kernel.warnings.clone();
                let followed = internal_interfaces::spawn_monitor(
                    outside,
                    inside,
                    &kernel.netfilter,
                    routes,
                    warnings,
                );
                if let Err(error) = followed {
                    tracing::warn!("{error}; containers that start later cannot use the VIPs");
                }
                Ok((kernel, leftover, commits))
            }
            Err(error) => {
                for undone in kernel.tear_down().await {
                    tracing::error!("while cleaning up: {undone}");
                }
                Err(error)
            }
        }
    }

    /// Updates the VIPs and host addresses that an internal interface must not lead to.
    pub fn set_external_addresses(&self, shared: Vec<IpAddr>, hosts: Vec<IpAddr>) {
        self.outside
            .send_modify(|outside| (outside.vips, outside.hosts) = (shared, hosts));
    }

    /// Changes the VIPs and services without interrupting traffic. The rules cover each address for
    /// as long as the interface has it.
    pub async fn change(
        &self,
        before: &[IpAddr],
        wanted: DesiredState,
        sources: &Sources,
    ) -> Result<()> {
        let mut path = self.path.lock().await;
        path.configured_name = wanted.interface.clone();
        let DesiredState {
            interface,
            interface_mac,
            indexes,
            ..
        } = &path.wanted;
        let mut wanted = DesiredState {
            interface: interface.clone(),
            interface_mac: *interface_mac,
            indexes: *indexes,
            ..wanted
        };
        // If a step fails, the next check retries with these rules.
        path.wanted = wanted.clone();
        let based = path.based.take();
        let gateway = reconcile_gateway(&self.links, &mut wanted).await?;
        path.wanted = wanted.clone();
        // The rules must cover an address until it has been removed, which then takes a second
        // update.
        let gone: Vec<IpAddr> = before
            .iter()
            .copied()
            .filter(|vip| !wanted.vips.contains(vip))
            .collect();
        let mut both = wanted.clone();
        both.vips.extend(&gone);
        self.netfilter.rebase(both, sources.clone()).await?;
        path.based = based.map(|based| packet_path::Base {
            gateway: packet_path::gateway_identity(&gateway),
            ..based
        });
        path.replaced = true;
        self.ensure_with_retry(&mut path).await?;
        if !gone.is_empty() {
            let based = path.based.take();
            self.netfilter.rebase(wanted, Sources::new()).await?;
            path.based = based;
        }
        Ok(())
    }

    /// Returns whether this host is known to be unable to serve clients of the given IP version.
    /// Delivery probes do not detect these failures, because they come from neighbours and need no
    /// reply.
    pub fn cannot_serve(&self, version: IpVersion) -> bool {
        self.return_path.is_broken(version)
            || match version {
                IpVersion::V4 => self.reverse_path.drops_clients(),
                IpVersion::V6 => self.lacks_ipv6.load(Ordering::Relaxed),
            }
    }

    /// Returns the service interface as of the last check.
    pub async fn service_interface(&self) -> ServiceInterface {
        self.path.lock().await.service.clone()
    }

    /// Returns the conflict if another interface of this host has a VIP.
    pub async fn find_local_conflict(&self) -> Result<Option<LocalConflict>> {
        let vips = self.path.lock().await.wanted.vips.clone();
        self.links.find_local_conflict(&vips).await
    }

    /// Sends gratuitous ARP and unsolicited neighbour advertisements for the VIPs and for the real
    /// servers' gateway. This is skipped if something else has the address, because it would lose
    /// its clients.
    pub async fn announce(&self, scope: Announce, is_repeat: bool) -> Result<()> {
        let mut wanted = self.path.lock().await.wanted.clone();
        if self
            .links
            .find_local_conflict(&wanted.vips)
            .await?
            .is_some()
        {
            return Ok(());
        }
        let gateway = match &wanted.gateway {
            Some(gateway) => Some(for_gateway(&self.links, &wanted, gateway).await?),
            None => None,
        };
        wanted
            .vips
            .retain(|vip| scope == Announce::All || self.checked_vips.lock().contains(vip));
        // In relay mode, each VIP is announced by the host that receives it.
        if !wanted.is_relay_mode()
            && scope != Announce::Nothing
            && self.are_added_vips_free(&wanted).await?
        {
            conflict::announce(wanted, is_repeat).await?;
        }
        if let Some(gateway) = gateway
            && conflict::describe_conflict(&gateway).await?.is_none()
        {
            conflict::announce(gateway, is_repeat).await?;
        }
        Ok(())
    }

    /// Probes the VIPs that a reload has added, and returns whether no machine outside the cluster
    /// has one of them.
    async fn are_added_vips_free(&self, wanted: &DesiredState) -> Result<bool> {
        let mut added = wanted.clone();
        added
            .vips
            .retain(|vip| !self.checked_vips.lock().contains(vip));
        let are_free =
            added.vips.is_empty() || conflict::describe_conflict(&added).await?.is_none();
        if are_free {
            self.checked_vips.lock().clone_from(&wanted.vips);
        }
        Ok(are_free)
    }

    /// Removes everything, deleting the interface before the rules. Returns any errors.
    pub async fn tear_down(&self) -> Vec<Failure> {
        let service = {
            let mut path = self.path.lock().await;
            path.torn_down = true;
            path.service.clone()
        };
        let addresses = service_addresses::remove_all().await.map(drop);
        // The XDP program may have changed since the interface was last checked.
        if let Ok(Some(device)) = self.links.by_index(service.index).await {
            xdp::detach(&self.links, &device).await;
        }
        // Remove the routes before the interface and its rules, because a local route alone would
        // make the host accept packets for the VIP.
        let routes = self.links.set_routes(&BTreeSet::new()).await;
        self.links.remove_vip_neighbours().await;
        let gateway = self.links.remove(&names().gateway).await;
        let device = gateway
            .and(self.links.remove(&names().vip_interface).await)
            .map(drop);
        // The rules that mask the cluster MAC must remain for as long as the interface exists, and
        // the fence for as long as the addresses do.
        let rules = match device.as_ref().and(addresses.as_ref()) {
            Ok(()) => self.netfilter.remove().await,
            Err(_) => Ok(()),
        };
        let sysctls = self.sysctls.lock().restore();
        [addresses, routes, device, rules, sysctls]
            .into_iter()
            .filter_map(std::result::Result::err)
            .collect()
    }
}

/// Creates the real servers' gateway interface, or removes one left by a previous configuration. A
/// new interface stays down until the rules that mask its MAC are installed.
async fn reconcile_gateway(
    links: &Links,
    wanted: &mut DesiredState,
) -> Result<Option<(ServiceInterface, Interface)>> {
    match wanted.gateway {
        Some(_) => links.ensure_no_name_conflict(&names().gateway).await?,
        None => drop(links.remove(&names().gateway).await?),
    }
    packet_path::ensure_gateway_interface(links, wanted).await
}

/// Describes what [`clean`] found and removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Whether the macvlan interface and its addresses were removed.
    pub device: bool,
    pub rules: bool,
    /// Descriptions of the services' addresses that were removed from other interfaces.
    pub addresses: Vec<String>,
    /// Paths of the sysctls that were restored to their previous values.
    pub settings: Vec<String>,
}

/// Removes everything that an agent left behind.
pub async fn clean(run_dir: &Path, warnings: &Warnings) -> Result<Cleaned> {
    let mut sysctls = sysctl::SavedSysctls::load(run_dir, warnings)?;
    let links = Links::open()?;
    for device in links.with_xdp().await? {
        if links.other_instance(device.index).await?.is_none() {
            xdp::detach(&links, &device).await;
        }
    }
    links.set_routes(&BTreeSet::new()).await?;
    links.remove_vip_neighbours().await;
    links.remove(&names().gateway).await?;
    let device = links.remove(&names().vip_interface).await?;
    links.remove_legacy_routing(false).await?;
    let addresses = service_addresses::remove_all().await?;
    let rules = netfilter::remove_stale_rules().await?;
    let settings = if other_instances_exist() {
        Vec::new()
    } else {
        sysctls.paths()
    };
    sysctls.restore()?;
    Ok(Cleaned {
        device,
        rules,
        addresses,
        settings,
    })
}
