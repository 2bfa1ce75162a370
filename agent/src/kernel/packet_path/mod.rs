//! Reconciles a host's packet path, which consists of the service interface, the rules, the
//! sysctls, and the macvlan interface with its addresses. A single function brings all of it from
//! any state to the desired one. It runs at startup, on configuration changes, and whenever another
//! process has changed something.
//!
//! The macvlan is created in the down state and brought up last, once the rules are installed.
//! Otherwise the switch could learn the cluster MAC, and this host could accept other hosts'
//! clients.

mod address_wait;
mod forwarding;
pub(super) mod host_state;
mod loopback_addresses;
mod monitor;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use onemac_core::node::Sources;
use onemac_rules::sysctl::{Sysctl, own_addresses_only};
use onemac_rules::{DesiredState, Gateway, Indexes, MacAddr, joined_group, macvlan_mac};

use self::address_wait::AddressWait;
use super::frames::igmp_mld::Membership;
use super::interfaces::fence::FencedInterface;
use super::interfaces::host_addresses::{self, HostAddress};
use super::interfaces::link::{Interface, Links, ServiceInterface};
use super::monitors::interference::Interference;
use super::monitors::not_routed;
use super::routing::guest_forwarding::GuestForwarding;
use super::routing::routes::{self, Route};
use super::sysctl_cache::SysctlCache;
use super::{Kernel, sysctl};
use crate::config::instance::names;
use crate::observe::conditions::codes::host::{INTERFACE_MISSING, IPV6_UNAVAILABLE};
use crate::observe::conditions::codes::network::{BRIDGE_FILTERED, LRO_ENABLED};
use crate::observe::conditions::{ClientFault, Ipv6Fault, KernelFault};
use crate::util::addresses::IPV6_MTU;
use crate::util::error::Result;

/// How long a standby keeps its local routes after it has lost its own IPv4 address.
const LOST_SOURCE_GRACE: Duration = Duration::from_secs(10);

/// The desired state of the packet path, and the interfaces it was last set up on.
pub(super) struct PacketPath {
    /// The desired rules, for the service interface as of the last check.
    pub wanted: DesiredState,
    /// Name of the service interface in the configuration.
    pub configured_name: String,
    /// The service interface as of the last check.
    pub service: ServiceInterface,
    /// The interfaces for which the rules were last generated.
    pub base: Option<Base>,
    /// Whether the rules have been regenerated since the interface's XDP program was last checked.
    needs_xdp_check: bool,
    /// Whether the rules were just replaced, in which case a later check verifies them.
    pub rules_replaced: bool,
    /// Whether an interface has been removed since the rules were last checked. The kernel may have
    /// deleted its chains, even if it is back and looks the same.
    may_lack_chains: bool,
    /// Whether the path has been torn down and must not be set up again.
    pub torn_down: bool,
    /// Total number of ruleset repairs as of the last check.
    rule_repairs: u64,
    /// The current and former VIPs. Routers send a former one to the cluster MAC for a while.
    known_vips: BTreeSet<IpAddr>,
    interference: Interference,
    membership: Membership,
    guests: GuestForwarding,
    /// Whether the service interface was last left to answer ARP requests for an address on `lo`.
    answers_for_loopback: bool,
    settings: SysctlCache,
    /// The routes that were last installed.
    routes: Option<BTreeSet<Route>>,
    /// When the service interface last had an IPv4 address.
    source_seen_at: Option<Instant>,
    address_wait: AddressWait,
    /// The interfaces that have this agent's version of the fence.
    fenced: Vec<FencedInterface>,
}

/// The interface properties that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Base {
    pub service_index: u32,
    pub service_name: String,
    pub service_mac: MacAddr,
    pub macvlan_index: u32,
    /// MAC address of the interface facing the real servers, and the index of the gateway macvlan
    /// on top of it.
    pub gateway: Option<(MacAddr, u32)>,
}

