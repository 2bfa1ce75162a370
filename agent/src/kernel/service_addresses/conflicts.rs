//! Finds other users of the services' addresses.
//!
//! The active host replies with its interface's own MAC address, like any other machine. A reply is
//! therefore a conflict only if this host is active itself, or if no host of the cluster is
//! serving. Before the start, floating addresses are probed together with the VIPs instead.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::future::try_join_all;
use onemac_rules::{DesiredState, ServiceAddress};

use super::inventory::Inventory;
use crate::kernel::frames::conflict;
use crate::observe::conditions::AddressFault;
use crate::util::error::{Failure, Result};

/// Returns the conflicts with addresses that something else has added to this host.
pub async fn on_this_host(addresses: &[IpAddr]) -> Result<Vec<AddressFault>> {
    if addresses.is_empty() {
        return Ok(Vec::new());
    }

    let inventory = Inventory::read().await?;
    Ok(addresses
        .iter()
        .filter_map(|address| inventory.local_conflict(*address))
        .collect())
}

/// Fails if this host already has one of the addresses, because the rules of a standby would cut it
/// off.
pub async fn ensure_none_on_this_host(addresses: &[IpAddr]) -> Result<()> {
    match on_this_host(addresses).await?.first() {
        Some(fault) => Err(Failure::failed(fault)),
        None => Ok(()),
    }
}

/// Returns the conflicts with machines on other interfaces before this host's agent has started.
///
/// There are none while the cluster may be serving, because its active host may be the one that
/// replies. Only the silence of a VIP shows that it is not.
pub async fn before_start(wanted: &DesiredState) -> Result<Vec<AddressFault>> {
    if wanted.vips.is_empty() {
        return Ok(Vec::new());
    }

    let mut addresses = wanted.addresses.clone();
    addresses.retain(|entry| !wanted.is_floating(entry));
    let conflicts = probe(wanted, &addresses).await?;
    if conflicts.is_empty() {
        return Ok(conflicts);
    }

    let vip_holder = conflict::ensure_no_address_conflict(wanted).await;
    let is_cluster_serving = matches!(vip_holder, Ok(Some(_)));
    if is_cluster_serving {
        return Ok(Vec::new());
    }
    Ok(conflicts)
}

/// Returns a conflict for each of these addresses that another machine replies for.
pub(super) async fn probe(
    wanted: &DesiredState,
    addresses: &[ServiceAddress],
) -> Result<Vec<AddressFault>> {
    if addresses.is_empty() {
        return Ok(Vec::new());
    }

    let inventory = Inventory::read().await?;
    let networks = networks_to_probe(wanted, addresses, &inventory);
    let replies = try_join_all(networks.iter().map(conflict::holders)).await?;

    let mut conflicts = Vec::new();
    for (network, holders) in networks.iter().zip(replies) {
        for (address, mac) in holders.others {
            // A second interface of this host on the same segment replies too.
            if !inventory.is_own_mac(mac) {
                conflicts.push(AddressFault::OnOtherMachine {
                    address,
                    mac: mac.0,
                    interface: network.interface.clone(),
                });
            }
        }
    }
    Ok(conflicts)
}

/// Returns a copy of `wanted` for each interface that has a carrier, with its addresses as VIPs.
fn networks_to_probe(
    wanted: &DesiredState,
    addresses: &[ServiceAddress],
    inventory: &Inventory,
) -> Vec<DesiredState> {
    let names: BTreeSet<_> = addresses.iter().map(|entry| &entry.interface).collect();

    let mut networks = Vec::new();
    for name in names {
        let interface = inventory.interface(name).filter(|link| link.carrier);
        let Some(interface_mac) = interface.and_then(|link| link.mac) else {
            continue;
        };

        let vips = addresses
            .iter()
            .filter(|entry| entry.interface == *name)
            .map(|entry| entry.address)
            .collect();
        // Without services the state is never in relay mode, which does not apply to that network.
        networks.push(DesiredState {
            interface: name.clone(),
            interface_mac,
            vips,
            services: Vec::new(),
            ..wanted.clone()
        });
    }
    networks
}
