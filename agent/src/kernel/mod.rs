//! The kernel's side of a host: the shared device, its addresses, the rules, the settings.
//!
//! The switch must never learn the cluster MAC, so the rules stand before the device comes up and are removed after it is gone.
//! [`netfilter`] has a thread of its own for the rules; [`link`] makes the device, [`sysctl`] the settings; [`conflict`] asks on
//! the wire whether another machine has the addresses. One function of `packet_path` creates all of this and repairs it.

pub mod addresses;
pub mod conflict;
pub mod conntrack;
mod cut;
pub mod device_modes;
pub mod discovery;
pub mod ethtool;
mod fence;
pub mod frame_watch;
mod gate;
mod guests;
mod host_addresses;
pub mod inside;
mod legacy_routing;
pub mod link;
pub mod lock;
mod membership;
pub mod netfilter;
mod not_routed;
mod open_settings;
pub mod packet;
pub mod packet_filter;
mod packet_path;
mod reverse_path;
mod routes;
pub mod rtnl;
pub mod sysctl;
pub mod trial;
pub mod way_back;
pub mod xdp;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use onemac_core::node::Sources;
use onemac_core::sight::IpVersion;
use onemac_rules::{Gateway, Wanted, shared_device_mac};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use self::fence::Fence;
use self::gate::Gate;
use self::link::{Device, Links, ServiceDevice};
pub use self::netfilter::Leftover;
use self::netfilter::{Committed, Netfilter, Shared};
use self::packet_path::PacketPath;
pub use self::packet_path::{IPV6_MTU, PathState};
use self::reverse_path::ReversePath;
pub use self::rtnl::host_prefix;
use self::way_back::WayBack;
use crate::config::instance::{has_others, names};
use crate::observe::warnings::Warnings;
use crate::util::error::{Failure, Result};

/// Devices, rules and settings that an agent has made in the kernel.
pub struct Kernel {
    pub links: Links,
    pub netfilter: Netfilter,
    sysctls: Mutex<sysctl::Changed>,
    gate: Gate,
    pub xdp: xdp::Front,
    path: tokio::sync::Mutex<PacketPath>,
    /// Devices and addresses to which an inside device must have no connection.
    outside: watch::Sender<inside::Outside>,
    reverse_path: ReversePath,
    pub way_back: WayBack,
    /// Whether the service device does not take the IPv6 of a shared address.
    lacks_ipv6: AtomicBool,
    pub warnings: Warnings,
    /// MAC address of the machine that answered for a shared address with the cluster MAC when this agent started.
    pub held_by: Option<[u8; 6]>,
}

/// Describes in a sentence the other device of this host, or the machine outside the cluster, that has a shared address.
pub async fn other_holder(links: &Links, wanted: &Wanted) -> Result<Option<String>> {
    match links.foreign_holder(&wanted.vips).await? {
        None => conflict::other_machine(wanted).await,
        device => Ok(device),
    }
}

/// Returns `wanted` with the addresses of the real servers' gateway as shared addresses, on the servers' device.
async fn servers_side(links: &Links, wanted: &Wanted, gateway: &Gateway) -> Result<Wanted> {
    let on = packet_path::servers_device(links, gateway).await?;
    let (vips, cluster_mac) = (gateway.addresses.clone(), gateway.mac);
    Ok(Wanted { device: on.name, device_mac: on.mac, vips, cluster_mac, ..wanted.clone() })
}