impl Base {
    pub fn new(
        service: &ServiceInterface,
        macvlan: &Interface,
        gateway: &Option<GatewayInterface>,
    ) -> Self {
        Base {
            service_index: service.index,
            service_name: service.name.clone(),
            service_mac: service.mac,
            macvlan_index: macvlan.index,
            gateway: gateway_identity(gateway),
        }
    }
}

/// The macvlan that has the real servers' gateway addresses, and the interface below it.
pub(super) struct GatewayInterface {
    parent: ServiceInterface,
    macvlan: Interface,
}

/// An interface created by the agent, with its desired settings.
struct ManagedInterface {
    name: &'static str,
    device: Interface,
    mtu: u32,
    addresses: Vec<IpAddr>,
}

/// The state of the packet path, as reported to the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathState {
    /// Whether the path is ready for client traffic, meaning that there is a carrier and everything
    /// is set up.
    pub up: bool,
    /// Whether the service interface has a carrier.
    pub carrier: bool,
    pub index: u32,
    pub mac: [u8; 6],
    /// Current interface name, which may differ from the configured one.
    pub name: String,
}

impl PacketPath {
    /// Describes a path whose rules have just been installed for `base`.
    pub fn new(
        wanted: DesiredState,
        configured_name: String,
        service: ServiceInterface,
        base: Base,
    ) -> Self {
        PacketPath {
            guests: GuestForwarding::new(&wanted),
            wanted,
            configured_name,
            service,
            base: Some(base),
            needs_xdp_check: true,
            rules_replaced: true,
            may_lack_chains: false,
            torn_down: false,
            rule_repairs: 0,
            known_vips: BTreeSet::new(),
            interference: Interference::default(),
            membership: Membership::default(),
            answers_for_loopback: false,
            settings: SysctlCache::default(),
            routes: None,
            source_seen_at: None,
            address_wait: AddressWait::default(),
            fenced: Vec::new(),
        }
    }

    fn state(&self, up: bool) -> PathState {
        PathState {
            up,
            carrier: self.service.carrier,
            index: self.service.index,
            mac: self.service.mac.0,
            name: self.service.name.clone(),
        }
    }
}

impl Kernel {
    /// Brings everything into the desired state and returns a description of each repair.
    pub(super) async fn ensure(&self, path: &mut PacketPath) -> Result<Vec<String>> {
        let found = self.find_service_interface(path).await;
        if found.is_err() && path.may_lack_chains {
            // The macvlan outlives a parent that has moved to another namespace. It must not carry
            // traffic when that returns, because the chains can be restored only afterwards.
            if let Err(error) = self.gate.close(&path.wanted.vips) {
                tracing::warn!("cannot take the macvlan interface down: {error}");
            }
        }

        let service = found?;
        let has_ipv6 = self.check_ipv6(&path.wanted.client_addresses(), &service)?;
        self.check_host_settings(&path.wanted, &service).await?;

        let mut repairs = Vec::new();
        let macvlan = self.ensure_macvlan(path, &service, &mut repairs).await?;
        let gateway = ensure_gateway_interface(&self.links, &mut path.wanted).await?;

        let managed_indexes = managed_indexes(&macvlan, &gateway);
        self.gate.set_interfaces(managed_indexes.clone());
        let floating = path.wanted.floating_addresses();
        let mut host_addresses = self.links.host_addresses(&managed_indexes).await?;
        host_addresses.retain(|own| !floating.contains(&own.address.addr()));

        let masked_as = (!path.wanted.second_mask).then_some(service.mac);
        let to_fence = interfaces_to_fence(&macvlan, masked_as, &gateway);
        let fences = self.ensure_fences(&mut path.fenced, to_fence).await;
        repairs.extend(fences.repairs);
        if fences.lacks_rewrite {
            // Without a base, the rules are regenerated.
            path.wanted.second_mask = true;
            path.base = None;
        }

        self.ensure_rules(path, service, &macvlan, &gateway, &host_addresses)
            .await?;
        self.ensure_xdp(path).await?;

        let interfaces = managed_interfaces(path, macvlan, gateway, has_ipv6);
        let vip_interface = &interfaces[0];

        // An interface whose MTU is too small for IPv6 has no IPv6 sysctls, so the MTU comes first.
        repairs.extend(self.ensure_mtu_and_arp(&interfaces).await?);
        self.update_arp_ignore(path, &host_addresses).await?;
        repairs.extend(self.ensure_sysctls(path, &interfaces, has_ipv6).await?);
        repairs.extend(self.ensure_lro_off(path));
        self.protect_other_interfaces(&host_addresses, path)?;

        repairs.extend(self.ensure_up(&interfaces).await?);
        repairs.extend(self.ensure_multicast_mac(path, vip_interface).await?);
        repairs.extend(self.ensure_addresses(&interfaces).await?);

        path.membership.report(&path.wanted, &path.service);
        self.ensure_routing(path, vip_interface, &host_addresses)
            .await;
        Ok(repairs)
    }

