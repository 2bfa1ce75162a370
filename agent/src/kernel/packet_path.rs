//! Reconciles a host's packet path, which consists of the service interface, the rules, the
//! sysctls, and the macvlan interface with its addresses. A single function brings all of it from
//! any state to the desired one. It runs at startup, on configuration changes, and whenever another
//! process has changed something.
//!
//! The macvlan is created in the down state and brought up last, once the rules are installed.
//! Otherwise the switch could learn the cluster MAC, and this host could accept other hosts'
//! clients.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use onemac_core::node::Sources;
use onemac_rules::sysctl::Sysctl;
use onemac_rules::{
    DesiredState, Gateway, Indexes, MacAddr, RealServer, ServerLocation, joined_group, macvlan_mac,
};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::guest_forwarding::GuestForwarding;
use super::host_addresses::{self, HostAddress};
use super::interference::Interference;
use super::link::{Events, Interface, Links, ServiceInterface};
use super::membership::Membership;
use super::routes::{self, Route};
use super::sysctl_cache::SysctlCache;
use super::{Kernel, conntrack, not_routed, sysctl};
use crate::config::instance::names;
use crate::observe::conditions::codes::host::{INTERFACE_MISSING, IPV6_UNAVAILABLE};
use crate::observe::conditions::codes::network::{DATA_PATH_DOWN, LRO_ENABLED};
use crate::observe::conditions::{ClientFault, Ipv6Fault, KernelFault};
use crate::observe::events::{Kind, NewEvent};
use crate::util::addresses::IPV6_MTU;
use crate::util::error::Result;

/// Interval between full checks. Notifications alone are not enough, because the kernel sends none
/// for sysctl changes and others can be lost.
const INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a check, after which the kernel's reply is considered lost.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The desired state of the packet path, and the interfaces it was last set up on.
pub(super) struct PacketPath {
    /// The desired rules, for the service interface as of the last check.
    pub wanted: DesiredState,
    /// Name of the service interface in the configuration.
    pub configured_name: String,
    /// The service interface as of the last check.
    pub service: ServiceInterface,
    /// The interfaces for which the rules were last generated.
    pub based: Option<Base>,
    /// Whether the rules have been regenerated since the interface's XDP program was last checked.
    remade: bool,
    /// Whether the rules were just replaced, in which case the netfilter thread verifies them on
    /// its own.
    pub replaced: bool,
    /// Whether the path has been torn down and must not be set up again.
    pub torn_down: bool,
    /// Total number of ruleset repairs as of the last check.
    rule_repairs: u64,
    interference: Interference,
    membership: Membership,
    guests: GuestForwarding,
    settings: SysctlCache,
    /// The routes that were last installed.
    routes: Option<BTreeSet<Route>>,
    /// Indexes of the interfaces that have this agent's version of the fence.
    fenced: Vec<u32>,
}

/// The interface properties that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Base {
    /// Index, name and MAC address of the service interface.
    pub service: (u32, String, MacAddr),
    /// Index of the macvlan interface.
    pub shared: u32,
    /// MAC address of the interface facing the real servers, and the index of the gateway macvlan
    /// on top of it.
    pub gateway: Option<(MacAddr, u32)>,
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
    pub fn new(wanted: DesiredState, configured_name: String, service: ServiceInterface) -> Self {
        PacketPath {
            guests: GuestForwarding::new(&wanted),
            wanted,
            configured_name,
            service,
            based: None,
            remade: false,
            replaced: false,
            torn_down: false,
            rule_repairs: 0,
            interference: Interference::default(),
            membership: Membership::default(),
            settings: SysctlCache::default(),
            routes: None,
            fenced: Vec::new(),
        }
    }

    fn state(&self, up: bool) -> PathState {
        let ServiceInterface {
            index,
            mac,
            name,
            carrier,
            ..
        } = &self.service;
        PathState {
            up,
            carrier: *carrier,
            index: *index,
            mac: mac.0,
            name: name.clone(),
        }
    }
}

