//! Manages a host's kernel state: the macvlan interface, its addresses, the nftables rules and the
//! sysctls.
//!
//! The switch must never learn the cluster MAC, so the rules are installed before the interface
//! comes up and removed only after it is deleted. [`netfilter`] manages the rules on a dedicated
//! thread, [`interfaces::link`] creates the interface, and [`sysctl`] applies the settings. [`frames::conflict`] probes
//! the network for other machines that use the VIPs. A single function in `packet_path` both
//! creates and repairs all of this.
//!
//! The service interface is tracked by its index, so it can be renamed, or come back with a
//! different MAC address or MTU.
//!
//! Linux 6.1 deletes a netdev chain together with its interface, and does not count that as a
//! transaction. The agent therefore lists its chains after the kernel has reported the removal of
//! such an interface, before it updates the rules for a changed interface or config, and before it
//! brings the macvlan interface up.
//!
//! If another program keeps undoing the agent's changes, the host releases its slices until ten
//! seconds have passed without a repair (`monitors::interference`).

pub mod connection_reset;
pub mod conntrack_limit;
pub mod frames;
pub mod interfaces;
pub mod lock;
pub mod monitors;
pub mod netfilter;
mod packet_path;
pub mod reset_guard;
pub mod routing;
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

use self::frames::conflict;
use self::interfaces::bridge_filter::Obstacle;
use self::interfaces::gate::Gate;
use self::interfaces::internal;
use self::interfaces::link::{Interface, Links, ServiceInterface};
use self::monitors::return_path::ReturnPath;
use self::monitors::reverse_path::{AsymmetricRoute, ReversePath};
pub use self::netfilter::Leftover;
use self::netfilter::{Committed, Netfilter, Shared};
pub use self::packet_path::PathState;
use self::packet_path::{GatewayInterface, PacketPath};
use self::routing::service_routes::ServiceRoutes;
pub use self::rtnl::host_prefix;
use crate::config::instance::{names, other_instances_exist};
use crate::observe::conditions::{AddressFault, LocalConflict};
use crate::observe::warnings::Warnings;
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// The interfaces, rules and sysctls that an agent has set up in the kernel.
pub struct Kernel {
    pub links: Links,
    pub netfilter: Netfilter,
    sysctls: Mutex<sysctl::SavedSysctls>,
    gate: Gate,
    pub xdp: xdp::XdpProgram,
    path: tokio::sync::Mutex<PacketPath>,
    service_routes: tokio::sync::Mutex<ServiceRoutes>,
    has_service_routes: AtomicBool,
    /// The interfaces and addresses that an internal interface must not be connected to.
    external: watch::Sender<internal::ExternalNetwork>,
    /// The networks behind the internal interfaces, whose clients need no slice.
    pub guest_networks: watch::Sender<Vec<ipnet::IpNet>>,
    reverse_path: ReversePath,
    pub return_path: ReturnPath,
    /// Whether there is an IPv6 VIP but the service interface cannot use IPv6.
    lacks_ipv6: AtomicBool,
    /// What in the configuration rules out relay mode on a bridge that filters.
    bridge_obstacle: Mutex<Option<Obstacle>>,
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

/// Fails if something other than this instance's agent has added a client address to this host.
pub async fn ensure_no_local_user(links: &Links, wanted: &DesiredState) -> Result<()> {
    let faults = service_addresses::conflicts::on_this_host(&wanted.floating_addresses()).await?;
    let mut addresses = wanted.vips.clone();
    addresses.extend(faults.iter().filter_map(AddressFault::address));

    links.ensure_no_local_conflict(&addresses).await
}

/// Returns a copy of `wanted` whose probes for the VIPs also cover the floating addresses. In relay
/// mode, a host of the cluster replies for both in the same way.
pub fn with_floating_as_vips(wanted: &DesiredState) -> DesiredState {
    DesiredState {
        vips: wanted.client_addresses(),
        ..wanted.clone()
    }
}

/// Returns a copy of `wanted` for the real servers' network, with their interface and with the
/// gateway addresses as VIPs.
async fn for_gateway(
    links: &Links,
    wanted: &DesiredState,
    gateway: &Gateway,
) -> Result<DesiredState> {
    let parent = packet_path::real_server_interface(links, gateway).await?;
    Ok(DesiredState {
        interface: parent.name,
        interface_mac: parent.mac,
        vips: gateway.addresses.clone(),
        addresses: Vec::new(),
        cluster_mac: gateway.mac,
        // Without services the state is never in relay mode, which does not apply to that network.
        services: Vec::new(),
        ..wanted.clone()
    })
}

impl Kernel {
    /// Creates everything that `wanted` requires. If `take_over` is set, the previous run's slice
    /// states remain in effect for the rest of their lease. Otherwise the kernel accepts no traffic
    /// yet.
    ///
    /// `hosts` lists the hosts' own addresses. The returned channel reports the results of later
    /// changes.
    ///
    /// If the rules cannot be installed, a new macvlan is removed, but one from a previous run is
    /// only taken down. If a later step fails, everything is removed.
    pub async fn bring_up(
        mut wanted: DesiredState,
        xdp: xdp::Mode,
        run_dir: &Path,
        take_over: bool,
        hosts: &[IpAddr],
        bridge_obstacle: Option<Obstacle>,
        warnings: Warnings,
    ) -> Result<(Self, Leftover, mpsc::UnboundedReceiver<Committed>)> {
        let links = Links::open()?;
        let configured_name = wanted.interface.clone();
        let service = initial_service_interface(&links, &configured_name).await?;
        wanted.rename_interface(&service.name);
        wanted.interface_mac = service.mac;

        // A machine that responds for a VIP with the cluster MAC is not a conflict.
        let held_by = ensure_no_conflicts(&links, &wanted, &service, take_over).await?;
        let sysctls = sysctl::SavedSysctls::load(run_dir, &warnings)?;
        let service_routes = ServiceRoutes::load(run_dir)?;
        packet_path::host_state::read(&links, &sysctls, &mut wanted).await?;

        let external = internal::ExternalNetwork {
            service: service.index,
            name: wanted.interface.clone(),
            client_addresses: wanted.client_addresses(),
            hosts: hosts.to_vec(),
        };
        let internal::Scan {
            internal,
            asymmetric_route,
            routing,
        } = internal::scan(&external).await?;
        wanted.internal_interfaces = internal.clone();

        // Decide this before the installation, so that a restart finds its rules unchanged.
        let is_filtered = asymmetric_route
            .as_ref()
            .is_some_and(AsymmetricRoute::is_filtered);
        wanted.counts_reverse_path_failures = is_filtered;

        // The rules refer to the agent's interfaces, so create those first and leave them down.
        let interfaces = StartupInterfaces::create(&links, &mut wanted, &service).await?;
        packet_path::host_state::choose_mask(&links, &mut wanted).await;

        // The gate lets the netfilter thread take the interfaces down if it loses the rules.
        let gate = interfaces.gate();
        let shared = Shared {
            gate: gate.clone(),
            warnings: warnings.clone(),
            ..Shared::default()
        };
        let (xdp, xdp_filter) = xdp::XdpProgram::load(xdp, warnings.clone());
        let installed = Netfilter::install(wanted.clone(), take_over, shared, xdp_filter).await;
        if installed.is_err() {
            interfaces.roll_back(&links, &gate, &wanted.vips).await;
        }
        let (netfilter, leftover, commits) = installed?;

        let checked_vips = wanted.vips.clone();
        let base = packet_path::Base::new(&service, &interfaces.macvlan, &interfaces.gateway);
        let path = PacketPath::new(wanted, configured_name, service, base);

        let kernel = Kernel {
            links,
            netfilter,
            sysctls: Mutex::new(sysctls),
            gate,
            xdp,
            checked_vips: Mutex::new(checked_vips),
            path: tokio::sync::Mutex::new(path),
            service_routes: tokio::sync::Mutex::new(service_routes),
            has_service_routes: AtomicBool::new(false),
            external: watch::Sender::new(external),
            guest_networks: watch::Sender::default(),
            reverse_path: ReversePath::new(asymmetric_route, is_filtered),
            return_path: ReturnPath::new(warnings.clone()),
            lacks_ipv6: AtomicBool::new(false),
            bridge_obstacle: Mutex::new(bridge_obstacle),
            warnings,
            held_by,
        };
        kernel.complete_setup().await?;

        // The agent may join before the monitor has finished its first scan.
        kernel.return_path.check(routing);
        kernel.monitor_internal_interfaces(internal);
        Ok((kernel, leftover, commits))
    }