    /// Fails if a setting that the agent leaves to the operator is wrong.
    async fn check_host_settings(
        &self,
        wanted: &DesiredState,
        service: &ServiceInterface,
    ) -> Result<()> {
        if wanted.router {
            sysctl::require_forwarding(&service.name, &wanted.vips)?;
        }

        let outcome = self.check_bridge_filter(wanted, service).await;
        let warning = outcome.as_ref().ok().cloned().flatten();
        self.warnings.set(&BRIDGE_FILTERED, warning);
        outcome.map(drop)
    }

    /// Fails if filtering on the bridge keeps this host from serving, and otherwise returns the
    /// warning about it.
    async fn check_bridge_filter(
        &self,
        wanted: &DesiredState,
        service: &ServiceInterface,
    ) -> Result<Option<KernelFault>> {
        if !wanted.is_relay_mode() {
            return Ok(None);
        }

        let obstacle = *self.bridge_obstacle.lock();
        let filter = self
            .links
            .bridge_filter(service, &wanted.vips, obstacle)
            .await?;
        filter.map_or(Ok(None), |filter| filter.check())
    }

    /// Regenerates the rules if an interface that they refer to has changed, and otherwise verifies
    /// them. Records `service` as the path's service interface.
    async fn ensure_rules(
        &self,
        path: &mut PacketPath,
        service: ServiceInterface,
        macvlan: &Interface,
        gateway: &Option<GatewayInterface>,
        host_addresses: &[HostAddress],
    ) -> Result<()> {
        let base = Base::new(&service, macvlan, gateway);
        if path.base.as_ref() != Some(&base) {
            self.regenerate_rules(path, &service, macvlan).await?;
            path.base = Some(base);
            path.needs_xdp_check = true;
        } else if path.may_lack_chains {
            path.may_lack_chains = false;
            self.netfilter.check_after_interface_removal();
            self.verify_rules(path, &service, host_addresses).await?;
        } else if path.rules_replaced {
            path.rules_replaced = false;
        } else {
            self.verify_rules(path, &service, host_addresses).await?;
        }

        path.service = service;
        Ok(())
    }

    async fn regenerate_rules(
        &self,
        path: &mut PacketPath,
        service: &ServiceInterface,
        macvlan: &Interface,
    ) -> Result<()> {
        self.sysctls
            .lock()
            .rename(&path.wanted.interface, &service.name)?;
        path.wanted.rename_interface(&service.name);
        path.wanted.interface_mac = service.mac;
        path.wanted.indexes = indexes(&self.links, service, macvlan).await?;

        // The base is unknown until the rules have been reinstalled.
        path.base = None;
        path.service = service.clone();

        self.external.send_if_modified(|external| {
            let has_changed = external.service != service.index || external.name != service.name;
            external.service = service.index;
            external.name = service.name.clone();
            has_changed
        });

        self.netfilter
            .rebase(path.wanted.clone(), Sources::new())
            .await
    }

