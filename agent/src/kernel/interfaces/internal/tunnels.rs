//! Explains why a VPN interface does not count as internal, so that its clients cannot use the VIPs.

use ipnet::IpNet;

use super::{ExternalNetwork, NetworkSnapshot, is_ip_tunnel, read_snapshot_once};
use crate::util::error::Result;

/// A VPN interface whose packets for the VIPs are dropped.
pub struct BlockedTunnel {
    pub name: String,
    pub cause: BlockingRoute,
}

/// A route through a tunnel, in any routing table.
pub enum BlockingRoute {
    Default,
    /// This destination overlaps the cluster's own network.
    Overlapping(IpNet),
}

pub async fn find_blocked(external: &ExternalNetwork) -> Result<Vec<BlockedTunnel>> {
    let snapshot = read_snapshot_once().await?;

    let mut blocked = Vec::new();
    for device in &snapshot.devices {
        if is_ip_tunnel(device)
            && let Some(cause) = blocking_route(&snapshot, device.index, external)
        {
            let name = device.name.clone();
            blocked.push(BlockedTunnel { name, cause });
        }
    }
    Ok(blocked)
}

fn blocking_route(
    snapshot: &NetworkSnapshot,
    tunnel: u32,
    external: &ExternalNetwork,
) -> Option<BlockingRoute> {
    if snapshot.uplinks.contains(&tunnel) {
        return Some(BlockingRoute::Default);
    }

    snapshot
        .networks_on(tunnel)
        .find(|network| snapshot.is_external(network, external))
        .map(|network| BlockingRoute::Overlapping(*network))
}
