//! I/O for the delivery probes ([`onemac_decisions::delivery`]). This host sends probes the way a client would, and
//! reads those of the other hosts.
//!
//! A probe is sent as a raw frame on the service interface and received on an ordinary socket bound to the VIP, so it
//! takes the same path as a client packet: the switch, onemac's rules, reverse-path checks and the host firewall. If no
//! probes arrive, counters in the kernel rules show how far they got (`onemac_rules::ProbeArrivals`). This matters because a
//! firewall that drops the probe port says nothing about client traffic.

mod counters;
mod reachability;
mod report;
pub mod resolution;
mod sockets;
mod tap;
mod targets;

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::{
    DeliveryMonitor, Evidence, ProbeConfig, Round, TICK_INTERVAL, version_of, versions,
};
use onemac_rules::MacAddr;

use self::counters::Counters;
use self::reachability::Prober;
use self::resolution::{ProbeContext, ResolutionProbes};
use self::sockets::{LocalAddresses, Sockets};
use self::tap::Tap;
use super::context::Context;
use crate::config::setup;
use crate::gossip::probe;
use crate::kernel::packet::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// Sends this host's probes and receives those of the other hosts.
pub struct Probes {
    monitor: DeliveryMonitor,
    sockets: Sockets,
    own: LocalAddresses,
    send_socket: Option<PacketSocket>,
    /// MAC addresses of the hosts whose probes the rules accept.
    from: BTreeSet<MacAddr>,
    counters: Counters,
    tap: Tap,
    pub resolution: ResolutionProbes,
    prober: Prober,
}

impl Probes {
    /// Creates the initial state, before any probe has been sent.
    pub fn new(now: Time, context: &Context) -> Self {
        Probes {
            monitor: DeliveryMonitor::new(now, probe_config(&context.config)),
            sockets: Sockets::default(),
            own: LocalAddresses::default(),
            send_socket: None,
            from: BTreeSet::new(),
            counters: Counters::default(),
            tap: Tap::default(),
            resolution: ResolutionProbes::default(),
            prober: Prober::default(),
        }
    }

    /// Returns the time since the last probe from `host`.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        self.monitor.history().age(now, host, version)
    }

    /// Returns the next probe deadline for which a heartbeat would not wake the event loop anyway.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let tick =
            (context.config.timing.heartbeat > TICK_INTERVAL / 2).then(|| self.monitor.next_deadline());
        tick.into_iter().chain(agent.reachability.next_deadline()).min()
    }

    /// Sends the probes that are due and reads the received ones. Returns inputs for the core. Never blocks.
    pub fn tick(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) -> Vec<Input> {
        let Self { resolution, own, monitor, .. } = self;
        own.refresh(now, &path.name);
        // Run this first, so that when a host's probes resume after a stall, its replies have already been processed.
        let mut inputs =
            resolution.tick(&ProbeContext { now, context, agent, path, own, seen: monitor.history() });
        if now >= self.monitor.next_deadline() {
            inputs.extend(self.poll_delivery(now, context, agent, path, kernel));
        }
        inputs
    }

    fn poll_delivery(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) -> Option<Input> {
        let config = &context.config;
        if self.monitor.reconfigure(now, probe_config(config)) {
            self.sockets = Sockets::default();
        }
        self.monitor.begin_tick(now, agent, path.up);
        self.sockets.open(now, &config.vips, self.monitor.config().port, &context.warnings);
        if peer_macs(now, config, agent).any(|mac| !self.from.contains(&MacAddr(mac))) {
            self.from.extend(peer_macs(now, config, agent).map(MacAddr));
            kernel.netfilter.allow_probes_from(self.from.clone());
        }
        for probe in self.sockets.read(&context.secrets.keys()) {
            self.monitor.record(now, agent, &probe);
        }
        self.warn_about_loss(&context.warnings);
        if self.send_socket.as_ref().is_none_or(|socket| !socket.is_bound_to(path.index)) {
            // Use protocol 0, because the socket is only used for sending.
            self.send_socket = PacketSocket::open(path.index, 0).ok();
        }
        if let Some(socket) = &self.send_socket
            && let Some(round) = self.monitor.poll_round(now, agent)
        {
            self.send(now, socket, &round, context, agent, path);
        }
        let wanted = self.monitor.wanted_evidence(now, agent);
        let [v4, v6] = IpVersion::BOTH.map(|version| kernel.cannot_serve(version));
        let evidence = Evidence {
            counters: self.counters.poll(now, wanted, &kernel.netfilter),
            client_frames: self.tap.poll(wanted.client_frames, path, config, &self.own),
            cannot_serve: PerVersion { v4, v6 },
        };
        self.monitor.assess(now, agent, &evidence)
    }

    fn send(
        &self,
        now: Time,
        socket: &PacketSocket,
        round: &Round,
        context: &Context,
        node: &Node,
        path: &PathState,
    ) {
        let size = if round.is_large { self.own.frame_size() } else { 0 };
        let ProbeConfig { vips, port, .. } = self.monitor.config();
        for probe in &round.probes {
            let Some(to) = vips.iter().find(|vip| vip.is_ipv6() == probe.v6) else { continue };
            let Some(from) = self.own.address(version_of(to), vips) else { continue };
            let payload = probe::sign(probe, &context.secrets.keys());
            for mac in destinations(now, &context.config, node) {
                // Ignore errors. If the queue is full or the interface is down, the other hosts should see this probe as
                // lost.
                let _ = probe::frame((path.mac, mac), from, *to, *port, &payload).map(|mut frame| {
                    // Pad the frame. The receiver discards everything after the IP packet.
                    frame.resize(frame.len().max(size), 0);
                    socket.send(&frame)
                });
            }
        }
    }
}

fn probe_config(config: &ClusterConfig) -> ProbeConfig {
    ProbeConfig::new(config, setup::probe_port(config))
}

/// Returns the MAC addresses of the peers that exchange probes with this host.
fn peer_macs<'a>(now: Time, config: &'a ClusterConfig, node: &'a Node) -> impl Iterator<Item = [u8; 6]> + 'a {
    let peers = config.hosts.iter().filter(move |host| node.probing_peer(now, &host.name).is_some());
    peers.filter_map(|host| node.peer_mac(&host.name))
}

/// Returns the MAC addresses to which probes are sent, which are those that client packets are sent to.
fn destinations(now: Time, config: &ClusterConfig, node: &Node) -> Vec<[u8; 6]> {
    if config.link == Link::Relay {
        peer_macs(now, config, node).collect()
    } else {
        vec![config.mac.octets()]
    }
}