    async fn verify_rules(
        &self,
        path: &mut PacketPath,
        service: &ServiceInterface,
        host_addresses: &[HostAddress],
    ) -> Result<()> {
        let mut rules = self.netfilter.check().await?;
        path.rule_repairs = rules.repairs;
        path.guests.has_guests = rules.has_guests;

        path.known_vips.extend(&path.wanted.vips);
        rules.not_routed.retain(|to| !path.known_vips.contains(to));
        not_routed::update_warning(
            &rules.not_routed,
            host_addresses,
            service.index,
            &self.warnings,
        );

        match rules.refused {
            Some(why) => Err(failed!("the nftables rules are not installed: {why}")),
            None => Ok(()),
        }
    }

    async fn ensure_xdp(&self, path: &mut PacketPath) -> Result<()> {
        // Even with no XDP program to attach, check once for one left by a previous agent.
        if (self.xdp.is_wanted() || path.needs_xdp_check)
            && let Some(device) = self.links.by_index(path.service.index).await?
        {
            self.xdp.ensure(&self.links, &device).await;
            path.needs_xdp_check = false;
        }
        Ok(())
    }

    async fn ensure_mtu_and_arp(&self, interfaces: &[ManagedInterface]) -> Result<Vec<String>> {
        let mut repairs = Vec::new();
        for interface in interfaces {
            let ManagedInterface { name, device, .. } = interface;
            if device.arp && device.mtu == interface.mtu {
                continue;
            }

            let arp = if device.arp { "on" } else { "off" };
            repairs.push(format!("{name} had MTU {} and ARP {arp}", device.mtu));
            self.links
                .set_mtu_and_enable_arp(name, device.index, interface.mtu)
                .await?;
        }
        Ok(repairs)
    }

    async fn ensure_sysctls(
        &self,
        path: &mut PacketPath,
        interfaces: &[ManagedInterface],
        has_ipv6: bool,
    ) -> Result<Vec<String>> {
        let (mut macvlan_settings, mut host_settings) = required_sysctls(&path.wanted, has_ipv6);
        path.guests
            .adjust_sysctls(&mut macvlan_settings, &path.wanted, self.gate.is_fenced())?;
        if path.answers_for_loopback {
            let arp_ignore = own_addresses_only(&path.wanted.interface);
            host_settings.retain(|setting| setting.path != arp_ignore.path);
        }

        // The guard must be in place before forwarding is switched on.
        let forwarding = forwarding::sysctls(&path.wanted).await?;
        self.ensure_forwarding_guard(path, &forwarding).await?;
        host_settings.extend(forwarding);

        // Reading `addr_gen_mode` can busy-wait for a lock, so its value is taken from the
        // interface's attributes.
        let (modes, others): (Vec<_>, Vec<_>) = macvlan_settings
            .iter()
            .chain(&host_settings)
            .partition(|setting| sysctl::is_addr_gen_mode(&setting.path));
        let has_wrong_mode = interfaces
            .iter()
            .any(|interface| has_wrong_addr_gen_mode(interface, &modes));
        if !has_wrong_mode && path.settings.all_satisfied(others) {
            return Ok(Vec::new());
        }

        let mut sysctls = self.sysctls.lock();
        let mut repairs = sysctls.clear_global_overrides(&macvlan_settings)?;
        repairs.extend(sysctls.apply(&host_settings)?);
        // The macvlan's sysctls are removed with it, so they do not need to be restored.
        repairs.extend(sysctl::apply_without_saving(&macvlan_settings)?);
        Ok(repairs)
    }

    /// Merged packets cannot be relayed, and only those for a VIP ever are.
    fn ensure_lro_off(&self, path: &PacketPath) -> Vec<String> {
        let (repairs, fault) = if path.wanted.is_relay_mode() && !path.wanted.vips.is_empty() {
            self.sysctls.lock().disable_lro(&path.service.name)
        } else {
            (Vec::new(), None)
        };
        self.warnings.set(&LRO_ENABLED, fault);
        repairs
    }

    async fn ensure_up(&self, interfaces: &[ManagedInterface]) -> Result<Option<String>> {
        let Some(down) = interfaces.iter().find(|interface| !interface.device.up) else {
            return Ok(None);
        };

        // This does not count as a repair if the agent itself took the interfaces down because the
        // rules were missing.
        let is_repair = !self.gate.is_down();
        self.netfilter.open().await?;
        Ok(is_repair.then(|| format!("{} was down", down.name)))
    }