    /// Sets up the rest of the packet path, and removes everything if that fails.
    async fn complete_setup(&self) -> Result<()> {
        let outcome = self.ensure(&mut *self.path.lock().await).await;

        if let Err(error) = outcome {
            for failure in self.tear_down().await {
                tracing::error!("while cleaning up: {failure}");
            }
            return Err(error);
        }
        Ok(())
    }

    fn monitor_internal_interfaces(&self, known: BTreeSet<String>) {
        let _runtime = self.links.runtime.enter();
        if let Err(error) = internal::spawn_monitor(self, known) {
            tracing::warn!("{error}; containers that start later cannot use the VIPs");
        }
    }

    /// Updates the client and host addresses that an internal interface must not lead to.
    pub fn set_external_addresses(&self, client_addresses: Vec<IpAddr>, hosts: Vec<IpAddr>) {
        self.external.send_modify(|external| {
            external.client_addresses = client_addresses;
            external.hosts = hosts;
        });
    }

    /// Takes effect at the next check of the packet path.
    pub fn set_bridge_obstacle(&self, obstacle: Option<Obstacle>) {
        *self.bridge_obstacle.lock() = obstacle;
    }

    /// Changes the VIPs and services without interrupting traffic. The rules cover each address for
    /// as long as the interface has it. `sources` maps each service to those whose traffic it takes
    /// over.
    pub async fn change(
        &self,
        previous_vips: &[IpAddr],
        mut wanted: DesiredState,
        sources: &Sources,
    ) -> Result<()> {
        let mut path = self.path.lock().await;
        path.configured_name = wanted.interface.clone();
        wanted.rename_interface(&path.wanted.interface);
        wanted.interface_mac = path.wanted.interface_mac;
        wanted.indexes = path.wanted.indexes;
        packet_path::host_state::carry_over(&path.wanted, &mut wanted);

        // `path.base` stays unset while the rules change. If a step fails, that makes the next
        // check regenerate them from `path.wanted`.
        path.wanted = wanted.clone();
        let base = path.base.take();
        let gateway = reconcile_gateway(&self.links, &mut wanted).await?;
        path.wanted = wanted.clone();

        // The rules must cover an address until it has been removed, which then takes a second
        // update.
        let mut removed_vips = previous_vips.to_vec();
        removed_vips.retain(|vip| !wanted.vips.contains(vip));
        let mut transitional = wanted.clone();
        transitional.vips.extend(&removed_vips);
        self.netfilter.rebase(transitional, sources.clone()).await?;

        path.base = base.map(|base| packet_path::Base {
            gateway: packet_path::gateway_identity(&gateway),
            ..base
        });
        path.rules_replaced = true;
        self.ensure_with_retry(&mut path).await?;

        if !removed_vips.is_empty() {
            let base = path.base.take();
            let wanted = path.wanted.clone();
            self.netfilter.rebase(wanted, Sources::new()).await?;
            path.base = base;
        }
        Ok(())
    }

