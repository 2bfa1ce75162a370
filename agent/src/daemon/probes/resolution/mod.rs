//! I/O for the address resolution probes ([`onemac_decisions::resolution`]): sends and receives ARP
//! and neighbour discovery frames on the service interface.

mod problems;
mod proxy;
pub(super) mod sockets;

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::Input;
use onemac_core::probe_results::Fault;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::ProbeHistory;
use onemac_decisions::delivery::relay::moves_vips_by_hook;
use onemac_decisions::resolution::{
    FrameKind, LocalState, Reply, ResolutionMonitor, Transmit, VipHolder,
};
use onemac_rules::MacAddr;

pub use self::problems::problems;
use self::proxy::ReplyProxy;
use self::sockets::ReplySockets;
use super::sockets::LocalAddresses;
use crate::config::setup::DEFAULT_SERVICE;
use crate::daemon::context::Context;
use crate::kernel::PathState;
use crate::kernel::frames::arp_budget::BUDGET;
use crate::kernel::frames::arp_ndp::{parse_neighbour_reply, parse_reply, request, test_reply};

/// Local state that the probes depend on.
pub(super) struct ProbeContext<'a> {
    pub(super) now: Time,
    pub(super) context: &'a Context,
    pub(super) agent: &'a Agent,
    pub(super) path: &'a PathState,
    pub(super) own: &'a LocalAddresses,
    pub(super) seen: &'a ProbeHistory,
}

impl ProbeContext<'_> {
    fn with_state<T>(&self, run: impl FnOnce(&LocalState<'_>) -> T) -> T {
        let [v4, v6] =
            IpVersion::BOTH.map(|version| self.own.address(version, &self.context.config.vips));
        run(&LocalState {
            now: self.now,
            agent: self.agent,
            addresses: PerVersion { v4, v6 },
            probes: self.seen,
            slice_of: &|client| self.context.slice_of(DEFAULT_SERVICE, client, None),
        })
    }
}

/// The sockets and state of the address resolution probes.
#[derive(Default)]
pub struct ResolutionProbes {
    monitor: ResolutionMonitor,
    sockets: Option<ReplySockets>,
    /// The senders of replies to the router probes.
    received: Vec<(IpAddr, MacAddr)>,
    proxy: ReplyProxy,
    /// The MAC addresses of the routers that have replied.
    routers: BTreeMap<IpAddr, [u8; 6]>,
}

impl ResolutionProbes {
    /// Reads received replies, sends the frames that are due, and answers clients on behalf of
    /// hosts whose replies are blocked. Returns inputs for the core. Never blocks.
    pub(super) fn tick(&mut self, probe_context: &ProbeContext<'_>) -> Vec<Input> {
        if probe_context.now < self.monitor.next_deadline() {
            return Vec::new();
        }

        let ProbeContext { context, path, .. } = probe_context;
        let has_ipv6 = context.config.vips.iter().any(IpAddr::is_ipv6);
        let was_open = self
            .sockets
            .as_ref()
            .is_some_and(|sockets| sockets.is_open_for(path.index, has_ipv6));
        if !was_open && path.carrier {
            self.sockets = ReplySockets::open(path.index, has_ipv6).ok();
        }
        if path.carrier {
            self.read(probe_context);
        }

        let sockets = match &self.sockets {
            Some(sockets) if path.carrier => sockets,
            _ => {
                let input = probe_context
                    .with_state(|local| self.monitor.tick_without_socket(local, path.carrier));
                return Vec::from_iter(input);
            }
        };

        // This host's faults are published together with the probe results.
        let faults = context
            .warnings
            .client_affecting()
            .into_iter()
            .map(Fault::from)
            .collect();
        let config = &context.config;
        let mac = MacAddr(path.mac);

        probe_context.with_state(|local| {
            let (frames, inputs) = self
                .monitor
                .tick(local, !was_open, faults, &mut BUDGET.lock());
            for Transmit { kind, source, vip } in frames {
                sockets.send(match kind {
                    FrameKind::Request => request((mac, source), vip, None),
                    FrameKind::Proof => test_reply((mac, source), vip, config.mac.octets().into()),
                });
            }

            self.proxy
                .update_socket(self.monitor.is_proxy(), path.index);
            self.proxy
                .reply_to_requests(config, mac, sockets, |client| {
                    self.monitor.answers_for_owner(local, client)
                });
            inputs
        })
    }

    /// Reads the frames that have arrived.
    pub(super) fn read(&mut self, probe_context: &ProbeContext<'_>) {
        let Some(sockets) = &self.sockets else { return };

        for frame in sockets.read() {
            let received = self.handle_reply(probe_context, &frame);
            self.received.extend(received);
        }
    }

    /// Returns the replies to the router probes since the last call.
    pub(super) fn take_received(&mut self) -> Vec<(IpAddr, MacAddr)> {
        std::mem::take(&mut self.received)
    }

    /// Sends a frame on the service interface.
    pub(super) fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(sockets) = &self.sockets {
            sockets.send(frame);
        }
    }

    /// Records a machine that answers for a VIP and that the core already knows about.
    pub fn set_vip_holder(&mut self, now: Time, mac: [u8; 6]) {
        self.monitor.holder = VipHolder::known(now, mac);
    }

    /// Processes an ARP reply or neighbour advertisement. Returns its sender if it may answer a
    /// router probe.
    fn handle_reply(
        &mut self,
        probe_context: &ProbeContext<'_>,
        frame: &[u8],
    ) -> Option<(IpAddr, MacAddr)> {
        let (address, mac) = parse_neighbour_reply(frame)?;
        let sender: [u8; 6] = *frame.get(6..)?.first_chunk()?;
        if sender == probe_context.path.mac {
            return None;
        }

        if !probe_context.context.config.vips.contains(&address) {
            let mut routers = probe_context.agent.reachability.router_states();
            if routers.any(|(router, _)| router == address) {
                self.routers.insert(address, mac.0);
            }
            let is_for_this_host = frame.starts_with(&probe_context.path.mac);
            return is_for_this_host.then_some((address, mac));
        }

        // The router of a routed network answers for every address, including a VIP that it
        // delivers to another host.
        if self.routers.values().any(|router| *router == mac.0)
            && moves_vips_by_hook(&probe_context.context.config)
        {
            return None;
        }

        let (vip, advertised) = parse_reply(frame)?;
        let reply = Reply {
            vip,
            advertised: advertised.0,
            sender,
            is_multicast: frame[0] & 1 == 1,
        };
        probe_context.with_state(|local| self.monitor.record_reply(local, reply));
        None
    }
}