    async fn ensure_multicast_mac(
        &self,
        path: &PacketPath,
        vip_interface: &ManagedInterface,
    ) -> Result<Option<String>> {
        let cluster_mac = path.wanted.cluster_mac;
        if !cluster_mac.is_multicast() {
            return Ok(None);
        }

        let ManagedInterface { name, device, .. } = vip_interface;
        let was_missing = self
            .links
            .add_multicast_mac(name, device.index, cluster_mac)
            .await?;
        Ok(was_missing.then(|| format!("{name} lacked the multicast address {cluster_mac}")))
    }

    async fn ensure_addresses(&self, interfaces: &[ManagedInterface]) -> Result<Vec<String>> {
        let mut repairs = Vec::new();
        for interface in interfaces {
            let changes = self
                .links
                .set_addresses(interface.name, interface.device.index, &interface.addresses)
                .await?;
            repairs.extend(changes);
        }
        Ok(repairs)
    }

    /// Installs the routes of the VIPs, and the route and neighbour entries that guests need.
    async fn ensure_routing(
        &self,
        path: &mut PacketPath,
        vip_interface: &ManagedInterface,
        host_addresses: &[HostAddress],
    ) {
        let sources = host_addresses::sources(host_addresses, path.service.index);

        // systemd-networkd removes the host's address for a moment when it restarts. With the old
        // routes, a standby's local clients fail meanwhile, instead of reaching its own server.
        let is_recent = path
            .source_seen_at
            .is_some_and(|at| at.elapsed() < LOST_SOURCE_GRACE);
        if sources.iter().any(IpAddr::is_ipv4) {
            path.source_seen_at = Some(Instant::now());
        } else if is_recent && self.netfilter.fenced.borrow().is_standby {
            return;
        }

        let mut wanted = routes::desired_routes(
            &vip_interface.addresses,
            &path.wanted.prefixes,
            &sources,
            &path.service,
            vip_interface.device.index,
        );

        if path.guests.is_needed(&path.wanted) {
            self.links.refresh_vip_neighbours(&path.wanted).await;
            wanted.insert(routes::for_guests(path.service.index));
        }

        self.ensure_routes(&mut path.routes, wanted).await;
    }

    /// Applies the sysctls that depend on other interfaces' addresses. Those addresses can change
    /// at any time, so this does not count as a repair.
    fn protect_other_interfaces(&self, own: &[HostAddress], path: &PacketPath) -> Result<()> {
        let sources = host_addresses::source_settings(own, &path.wanted.vips);
        let mut sysctls = self.sysctls.lock();
        sysctls.release("use_oif_addrs_only", &sources)?;
        sysctls.apply(&sources)?;

        let arp_settings = host_addresses::arp_settings(own, &path.wanted.vips, path.service.index);
        sysctls.apply(&arp_settings)?;
        Ok(())
    }

    /// Returns `false` if there is an IPv6 client address but the service interface cannot use IPv6.
    /// Such a host continues with IPv4 only, and other hosts take over its slices if IPv6 clients
    /// can reach them.
    fn check_ipv6(&self, vips: &[IpAddr], service: &ServiceInterface) -> Result<bool> {
        let fault = ipv6_problem(service);
        let lacks_ipv6 = fault.is_some() && vips.iter().any(IpAddr::is_ipv6);
        self.lacks_ipv6.store(lacks_ipv6, Ordering::Relaxed);

        if lacks_ipv6 && let Some(fault) = fault {
            if !vips.iter().any(IpAddr::is_ipv4) {
                return Err(failed!("{fault}"));
            }
            self.warnings.raise(ClientFault::Ipv6Unavailable(fault));
            return Ok(false);
        }

        self.warnings.clear(&IPV6_UNAVAILABLE);
        Ok(true)
    }