impl Kernel {
    /// Brings everything into the desired state and returns a description of each repair.
    pub(super) async fn ensure(&self, path: &mut PacketPath) -> Result<Vec<String>> {
        let mut repairs = Vec::new();
        let service = self.find_service_interface(path).await?;
        let takes_v6 = self.check_ipv6(&path.wanted.vips, &service)?;
        if path.wanted.router {
            sysctl::require_forwarding(&service.name, &path.wanted.vips)?;
        }
        if path.wanted.is_relay_mode() && self.links.is_bridged(service.index).await? {
            sysctl::require_no_bridge_netfilter(&service.name, &path.wanted.vips)?;
        }
        let shared = self.ensure_macvlan(path, &service, &mut repairs).await?;
        let gateway = ensure_gateway_interface(&self.links, &mut path.wanted).await?;
        let made = indices(&shared, &gateway);
        self.gate.set_interfaces(made.clone());
        let own = self.links.host_addresses(&made).await?;
        let macs = [
            shared.mac,
            gateway.as_ref().and_then(|(_, device)| device.mac),
        ];
        self.ensure_fences(
            &mut path.fenced,
            made.into_iter().zip(macs.into_iter().flatten()).collect(),
            &mut repairs,
        )
        .await;
        let base = Base {
            service: (service.index, service.name.clone(), service.mac),
            shared: shared.index,
            gateway: gateway_identity(&gateway),
        };
        if path.based.as_ref() != Some(&base) {
            self.sysctls
                .lock()
                .rename(&path.wanted.interface, &service.name)?;
            (path.wanted.interface, path.wanted.interface_mac) =
                (service.name.clone(), service.mac);
            path.wanted.indexes = indexes(&self.links, &service, &shared).await?;
            // The base is unknown until the rules have been reinstalled.
            path.based = None;
            path.service = service.clone();
            self.outside.send_if_modified(|outside| {
                let before = (outside.service, outside.name.clone());
                (outside.service, outside.name) = (service.index, service.name.clone());
                before != (outside.service, outside.name.clone())
            });
            self.netfilter
                .rebase(path.wanted.clone(), Sources::new())
                .await?;
            path.based = Some(base);
            path.remade = true;
        } else if !std::mem::take(&mut path.replaced) {
            let rules = self.netfilter.check().await?;
            path.rule_repairs = rules.repairs;
            path.guests.has_guests = rules.has_guests;
            not_routed::update_warning(&rules.not_routed, &own, service.index, &self.warnings);
            if let Some(why) = rules.refused {
                return Err(failed!("the nftables rules are not installed: {why}"));
            }
        }
        path.service = service;
        // Even with no XDP program to attach, check once for one left by a previous agent.
        if (self.xdp.is_wanted() || path.remade)
            && let Some(device) = self.links.by_index(path.service.index).await?
        {
            self.xdp.ensure(&self.links, &device).await;
            path.remade = false;
        }
        let index = shared.index;
        let (mtu, mut held) = (path.service.mtu, addresses(&path.wanted));
        held.retain(|address| takes_v6 || address.is_ipv4());
        let mut all = vec![ManagedInterface {
            name: &names().vip_interface,
            device: shared,
            mtu,
            addresses: held,
        }];
        if let Some(((on, device), wanted)) = gateway.zip(path.wanted.gateway.as_ref()) {
            all.push(ManagedInterface {
                name: &names().gateway,
                device,
                mtu: on.mtu,
                addresses: wanted.addresses.clone(),
            });
        }
        for ManagedInterface {
            name, device, mtu, ..
        } in &all
        {
            if !device.arp || device.mtu != *mtu {
                let arp = if device.arp { "on" } else { "off" };
                repairs.push(format!("{name} had MTU {} and ARP {arp}", device.mtu));
                // Set the MTU first, because an interface whose MTU is too small for IPv6 has no
                // IPv6 sysctls.
                self.links
                    .set_mtu_and_enable_arp(name, device.index, *mtu)
                    .await?;
            }
        }
        let (mut of_shared, mut of_service) = settings(&path.wanted, takes_v6);
        path.guests
            .adjust_sysctls(&mut of_shared, &path.wanted, self.gate.is_fenced())?;
        of_service.extend(forwarding(&path.wanted).await?);
        // Reading `addr_gen_mode` can busy-wait for a lock, so its value is taken from the
        // interface's attributes.
        let (modes, others): (Vec<_>, Vec<_>) = of_shared
            .iter()
            .chain(&of_service)
            .partition(|it| sysctl::is_addr_gen_mode(&it.path));
        let has_wrong_mode = |it: &ManagedInterface| {
            it.device.generates_link_local
                && modes
                    .iter()
                    .any(|mode| mode.path.split('/').any(|part| part == it.name))
        };
        if all.iter().any(has_wrong_mode) || !path.settings.all_satisfied(others) {
            let mut sysctls = self.sysctls.lock();
            repairs.extend(sysctls.clear_global_overrides(&of_shared)?);
            repairs.extend(sysctls.apply(&of_service)?);
            // The macvlan's sysctls are removed with it, so they do not need to be restored.
            repairs.extend(sysctl::apply_without_saving(&of_shared)?);
        }
        if path.wanted.is_relay_mode() {
            let (changes, fault) = self.sysctls.lock().disable_lro(&path.service.name);
            repairs.extend(changes);
            self.warnings.set(&LRO_ENABLED, fault);
        }
        self.protect_other_interfaces(&own, path)?;
        if let Some(made) = all.iter().find(|made| !made.device.up) {
            // This does not count as a repair if the agent itself took the interfaces down because
            // the rules were missing.
            if !self.gate.is_down() {
                repairs.push(format!("{} was down", made.name));
            }
            self.netfilter.open().await?;
        }
        let cluster_mac = path.wanted.cluster_mac;
        if cluster_mac.is_multicast()
            && self
                .links
                .add_multicast_mac(&names().vip_interface, index, cluster_mac)
                .await?
        {
            repairs.push(format!(
                "{} lacked the multicast address {cluster_mac}",
                names().vip_interface
            ));
        }
        for ManagedInterface {
            name,
            device,
            addresses,
            ..
        } in &all
        {
            repairs.extend(
                self.links
                    .set_addresses(name, device.index, addresses)
                    .await?,
            );
        }
        path.membership.report(&path.wanted, &path.service);
        let sources = host_addresses::sources(&own, path.service.index);
        let mut wanted = routes::desired_routes(
            &all[0].addresses,
            &path.wanted.prefixes,
            &sources,
            &path.service,
            index,
        );
        if path.guests.is_needed(&path.wanted) {
            self.links.refresh_vip_neighbours(&path.wanted).await;
            wanted.insert(routes::for_guests(path.service.index));
        }
        self.ensure_routes(&mut path.routes, wanted).await;
        Ok(repairs)
    }