    /// Returns whether this host is known to be unable to serve clients of the given IP version.
    /// Delivery probes do not detect these failures, because they come from neighbours and need no
    /// reply.
    pub fn cannot_serve(&self, version: IpVersion) -> bool {
        let lacks_ipv6 = version == IpVersion::V6 && self.lacks_ipv6.load(Ordering::Relaxed);
        lacks_ipv6 || self.return_path.is_broken(clock::now(), version)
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

        let local_conflict = self.links.find_local_conflict(&wanted.vips).await?;
        if local_conflict.is_some() {
            return Ok(());
        }

        let gateway = match &wanted.gateway {
            Some(gateway) => Some(for_gateway(&self.links, &wanted, gateway).await?),
            None => None,
        };

        if scope != Announce::All {
            wanted
                .vips
                .retain(|vip| self.checked_vips.lock().contains(vip));
        }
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

        let mut service_routes = self.service_routes.lock().await;
        let addresses = service_addresses::remove_all(&self.links, &mut service_routes)
            .await
            .map(drop);

        // The XDP program may have changed since the interface was last checked.
        if let Ok(Some(device)) = self.links.by_index(service.index).await {
            xdp::detach(&self.links, &device).await;
        }

        // Remove the routes before the interface and its rules, because a local route alone would
        // make the host accept packets for the VIP.
        let routes = self.links.set_routes(&BTreeSet::new()).await;
        self.links.remove_vip_neighbours().await;
        let gateway = self.links.remove(&names().gateway).await;
        let macvlan = self.links.remove(&names().vip_interface).await;
        let interfaces = gateway.and(macvlan).map(drop);

        // Forwarding must end before the rules that guard it do.
        let sysctls = self.sysctls.lock().restore();

        // The rules that mask the cluster MAC must remain for as long as the interface exists, and
        // the fence for as long as the addresses do.
        let rules = if interfaces.is_ok() && addresses.is_ok() {
            self.netfilter.remove().await
        } else {
            Ok(())
        };

        [addresses, routes, interfaces, rules, sysctls]
            .into_iter()
            .filter_map(std::result::Result::err)
            .collect()
    }
}

async fn initial_service_interface(links: &Links, name: &str) -> Result<ServiceInterface> {
    let configured = links.service_interface(name).await;
    let parent = links.macvlan_parent(&names().vip_interface).await?;

    // If the service interface was renamed during a previous run, the macvlan's parent is still the
    // right one. Do not fall back to it if the configured interface exists but is down.
    if configured.is_err()
        && let Some(parent) = parent
        && !links.exists(name).await?
    {
        return parent.into_service_interface();
    }
    configured
}

/// Fails if something else uses the agent's interfaces or addresses. Otherwise returns the value
/// for [`Kernel::held_by`].
async fn ensure_no_conflicts(
    links: &Links,
    wanted: &DesiredState,
    service: &ServiceInterface,
    take_over: bool,
) -> Result<Option<[u8; 6]>> {
    links
        .ensure_no_name_conflict(&names().vip_interface)
        .await?;
    links.ensure_no_other_instance(service).await?;

    // A host that already has the VIPs checked for conflicts before adding them, and exiting now
    // would break its connections. A conflict that has appeared since then is reported in the
    // status.
    let has_vips = take_over && links.exists(&names().vip_interface).await?;
    let mut held_by = None;
    if !has_vips {
        ensure_no_local_user(links, wanted).await?;
        held_by = conflict::ensure_no_address_conflict(&with_floating_as_vips(wanted)).await?;

        let addresses = Vec::from_iter(wanted.addresses.iter().map(|entry| entry.address));
        service_addresses::conflicts::ensure_none_on_this_host(&addresses).await?;
        if held_by.is_none() && service.carrier {
            let mut conflicts = service_addresses::conflicts::before_start(wanted).await?;
            if let Some(conflict) = conflicts.pop() {
                return Err(Failure::failed(conflict));
            }
        }
    }

    // Run the same checks on the real servers' network.
    if let Some(gateway) = &wanted.gateway
        && !links.exists(&names().gateway).await?
    {
        links.ensure_no_local_conflict(&gateway.addresses).await?;
        let network = for_gateway(links, wanted, gateway).await?;
        conflict::ensure_no_address_conflict(&network).await?;
    }

    Ok(held_by.map(|mac| mac.0))
}

/// The agent's interfaces before the rules are installed.
struct StartupInterfaces {
    macvlan: Interface,
    gateway: Option<GatewayInterface>,
    /// Whether this run has created the macvlan.
    is_new: bool,
}

impl StartupInterfaces {
    /// Creates or reuses the interfaces, and records in `wanted` what the rules need to know.
    async fn create(
        links: &Links,
        wanted: &mut DesiredState,
        service: &ServiceInterface,
    ) -> Result<Self> {
        // The lock ensures that if two instances start on the same interface at once, the second
        // sees the first.
        let common_lock = lock::Lock::acquire_common();
        let gateway = reconcile_gateway(links, wanted).await?;
        let mac = macvlan_mac(wanted.cluster_mac);
        let created = links
            .ensure_macvlan(&names().vip_interface, service, mac.0)
            .await;
        if created.is_err() {
            let _ = links.remove(&names().gateway).await;
        }
        let (macvlan, is_new) = created?;
        drop(common_lock);

        wanted.indexes = packet_path::indexes(links, service, &macvlan).await?;

        Ok(Self {
            macvlan,
            gateway,
            is_new,
        })
    }

