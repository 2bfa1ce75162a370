//! Decides where a NAT director switches forwarding on, and where the rules then limit it to the
//! cluster's own flows (`rules/src/desired/forwarding_guard.rs`).
//!
//! The limit follows the record of changed sysctls instead of the configuration. Like the sysctls, it
//! therefore outlasts a reload, a restart and an upgrade.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::link::InfoKind;
use onemac_config::GATEWAY_INTERFACE;
use onemac_core::node::Sources;
use onemac_rules::sysctl::Sysctl;
use onemac_rules::{DesiredState, ForwardingGuard, GuardedInterface, ServerLocation};

use super::PacketPath;
use crate::config::instance::{agent_interfaces, names};
use crate::kernel::interfaces::link::Links;
use crate::kernel::routing::lookup;
use crate::kernel::{Kernel, sysctl};
use crate::util::error::Result;

/// Returns the sysctls that the host needs to DNAT traffic to real servers, if it does so.
pub(super) async fn sysctls(wanted: &DesiredState) -> Result<Vec<Sysctl>> {
    let mut servers = BTreeSet::new();
    for server in wanted.forwards.iter().flat_map(|forward| &forward.servers) {
        if let ServerLocation::Address { address, .. } = server.at {
            servers.insert(address);
        }
    }
    if servers.is_empty() {
        return Ok(Vec::new());
    }

    let has_v4 = servers.iter().any(IpAddr::is_ipv4);
    let has_v6 = servers.iter().any(IpAddr::is_ipv6);
    let mut devices = lookup::egress_interfaces(servers).await?;
    devices.insert(wanted.interface.clone());

    Ok(onemac_rules::sysctl::forwarding(
        devices.iter().map(String::as_str),
        has_v4,
        has_v6,
    ))
}

impl Kernel {
    /// Updates the guard for the forwarding that agents have switched on, and for that which
    /// `settings` are about to switch on.
    pub(super) async fn ensure_forwarding_guard(
        &self,
        path: &mut PacketPath,
        settings: &[Sysctl],
    ) -> Result<()> {
        let mut switched_on = self.sysctls.lock().switched_on();
        let still_off = settings.iter().filter(|setting| is_off(&setting.path));
        switched_on.extend(still_off.map(|setting| setting.path.clone()));

        let guard = guard(&self.links, &path.wanted, &switched_on).await?;
        if guard == path.wanted.forwarding_guard {
            return Ok(());
        }

        // If this fails, the missing base makes the next check install the rules again.
        path.wanted.forwarding_guard = guard;
        let base = path.base.take();
        self.netfilter
            .rebase(path.wanted.clone(), Sources::new())
            .await?;
        path.base = base;
        Ok(())
    }
}

/// Returns the guard for a host on which agents have switched on the sysctls with these paths.
pub(super) async fn guard(
    links: &Links,
    wanted: &DesiredState,
    switched_on: &[String],
) -> Result<ForwardingGuard> {
    let mut candidates: Vec<_> = switched_on
        .iter()
        .filter_map(|path| forwarding_interface(path))
        .collect();
    candidates.retain(|interface| !is_router(interface) && !is_gateway(interface, wanted));
    if wanted.router || candidates.is_empty() {
        return Ok(ForwardingGuard::default());
    }

    let mut others = agent_interfaces();
    others.retain(|name| names().belongs_to_other_instance(name));
    for name in others.iter().filter(|it| it.starts_with(GATEWAY_INTERFACE)) {
        if let Some(parent) = links.macvlan_parent(name).await? {
            candidates.retain(|interface| interface.name != parent.name);
        }
    }

    for interface in &mut candidates {
        let device = links.by_name(&interface.name).await?;
        let bridge = device.filter(|device| device.kind == Some(InfoKind::Bridge));
        interface.bridge_mac = bridge.and_then(|bridge| bridge.mac);
    }
    Ok(ForwardingGuard {
        interfaces: candidates.into_iter().collect(),
        has_other_instances: !others.is_empty(),
        has_ipvs: has_ipvs_engine(),
    })
}

/// Returns the interface that the sysctl with this path lets forward, if it is such a sysctl.
fn forwarding_interface(path: &str) -> Option<GuardedInterface> {
    let parts: Vec<&str> = path.split('/').collect();
    let (name, is_v4) = match parts[..] {
        ["net", "ipv4", "conf", name, "forwarding"] => (name, true),
        ["net", "ipv6", "conf", name, "force_forwarding"] => (name, false),
        _ => return None,
    };

    Some(GuardedInterface {
        name: name.into(),
        is_v4,
        bridge_mac: None,
    })
}

/// Whether the operator or other software has switched forwarding on for the whole host.
fn is_router(interface: &GuardedInterface) -> bool {
    let path = if interface.is_v4 {
        "net/ipv4/ip_forward"
    } else {
        "net/ipv6/conf/all/forwarding"
    };
    !is_off(path)
}

/// Whether real servers use this interface as their router, also for their own connections.
fn is_gateway(interface: &GuardedInterface, wanted: &DesiredState) -> bool {
    wanted.gateway.as_ref().is_some_and(|gateway| {
        let mut addresses = gateway.addresses.iter();
        gateway.interface == interface.name
            && addresses.any(|address| address.is_ipv4() == interface.is_v4)
    })
}

/// Whether any agent on this host has started its IPVS engine, which always sets this sysctl.
fn has_ipvs_engine() -> bool {
    matches!(sysctl::read("net/ipv4/vs/expire_nodest_conn"), Ok(1))
}

fn is_off(path: &str) -> bool {
    matches!(sysctl::read(path), Ok(0))
}