    /// Applies the sysctls that depend on other interfaces' addresses. Those addresses can change
    /// at any time, so this does not count as a repair.
    fn protect_other_interfaces(&self, own: &[HostAddress], path: &PacketPath) -> Result<()> {
        let sources = host_addresses::source_settings(own, &path.wanted.vips);
        let mut sysctls = self.sysctls.lock();
        sysctls.release("use_oif_addrs_only", &sources)?;
        sysctls.apply(&sources)?;
        sysctls
            .apply(&host_addresses::arp_settings(
                own,
                &path.wanted.vips,
                path.service.index,
            ))
            .map(drop)
    }

    /// Returns `false` if there is an IPv6 VIP but the service interface cannot use IPv6. Such a
    /// host continues with IPv4 only, and other hosts take over its slices if IPv6 clients can
    /// reach them.
    fn check_ipv6(&self, vips: &[IpAddr], service: &ServiceInterface) -> Result<bool> {
        let refused = ipv6_problem(service).filter(|_| vips.iter().any(IpAddr::is_ipv6));
        self.lacks_ipv6.store(refused.is_some(), Ordering::Relaxed);
        match refused {
            None => self.warnings.clear(&IPV6_UNAVAILABLE),
            Some(fault) if vips.iter().any(IpAddr::is_ipv4) => {
                self.warnings.raise(ClientFault::Ipv6Unavailable(fault));
                return Ok(false);
            }
            Some(fault) => return Err(failed!("{fault}")),
        }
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
        let (named, name) = (&path.configured_name, &device.name);
        let fault = (name != named).then(|| KernelFault::InterfaceRenamed {
            configured: named.clone(),
            name: name.clone(),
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
        if let Some(Base { shared, .. }) = path.based
            && let Some(found) = self.links.by_index(shared).await?
            && found.macvlan_on.is_some()
            && found.mac == Some(mac)
        {
            if found.macvlan_on == Some(service.index) && found.name == names().vip_interface {
                return Ok(found);
            }
            self.links.remove(&found.name).await?;
        }
        let (device, new) = self
            .links
            .ensure_macvlan(&names().vip_interface, service, mac.0)
            .await?;
        if new {
            repairs.push(format!("{} was missing", names().vip_interface));
        }
        Ok(device)
    }

    /// Spawns a task that keeps checking the packet path until it is torn down or the receiver is
    /// dropped.
    pub fn spawn_monitor(self: &Arc<Self>, first: PathState) -> watch::Receiver<PathState> {
        let (state_sender, state) = watch::channel(first);
        let kernel = Arc::clone(self);
        self.links.runtime.spawn(async move {
            let mut events = None;
            let mut tick = tokio::time::interval(INTERVAL);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let interest = {
                    let path = kernel.path.lock().await;
                    let shared = path.based.as_ref().map_or(0, |base| base.shared);
                    (!path.interference.on)
                        .then(|| ([path.service.index, shared], path.configured_name.clone()))
                };
                if interest.is_none() {
                    // Unsubscribe, because an unread queue would grow without bound.
                    events = None;
                }
                let (of, named) = interest.clone().unwrap_or_default();
                let watched = [named.as_str(), &names().vip_interface];
                tokio::select! {
                    _ = tick.tick() => {}
                    goes_on = wait_for_change(&mut events, &of, &watched), if interest.is_some() => {
                        if !goes_on {
                            // The socket has failed and notifications may have been lost. The next
                            // check opens a new one.
                            events = None;
                            tick.tick().await;
                        }
                    }
                    () = kernel.netfilter.state_changed() => {}
                }
                if events.is_none() && interest.is_some() {
                    events = Events::open().inspect_err(|error| tracing::warn!("{error}")).ok();
                }
                let Some(now) = kernel.maintain().await else { return };
                state_sender.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
                if state_sender.is_closed() {
                    return;
                }
            }
        });
        state
    }

    /// Checks everything once and repairs what it can. Returns `None` if the path has been torn
    /// down.
    async fn maintain(&self) -> Option<PathState> {
        let mut path = self.path.lock().await;
        if path.torn_down {
            return None;
        }
        let mut outcome = self.ensure_with_retry(&mut path).await;
        if outcome.is_err() {
            // A concurrent change by another process may have made the kernel's reply inconsistent,
            // or the netlink connection may have failed permanently. Reconnect and retry once.
            self.reconnect();
            outcome = self.ensure_with_retry(&mut path).await;
        }
        self.reverse_path.check(&self.warnings);
        conntrack::check_usage(conntrack::table(), &self.warnings);
        let had_interference = path.interference.on;
        match &outcome {
            Ok(repairs) => {
                self.warnings.clear(&DATA_PATH_DOWN);
                if !repairs.is_empty() && !had_interference {
                    let what = format!(
                        "the agent restored what another program had changed: {}",
                        repairs.join(", ")
                    );
                    self.warnings
                        .events()
                        .emit(NewEvent::warning(Kind::Repaired, what));
                }
                let rules = path.rule_repairs;
                self.track_interference(
                    &mut path.interference,
                    !repairs.is_empty(),
                    rules,
                    repairs.first(),
                );
            }
            Err(error) => self.warnings.raise(KernelFault::PacketPathFailed {
                error: error.to_string(),
            }),
        }
        let up = outcome.is_ok() && path.service.carrier && !path.interference.on;
        Some(path.state(up))
    }

    /// Calls [`Self::ensure`] and retries whenever the kernel does not reply in time. That happens
    /// if the reply is lost or another process holds the kernel's lock, which does not affect this
    /// host's traffic.
    pub(super) async fn ensure_with_retry(&self, path: &mut PacketPath) -> Result<Vec<String>> {
        loop {
            if let Ok(outcome) = tokio::time::timeout(CHECK_TIMEOUT, self.ensure(path)).await {
                return outcome;
            }
            tracing::warn!(
                "the kernel has not replied to a netlink request for {} s; retrying",
                CHECK_TIMEOUT.as_secs()
            );
            self.reconnect();
        }
    }

    /// Opens a new netlink connection, keeping the old one if that fails.
    fn reconnect(&self) {
        if let Err(error) = self.links.reconnect() {
            tracing::warn!("{error}");
        }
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
    let setting = format!("net/ipv6/conf/{name}/disable_ipv6");
    match sysctl::read(&setting) {
        // The kernel disables IPv6 on an interface with a smaller MTU (RFC 8200, 5).
        _ if *mtu < IPV6_MTU => Some(Ipv6Fault::SmallMtu {
            interface: name.clone(),
            mtu: *mtu,
        }),
        Ok(1) => Some(Ipv6Fault::Disabled {
            interface: name.clone(),
        }),
        // The kernel was started with `ipv6.disable=1`.
        Err(_) if !Path::new("/proc/sys/net/ipv6").exists() => Some(Ipv6Fault::Disabled {
            interface: name.clone(),
        }),
        _ => None,
    }
}

async fn wait_for_change(events: &mut Option<Events>, of: &[u32], named: &[&str]) -> bool {
    match events {
        Some(events) => events.wait_for_change(of, named).await,
        None => std::future::pending().await,
    }
}

/// Creates the real servers' gateway macvlan in the down state, or reuses the existing one. Returns
/// the parent interface and the macvlan.
pub(super) async fn ensure_gateway_interface(
    links: &Links,
    wanted: &mut DesiredState,
) -> Result<Option<(ServiceInterface, Interface)>> {
    let Some(gateway) = &mut wanted.gateway else {
        return Ok(None);
    };
    let on = real_server_interface(links, gateway).await?;
    gateway.interface_mac = on.mac;
    let (device, _) = links
        .ensure_macvlan(&names().gateway, &on, gateway.mac.0)
        .await?;
    Ok(Some((on, device)))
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
    shared: &Interface,
) -> Result<Indexes> {
    let macvlan_on_bridge = links
        .is_bridged(service.index)
        .await?
        .then_some(shared.index);
    Ok(Indexes {
        interface: service.index,
        macvlan_on_bridge,
        macvlan: shared.index,
    })
}

/// Returns the gateway properties that the rules depend on.
pub(super) fn gateway_identity(
    gateway: &Option<(ServiceInterface, Interface)>,
) -> Option<(MacAddr, u32)> {
    gateway.as_ref().map(|(on, device)| (on.mac, device.index))
}

/// Returns the indices of the interfaces that the agent created.
pub(super) fn indices(
    shared: &Interface,
    gateway: &Option<(ServiceInterface, Interface)>,
) -> Vec<u32> {
    [shared]
        .into_iter()
        .chain(gateway.iter().map(|(_, device)| device))
        .map(|device| device.index)
        .collect()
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

/// Returns the sysctls that the host needs to DNAT traffic to real servers, if it does so.
async fn forwarding(wanted: &DesiredState) -> Result<Vec<Sysctl>> {
    let servers = wanted.forwards.iter().flat_map(|forward| &forward.servers);
    let address = |server: &RealServer| match server.at {
        ServerLocation::Address { address, .. } => Some(address),
        _ => None,
    };
    let servers: BTreeSet<IpAddr> = servers.filter_map(address).collect();
    if servers.is_empty() {
        return Ok(Vec::new());
    }
    let has = |v4: bool| servers.iter().any(|server| server.is_ipv4() == v4);
    let (has_v4, has_v6) = (has(true), has(false));
    let mut devices = super::route_lookup::egress_interfaces(servers).await?;
    devices.insert(wanted.interface.clone());
    Ok(onemac_rules::sysctl::forwarding(
        devices.iter().map(String::as_str),
        has_v4,
        has_v6,
    ))
}

/// Returns two lists of sysctls: those of the interfaces that the agent created, and those of their
/// parent interfaces and the host.
fn settings(wanted: &DesiredState, takes_v6: bool) -> (Vec<Sysctl>, Vec<Sysctl>) {
    let of_made = |path: &str| {
        [&names().vip_interface, &names().gateway]
            .iter()
            .any(|device| path.contains(&format!("/{device}/")))
    };
    onemac_rules::sysctl::required_for(wanted, takes_v6)
        .into_iter()
        .partition(|s| of_made(&s.path))
}