    fn gate(&self) -> Gate {
        let gate = Gate::default();
        gate.set_interfaces(packet_path::managed_indexes(&self.macvlan, &self.gateway));
        gate
    }

    /// Cleans up after the rules could not be installed.
    async fn roll_back(&self, links: &Links, gate: &Gate, vips: &[IpAddr]) {
        // Remove the rules that failed verification. If an interface from a previous run still
        // needs them to mask the cluster MAC, take that interface down instead.
        if self.is_new {
            let _ = links.remove(&names().gateway).await;
            let _ = links.remove(&names().vip_interface).await;
            let _ = netfilter::remove_stale_rules().await;
        } else if let Err(error) = gate.close(vips) {
            tracing::error!("cannot take {} down: {error}", names().vip_interface);
        }
    }
}

/// Creates the real servers' gateway interface, or removes one left by a previous configuration. A
/// new interface stays down until the rules that mask its MAC are installed.
async fn reconcile_gateway(
    links: &Links,
    wanted: &mut DesiredState,
) -> Result<Option<GatewayInterface>> {
    if wanted.gateway.is_some() {
        links.ensure_no_name_conflict(&names().gateway).await?;
    } else {
        links.remove(&names().gateway).await?;
    }

    packet_path::ensure_gateway_interface(links, wanted).await
}

/// Describes what [`clean`] found and removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Whether the macvlan interface and its addresses were removed.
    pub device: bool,
    pub rules: bool,
    /// Descriptions of the services' `addresses` and `routes` that were removed.
    pub addresses: Vec<String>,
    /// Paths of the sysctls that were restored to their previous values.
    pub settings: Vec<String>,
}

/// Removes everything that an agent left behind.
pub async fn clean(run_dir: &Path, warnings: &Warnings) -> Result<Cleaned> {
    let mut sysctls = sysctl::SavedSysctls::load(run_dir, warnings)?;
    let mut service_routes = ServiceRoutes::load(run_dir)?;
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
    let addresses = service_addresses::remove_all(&links, &mut service_routes).await?;

    let settings = if other_instances_exist() {
        Vec::new()
    } else {
        sysctls.paths()
    };
    // Forwarding must end before the rules that guard it do.
    let restored = sysctls.restore();
    let rules = netfilter::remove_stale_rules().await?;
    restored?;

    Ok(Cleaned {
        device,
        rules,
        addresses,
        settings,
    })
}