    /// Finds the service interface, even if it was renamed. If it was deleted, falls back to the
    /// interface with the configured name.
    async fn find_service_interface(&self, path: &PacketPath) -> Result<ServiceInterface> {
        let before = &path.service;
        let mut device = self.links.by_index(before.index).await?;
        for name in [&path.configured_name, &before.name] {
            if device.is_none() {
                device = self.links.by_name(name).await?;
            }
        }
        let Some(device) = device else {
            return Err(failed!(
                "service interface {} has disappeared; this host rejoins automatically when it is \
                 back",
                before.name
            ));
        };

        let is_renamed = device.name != path.configured_name;
        let fault = is_renamed.then(|| KernelFault::InterfaceRenamed {
            configured: path.configured_name.clone(),
            name: device.name.clone(),
        });
        self.warnings.set(&INTERFACE_MISSING, fault);

        device.into_service_interface()
    }

    async fn ensure_macvlan(
        &self,
        path: &PacketPath,
        service: &ServiceInterface,
        repairs: &mut Vec<String>,
    ) -> Result<Interface> {
        let mac = macvlan_mac(path.wanted.cluster_mac);

        // Look for the known macvlan by its index, so that it is replaced if it has been renamed.
        if let Some(base) = &path.base
            && let Some(found) = self.links.by_index(base.macvlan_index).await?
            && found.macvlan_on.is_some()
            && found.mac == Some(mac)
        {
            if found.macvlan_on == Some(service.index) && found.name == names().vip_interface {
                return Ok(found);
            }
            self.links.remove(&found.name).await?;
        }

        let (device, is_new) = self
            .links
            .ensure_macvlan(&names().vip_interface, service, mac.0)
            .await?;
        if is_new {
            repairs.push(format!("{} was missing", names().vip_interface));
        }
        Ok(device)
    }

    /// Returns the state of the path immediately after setup.
    pub async fn path_state(&self) -> PathState {
        let path = self.path.lock().await;
        path.state(path.service.carrier)
    }
}

/// Returns the reason why the service interface cannot use IPv6, if any. Its settings matter
/// because VIP packets arrive through it.
fn ipv6_problem(ServiceInterface { name, mtu, .. }: &ServiceInterface) -> Option<Ipv6Fault> {
    let disable_ipv6 = sysctl::read(&format!("net/ipv6/conf/{name}/disable_ipv6"));
    let interface = name.clone();

    // The kernel disables IPv6 on an interface with a smaller MTU (RFC 8200, 5).
    if *mtu < IPV6_MTU {
        return Some(Ipv6Fault::SmallMtu {
            interface,
            mtu: *mtu,
        });
    }

    let is_disabled = match disable_ipv6 {
        Ok(value) => value == 1,
        // The directory is missing if the kernel was started with `ipv6.disable=1`.
        Err(_) => !Path::new("/proc/sys/net/ipv6").exists(),
    };
    is_disabled.then_some(Ipv6Fault::Disabled { interface })
}

/// Returns the agent's interfaces with their desired settings. The one with the VIPs comes first.
fn managed_interfaces(
    path: &PacketPath,
    macvlan: Interface,
    gateway: Option<GatewayInterface>,
    has_ipv6: bool,
) -> Vec<ManagedInterface> {
    let mut addresses = addresses(&path.wanted);
    addresses.retain(|address| has_ipv6 || address.is_ipv4());
    let mut interfaces = vec![ManagedInterface {
        name: &names().vip_interface,
        device: macvlan,
        mtu: path.service.mtu,
        addresses,
    }];

    if let Some(gateway) = gateway
        && let Some(wanted) = &path.wanted.gateway
    {
        interfaces.push(ManagedInterface {
            name: &names().gateway,
            device: gateway.macvlan,
            mtu: gateway.parent.mtu,
            addresses: wanted.addresses.clone(),
        });
    }
    interfaces
}

