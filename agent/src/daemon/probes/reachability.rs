//! I/O for the agent's reachability probes ([`onemac_decisions::reachability`]): sends the probes and forwards received
//! frames to the agent.

use std::net::IpAddr;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::delivery::IpVersion;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::reachability::Traffic;
use onemac_rules::MacAddr;

use super::resolution::{ProbeContext, ReceivedFrame};
use super::sockets::LocalAddresses;
use super::targets::{self, Neighbours};
use super::{Probes, tap, version_of};
use crate::daemon::context::Context;
use crate::kernel::discovery::{parse_request, request};
use crate::kernel::packet::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// Interval at which the list of targets is updated.
const UPDATE: Duration = Duration::from_millis(100);

/// The I/O state of the reachability probes.
#[derive(Default)]
pub(super) struct Prober {
    neighbours: Neighbours,
    next_update: Time,
    /// Socket for client frames, open only while the agent needs them.
    clients: Option<PacketSocket>,
}

impl Probes {
    /// Passes replies and client frames to the agent, and sends the probes that are due. Never blocks.
    pub fn check_reachability(
        &mut self,
        now: Time,
        context: &Context,
        agent: &mut Agent,
        path: &PathState,
        kernel: &Kernel,
    ) {
        let config = &context.config;
        self.update_targets(now, config, agent, path, kernel);
        let is_due = agent.is_probing_due(now);
        if is_due {
            self.resolution.read(&ProbeContext {
                now,
                context,
                agent,
                path,
                own: &self.own,
                seen: self.monitor.history(),
            });
        }
        for heard in self.resolution.take_received() {
            match heard {
                ReceivedFrame::Reply(address, mac) => agent.reachability.handle_reply(now, address, mac.0),
                ReceivedFrame::PeerArp(host) => agent.handle_peer_arp(now, &host),
            }
        }
        if !is_due {
            return;
        }
        for frame in self.prober.clients.iter().flat_map(tap::frames) {
            let source = frame.get(6..).and_then(|rest| rest.first_chunk().copied());
            let source = source.filter(|mac| *mac != path.mac && !targets::is_host(config, agent, *mac));
            if let Some(traffic) =
                source.and_then(|mac| client_traffic(&frame, mac, path.mac, config, &self.own))
            {
                agent.reachability.observe(traffic);
            }
        }
        for probe in agent.probe(now) {
            let own = self.own.address(version_of(&probe.target), &config.vips);
            let from = own.map(|own| (MacAddr(path.mac), own));
            self.resolution.send(from.and_then(|from| request(from, probe.target, probe.mac.map(MacAddr))));
        }
        let is_wanted = agent.reachability.wants_traffic();
        self.prober.clients.take_if(|socket| !is_wanted || !socket.is_bound_to(path.index));
        if is_wanted && self.prober.clients.is_none() {
            self.prober.clients = tap::open_with_requests(path.index, tap::client_mac(config, path.mac)).ok();
        }
    }

    fn update_targets(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        agent: &mut Agent,
        path: &PathState,
        kernel: &Kernel,
    ) {
        if now < self.prober.next_update {
            return;
        }
        self.prober.next_update = now + UPDATE;
        let mut routers = targets::routers(config, kernel.return_path.next_hops());
        let mut neighbours = Vec::new();
        // Neighbours are only used for the self-check, which a single-host cluster never needs.
        if config.hosts.len() > 1 && agent.reachability.needs_neighbours() {
            self.prober.neighbours.refresh(now, &path.name);
            neighbours =
                self.prober.neighbours.non_members(config, |mac| targets::is_host(config, agent, mac));
            neighbours.retain(|neighbour| !routers.contains(neighbour));
        }
        let can_probe =
            |target: &IpAddr| path.carrier && self.own.address(version_of(target), &config.vips).is_some();
        // Routers may ignore a probe from outside their subnet, which would look like an outage.
        routers.retain(|router| self.own.is_on_link(*router) || !targets::is_in_vip_subnet(config, *router));
        routers.retain(can_probe);
        neighbours.retain(can_probe);
        agent.reachability.set_targets(&routers, &neighbours);
        for version in IpVersion::BOTH {
            kernel
                .return_path
                .set_cut_off(version, agent.reachability.is_cut_off(now, version == IpVersion::V6));
        }
    }
}

/// Classifies a frame that a client, or its router, has sent towards a VIP.
fn client_traffic(
    frame: &[u8],
    source: [u8; 6],
    own_mac: [u8; 6],
    config: &ClusterConfig,
    own: &LocalAddresses,
) -> Option<Traffic> {
    if let Some((_, target)) = parse_request(frame) {
        let traffic = if target.is_ipv4() { Traffic::Arp(source) } else { Traffic::Local(source) };
        return config.vips.contains(&target).then_some(traffic);
    }
    let client = match frame.get(12..14)? {
        [0x08, 0x00] => IpAddr::from(*frame.get(26..)?.first_chunk::<4>()?),
        [0x86, 0xdd] => IpAddr::from(*frame.get(22..)?.first_chunk::<16>()?),
        _ => return None,
    };
    let traffic = if own.is_on_link(client) { Traffic::Local(source) } else { Traffic::Routed };
    tap::is_client_frame(frame, own_mac, config, own).then_some(traffic)
}
