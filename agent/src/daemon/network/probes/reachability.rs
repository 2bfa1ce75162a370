//! I/O for the agent's reachability probes ([`onemac_decisions::reachability`]): sends the probes
//! and forwards received frames to the agent.

use std::net::IpAddr;

use onemac_config::ClusterConfig;
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::client_versions;
use onemac_decisions::reachability::default_router::DefaultRoutes;
use onemac_decisions::reachability::{ClientFrame, Probe, Routers};
use onemac_rules::MacAddr;

use super::sockets::LocalAddresses;
use super::{Probes, tap, targets, version_of};
use crate::daemon::network::relay::AddressKind;
use crate::kernel::frames::arp_ndp::{parse_request, request};
use crate::kernel::{Kernel, PathState};

impl Probes {
    pub(super) fn pass_on_client_frames(
        &self,
        config: &ClusterConfig,
        agent: &mut Agent,
        path: &PathState,
    ) {
        for frame in self.client_socket.iter().flat_map(tap::frames) {
            if let Some(frame) = client_frame(&frame, path.mac, config, &self.own_addresses)
                && !targets::is_host(config, agent, frame.mac)
            {
                agent.handle_client_frame(frame);
            }
        }
    }

    pub fn address_kind(&self, config: &ClusterConfig, address: IpAddr) -> AddressKind {
        let is_link_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());

        if targets::is_member(config, address) || self.own_addresses.contains(address) {
            AddressKind::Member
        } else if is_link_local {
            AddressKind::LinkLocal
        } else if self.own_addresses.is_on_link(address) {
            AddressKind::OnLink
        } else {
            AddressKind::Remote
        }
    }

    /// Returns whether this host has an address from which it can probe `target`.
    pub fn can_probe(&self, config: &ClusterConfig, target: IpAddr) -> bool {
        let version = version_of(&target);
        self.own_addresses.address(version, &config.vips).is_some()
    }

    /// Sends a probe, if this host has an address of its IP version.
    pub fn send_router_probe(&self, probe: Probe, config: &ClusterConfig, path: &PathState) {
        let version = version_of(&probe.target);
        if let Some(source) = self.own_addresses.address(version, &config.vips) {
            let from = (MacAddr(path.mac), source);
            let frame = request(from, probe.target, probe.mac.map(MacAddr));
            self.resolution.send(frame);
        }
    }

    /// Keeps the socket for client frames open for as long as it is wanted.
    pub fn update_client_socket(
        &mut self,
        is_wanted: bool,
        config: &ClusterConfig,
        path: &PathState,
    ) {
        self.client_socket
            .take_if(|socket| !is_wanted || !socket.is_bound_to(path.index));
        if is_wanted && self.client_socket.is_none() {
            self.client_socket =
                tap::open_with_requests(path.index, tap::client_mac(config, path.mac)).ok();
        }
    }

    /// Returns the routers to probe, and the default routes.
    pub fn routers(&self, config: &ClusterConfig, path: &PathState, kernel: &Kernel) -> Routers {
        let mut routers = targets::routers(config, kernel.return_path.next_hops());
        // Routers may ignore a probe from outside their subnet, which would look like an outage.
        routers.retain(|router| {
            self.own_addresses.is_on_link(*router) || !targets::is_in_vip_subnet(config, *router)
        });

        let versions = client_versions(config);
        let [v4, v6] = IpVersion::BOTH.map(|version| {
            path.carrier
                && versions.contains(&version)
                && self.own_addresses.address(version, &config.vips).is_some()
        });

        Routers {
            addresses: routers,
            can_probe: PerVersion { v4, v6 },
            default_routes: default_routes(kernel),
        }
    }
}

fn default_routes(kernel: &Kernel) -> PerVersion<Option<DefaultRoutes>> {
    let [v4, v6] = IpVersion::BOTH.map(|version| {
        if kernel.cannot_serve(version) {
            return None;
        }
        kernel.return_path.default_routes(version)
    });
    PerVersion { v4, v6 }
}

/// Parses a frame that a client, or its router, has sent towards a VIP.
fn client_frame(
    frame: &[u8],
    own_mac: [u8; 6],
    config: &ClusterConfig,
    own: &LocalAddresses,
) -> Option<ClientFrame> {
    let mac: [u8; 6] = *frame.get(6..)?.first_chunk()?;
    if mac == own_mac {
        return None;
    }

    let sender = match parse_request(frame) {
        Some(((_, sender), target)) if config.is_client_address(target) => sender,
        None if tap::is_client_frame(frame, own_mac, config, own) => tap::source(frame)?,
        _ => return None,
    };

    let is_neighbour = own.is_on_link(sender) && !targets::is_member(config, sender);
    let neighbour = is_neighbour.then_some(sender);
    Some(ClientFrame { mac, neighbour })
}