impl Kernel {
    /// Creates everything that `wanted` needs. With `take_over`, the slice states of an earlier run stay in force for the rest of
    /// their lease; otherwise the kernel accepts nothing yet.
    ///
    /// `hosts` are the hosts' own addresses. The queue reports later changes. After an error everything created is removed again.
    pub async fn bring_up(
        wanted: Wanted,
        xdp: xdp::Mode,
        run_dir: &Path,
        take_over: bool,
        hosts: &[IpAddr],
        warnings: Warnings,
    ) -> Result<(Self, Leftover, mpsc::UnboundedReceiver<Committed>)> {
        let links = Links::open()?;
        let named = wanted.device.clone();
        let service = links.service_device(&named).await;
        // The service device was renamed while an earlier run served: the one below the shared device is still right. A named
        // device that exists but is down is no reason to take another.
        let service = match (service, links.below(&names().shared).await?) {
            (Err(_), Some(device)) if !links.exists(&named).await? => device.service(),
            (service, _) => service,
        }?;
        let wanted = Wanted { device: service.name.clone(), device_mac: service.mac, ..wanted };
        links.refuse_foreign_device(&names().shared).await?;
        links.refuse_other_instance(&service).await?;
        // A host that already has the addresses asked before it took them. Ending now would break its connections; the status
        // reports a machine that has taken an address since.
        let mut held_by = None;
        if !take_over || !links.exists(&names().shared).await? {
            links.refuse_foreign_holders(&wanted.vips).await?;
            held_by = conflict::refuse_address_conflict(&wanted).await?.map(|mac| mac.0);
        }

        if let Some(gateway) = &wanted.gateway
            && !links.exists(&names().gateway).await?
        {
            // The same checks on the servers' side.
            links.refuse_foreign_holders(&gateway.addresses).await?;
            conflict::refuse_address_conflict(&servers_side(&links, &wanted, gateway).await?).await?;
        }

        let sysctls = sysctl::Changed::load(run_dir, &warnings)?;
        let (shared, hosts) = (wanted.vips.clone(), hosts.to_vec());
        let outside = inside::Outside { service: service.index, name: wanted.device.clone(), shared, hosts };
        let mut wanted = Wanted { inside: inside::devices(&outside).await?, ..wanted };

        // The rules name the devices that the agent makes, so the devices come first, and stay down.
        // Of two instances that start on one device at the same moment, the second must see the first.
        let common = lock::Lock::take_common();
        let gateway = renew_gateway(&links, &mut wanted).await?;
        let mac = shared_device_mac(wanted.cluster_mac);
        let (shared, new) = match links.shared_device(&names().shared, &service, mac.0).await {
            Ok(made) => made,
            Err(error) => {
                let _ = links.remove(&names().gateway).await;
                return Err(error);
            }
        };
        drop(common);
        wanted.indexes = packet_path::indexes(&links, &service, &shared).await?;
        // Releases up to 0.2.0 have no second fence.
        let follows_old_release =
            !new && links.ensure_fence(shared.index, mac, false).await == Ok(Fence::Missing);
        links.hold_legacy_routes(&wanted.vips).await?;
        let gate = Gate::default();
        gate.stand_on(packet_path::indices(&shared, &gateway));
        let part = Shared { gate: gate.clone(), warnings: warnings.clone(), ..Shared::default() };
        let (xdp, sieve) = xdp::Front::load(xdp, warnings.clone());
        let installed = Netfilter::install(wanted.clone(), take_over, part, sieve).await;
        let (netfilter, leftover, commits) = match installed {
            Ok(installed) => installed,
            Err(error) => {
                let _ = links.remove_legacy_routing(follows_old_release).await;
                // Rules that did not read back as wanted are removed, unless an earlier run's device needs their mask: then that
                // device is taken down.
                if new {
                    let _ = links.remove(&names().gateway).await;
                    let _ = links.remove(&names().shared).await;
                    let _ = netfilter::remove_left_over().await;
                } else if let Err(error) = gate.close(&wanted.vips) {
                    tracing::error!("cannot take {} down: {error}", names().shared);
                }
                return Err(error);
            }
        };
        let outside = watch::Sender::new(outside);
        let inside = wanted.inside.clone();
        let path = tokio::sync::Mutex::new(PacketPath::new(wanted, named, service));
        let sysctls = Mutex::new(sysctls);
        let (reverse_path, way_back) = (ReversePath::default(), WayBack::default());
        #[rustfmt::skip]
        let kernel = Kernel {
            links, netfilter, sysctls, gate, xdp, path, outside, reverse_path, way_back, warnings, held_by,
            lacks_ipv6: AtomicBool::new(false),
        };
        let made = kernel.ensure(&mut *kernel.path.lock().await).await;
        if let Err(error) = kernel.links.remove_legacy_routing(follows_old_release).await {
            tracing::error!("{error}");
        }
        match made {
            Ok(_) => {
                let _inside = kernel.links.runtime.enter();
                let outside = kernel.outside.subscribe();
                let routes = (kernel.reverse_path.clone(), kernel.way_back.clone());
                let warnings = kernel.warnings.clone();
                let followed = inside::follow(outside, inside, &kernel.netfilter, routes, warnings);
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

    /// Replaces the shared addresses and the hosts' addresses, to which no inside device may lead.
    pub fn keep_apart_from(&self, shared: Vec<IpAddr>, hosts: Vec<IpAddr>) {
        self.outside.send_modify(|outside| (outside.shared, outside.hosts) = (shared, hosts));
    }

    /// Changes the shared addresses and the services without an interruption. The rules cover an address for as long as the
    /// device has it.
    pub async fn change(&self, before: &[IpAddr], wanted: Wanted, sources: &Sources) -> Result<()> {
        let mut path = self.path.lock().await;
        path.named = wanted.device.clone();
        let Wanted { device, device_mac, indexes, .. } = &path.wanted;
        let mut wanted =
            Wanted { device: device.clone(), device_mac: *device_mac, indexes: *indexes, ..wanted };
        // If a step fails, the next check tries again with these rules.
        path.wanted = wanted.clone();
        let based = path.based.take();
        let gateway = renew_gateway(&self.links, &mut wanted).await?;
        path.wanted = wanted.clone();
        // The loop waits for this, so rules are installed a second time only if addresses go.
        let gone: Vec<IpAddr> = before.iter().copied().filter(|vip| !wanted.vips.contains(vip)).collect();
        let mut both = wanted.clone();
        both.vips.extend(&gone);
        self.netfilter.rebase(both, sources.clone()).await?;
        path.based = based.map(|based| packet_path::Base { gateway: packet_path::side(&gateway), ..based });
        path.replaced = true;
        self.ensure_patiently(&mut path).await?;
        if !gone.is_empty() {
            let based = path.based.take();
            self.netfilter.rebase(wanted, Sources::new()).await?;
            path.based = based;
        }
        Ok(())
    }

    /// Whether this host certainly fails clients of that IP version, although other hosts' delivery probes arrive: these come
    /// from neighbours and need no answer.
    pub fn fails_clients(&self, version: IpVersion) -> bool {
        self.way_back.is_lost(version)
            || match version {
                IpVersion::V4 => self.reverse_path.drops_clients(),
                IpVersion::V6 => self.lacks_ipv6.load(Ordering::Relaxed),
            }
    }

    /// Service device as the last check found it.
    pub async fn service_device(&self) -> ServiceDevice {
        self.path.lock().await.service.clone()
    }

    /// Describes in a sentence the other device of this host that has a shared address.
    pub async fn other_device(&self) -> Result<Option<String>> {
        let vips = self.path.lock().await.wanted.vips.clone();
        self.links.foreign_holder(&vips).await
    }

    /// Announces on the wire that the shared addresses are at the cluster MAC, and to the real servers the place of their
    /// gateway; not if another holder exists, which would lose its clients.
    pub async fn announce(&self) -> Result<()> {
        let wanted = self.path.lock().await.wanted.clone();
        if self.links.foreign_holder(&wanted.vips).await?.is_some() {
            return Ok(());
        }
        let gateway = match &wanted.gateway {
            Some(gateway) => Some(servers_side(&self.links, &wanted, gateway).await?),
            None => None,
        };
        for wanted in [Some(wanted), gateway].into_iter().flatten() {
            if conflict::other_machine(&wanted).await?.is_none() {
                conflict::announce(wanted).await?;
            }
        }
        Ok(())
    }

    /// Removes everything, the device before the rules; returns the failures.
    pub async fn tear_down(&self) -> Vec<Failure> {
        let service = {
            let mut path = self.path.lock().await;
            path.ended = true;
            path.service.clone()
        };
        // The program may have changed since the device was last checked.
        if let Ok(Some(device)) = self.links.by_index(service.index).await {
            xdp::detach(&self.links, &device).await;
        }
        // Before the interface and its rules: a local route alone would make the host accept packets for the VIP.
        let routes = self.links.set_routes(&BTreeSet::new()).await;
        let gateway = self.links.remove(&names().gateway).await;
        let device = gateway.and(self.links.remove(&names().shared).await).map(drop);
        // The rules that mask the device must stand for as long as it exists.
        let rules = match &device {
            Ok(()) => self.netfilter.remove().await,
            Err(_) => Ok(()),
        };
        let sysctls = self.sysctls.lock().restore();
        [routes, device, rules, sysctls].into_iter().filter_map(std::result::Result::err).collect()
    }
}

/// Creates the device of the servers' gateway, or removes that of an earlier definition. A new one is down: the rules that mask
/// it come first.
async fn renew_gateway(links: &Links, wanted: &mut Wanted) -> Result<Option<(ServiceDevice, Device)>> {
    match wanted.gateway {
        Some(_) => links.refuse_foreign_device(&names().gateway).await?,
        None => drop(links.remove(&names().gateway).await?),
    }
    packet_path::gateway_device(links, wanted).await
}

/// Things that [`clean`] found and removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Whether the shared device was removed, with its addresses.
    pub device: bool,
    pub rules: bool,
    /// Paths of the settings that have their former values again.
    pub settings: Vec<String>,
}

/// Removes everything that an agent left.
pub async fn clean(run_dir: &Path, warnings: &Warnings) -> Result<Cleaned> {
    let mut sysctls = sysctl::Changed::load(run_dir, warnings)?;
    let links = Links::open()?;
    for device in links.with_xdp().await? {
        if links.other_instance(device.index).await?.is_none() {
            xdp::detach(&links, &device).await;
        }
    }
    links.set_routes(&BTreeSet::new()).await?;
    links.remove(&names().gateway).await?;
    let device = links.remove(&names().shared).await?;
    links.remove_legacy_routing(false).await?;
    let rules = netfilter::remove_left_over().await?;
    let settings = if has_others() { Vec::new() } else { sysctls.paths() };
    sysctls.restore()?;
    Ok(Cleaned { device, rules, settings })
}