/// Whether the interface generates a link-local address although one of `modes` turns that off.
fn has_wrong_addr_gen_mode(interface: &ManagedInterface, modes: &[&Sysctl]) -> bool {
    let mut path_parts = modes.iter().flat_map(|mode| mode.path.split('/'));
    interface.device.generates_link_local && path_parts.any(|part| part == interface.name)
}

/// Creates the real servers' gateway macvlan in the down state, or reuses the existing one. Returns
/// the parent interface and the macvlan.
pub(super) async fn ensure_gateway_interface(
    links: &Links,
    wanted: &mut DesiredState,
) -> Result<Option<GatewayInterface>> {
    let Some(gateway) = &mut wanted.gateway else {
        return Ok(None);
    };

    let parent = real_server_interface(links, gateway).await?;
    gateway.interface_mac = parent.mac;

    let (macvlan, _) = links
        .ensure_macvlan(&names().gateway, &parent, gateway.mac.0)
        .await?;
    Ok(Some(GatewayInterface { parent, macvlan }))
}

/// Returns the interface that faces this gateway's real servers.
pub(super) async fn real_server_interface(
    links: &Links,
    gateway: &Gateway,
) -> Result<ServiceInterface> {
    match links.by_name(&gateway.interface).await? {
        Some(device) => device.into_service_interface(),
        None => Err(failed!(
            "there is no interface {} on this host, but `gateway` in the config file names it as \
             the interface of the real servers",
            gateway.interface
        )),
    }
}

/// Returns the indexes of the interfaces to which the rules send frames.
pub(super) async fn indexes(
    links: &Links,
    service: &ServiceInterface,
    macvlan: &Interface,
) -> Result<Indexes> {
    let is_bridged = links.is_bridged(service.index).await?;
    Ok(Indexes {
        interface: service.index,
        macvlan_on_bridge: is_bridged.then_some(macvlan.index),
        macvlan: macvlan.index,
    })
}

/// Returns the gateway properties that the rules depend on.
pub(super) fn gateway_identity(gateway: &Option<GatewayInterface>) -> Option<(MacAddr, u32)> {
    let gateway = gateway.as_ref()?;
    Some((gateway.parent.mac, gateway.macvlan.index))
}

/// Returns the indexes of the interfaces that the agent created.
pub(super) fn managed_indexes(macvlan: &Interface, gateway: &Option<GatewayInterface>) -> Vec<u32> {
    let mut indexes = vec![macvlan.index];
    if let Some(gateway) = gateway {
        indexes.push(gateway.macvlan.index);
    }
    indexes
}

/// Describes the interfaces that the agent created. A gateway's always has a chain that masks it.
fn interfaces_to_fence(
    macvlan: &Interface,
    masked_as: Option<MacAddr>,
    gateway: &Option<GatewayInterface>,
) -> Vec<FencedInterface> {
    let describe = |interface: &Interface, masked_as| {
        Some(FencedInterface {
            index: interface.index,
            mac: interface.mac?,
            masked_as,
        })
    };

    let mut interfaces = Vec::from_iter(describe(macvlan, masked_as));
    if let Some(gateway) = gateway {
        interfaces.extend(describe(&gateway.macvlan, None));
    }
    interfaces
}

/// Returns the macvlan's addresses, which are the VIPs plus the cluster's multicast group, if any.
pub(super) fn addresses(wanted: &DesiredState) -> Vec<IpAddr> {
    wanted
        .vips
        .iter()
        .copied()
        .chain(joined_group(wanted.cluster_mac).map(IpAddr::V4))
        .collect()
}

/// Returns two lists of sysctls: those of the interfaces that the agent created, and those of their
/// parent interfaces and the host.
fn required_sysctls(wanted: &DesiredState, has_ipv6: bool) -> (Vec<Sysctl>, Vec<Sysctl>) {
    let settings = onemac_rules::sysctl::required_for(wanted, has_ipv6);
    settings.into_iter().partition(is_on_managed_interface)
}

fn is_on_managed_interface(setting: &Sysctl) -> bool {
    [&names().vip_interface, &names().gateway]
        .iter()
        .any(|name| setting.path.contains(&format!("/{name}/")))
}
