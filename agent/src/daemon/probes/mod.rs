//! I/O for the delivery probes ([`onemac_decisions::delivery`]). This host sends probes the way a
//! client would, and reads those of the other hosts.
//!
//! A probe is sent as a raw frame on the service interface and received on an ordinary socket bound
//! to the VIP, so it takes the same path as a client packet: the switch, onemac's rules,
//! reverse-path checks and the host firewall. If no probes arrive, counters in the kernel rules
//! show how far they got (`onemac_rules::ProbeArrivals`). This matters because a firewall that
//! drops the probe port says nothing about client traffic.

mod counters;
mod reachability;
mod relay;
mod report;
pub mod resolution;
mod sockets;
mod tap;
mod targets;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::relay::{Packet, RelayTests};
use onemac_decisions::delivery::{
    DeliveryMonitor, Evidence, Probe, ProbeConfig, Round, TICK_INTERVAL, version_of, versions,
};
use onemac_rules::MacAddr;

use self::counters::Counters;
use self::reachability::Prober;
use self::relay::RelayTestIo;
use self::resolution::{ProbeContext, ResolutionProbes};
use self::sockets::{LocalAddresses, Sockets};
use self::tap::Tap;
use super::context::Context;
use crate::config::setup;
use crate::gossip::{probe, relay_test};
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
    relay_io: RelayTestIo,
    /// The config file, which the advice for a network that does not flood refers to. `None` in
    /// relay mode.
    flooding_config: Option<PathBuf>,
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
            relay_io: RelayTestIo::default(),
            flooding_config: (context.config.link != Link::Relay).then(|| {
                std::path::absolute(&context.file).unwrap_or_else(|_| context.file.clone())
            }),
            resolution: ResolutionProbes::default(),
            prober: Prober::default(),
        }
    }

    /// Returns the time since the last probe from `host`.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        self.monitor.history().age(now, host, version)
    }

    /// Returns the state of the relay test.
    pub fn relay_tests(&mut self) -> &mut RelayTests {
        &mut self.monitor.relay
    }

    /// Returns the TCP ports on which local servers listen. They are only known in relay mode.
    pub fn listening_ports(&self) -> Vec<u16> {
        self.relay_io.listening_ports()
    }

    /// Returns whether a peer's lack of layer 2 heartbeats is explained by the platform. Clouds
    /// pass only ARP and IP, which is all that relay mode needs.
    pub fn is_reachable_without_frames(&self, now: Time, host: &str) -> bool {
        let timeout = self.monitor.history().silence_timeout() * 3;
        let has_probes = |version| {
            self.age(now, host, version)
                .is_some_and(|age| age < timeout)
        };
        self.flooding_config.is_none() && IpVersion::BOTH.into_iter().any(has_probes)
            || self.monitor.relay.routed_peers().any(|peer| peer == host)
    }

    /// Returns the next probe deadline for which a heartbeat would not wake the event loop anyway.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let tick = (context.config.timing.heartbeat > TICK_INTERVAL / 2)
            .then(|| self.monitor.next_deadline());
        tick.into_iter()
            .chain(agent.reachability.next_deadline())
            .min()
    }

    /// Sends the probes that are due and reads the received ones. Returns inputs for the core.
    /// Never blocks.
    pub fn tick(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) -> Vec<Input> {
        let Self {
            resolution,
            own,
            monitor,
            ..
        } = self;
        own.refresh(now, &path.name);
        // Run this first, so that when a host's probes resume after a stall, its replies have
        // already been processed.
        let mut inputs = resolution.tick(&ProbeContext {
            now,
            context,
            agent,
            path,
            own,
            seen: monitor.history(),
        });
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
        self.monitor.relay.shares_gossip_interface = self.own.contains(context.host.gossip.ip());
        self.monitor.begin_tick(now, agent, path.up);
        self.sockets.open(
            now,
            &config.vips,
            self.monitor.config().port,
            &context.warnings,
        );
        if peers(now, config, agent).any(|(_, mac)| !self.from.contains(&MacAddr(mac))) {
            self.from
                .extend(peers(now, config, agent).map(|(_, mac)| MacAddr(mac)));
            kernel.netfilter.allow_probes_from(self.from.clone());
        }
        let mut received = self.sockets.read(&context.secrets.keys());
        if config.link == Link::Relay && !(path.up && self.read_test_packets(now, config, agent)) {
            // The packets that these probes announce may have arrived unseen.
            received
                .iter_mut()
                .flat_map(|probe| &mut probe.relay)
                .for_each(|fields| fields.sent = None);
        }
        received
            .iter()
            .for_each(|probe| self.monitor.record(now, agent, probe));
        self.warn_about_loss(agent, &context.warnings);
        if self
            .send_socket
            .as_ref()
            .is_none_or(|socket| !socket.is_bound_to(path.index))
        {
            // Use protocol 0, because the socket is only used for sending.
            self.send_socket = PacketSocket::open(path.index, 0).ok();
        }
        if self.send_socket.is_some()
            && let Some(round) = self.monitor.poll_round(now, agent)
        {
            self.send(now, round, context, agent, path);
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

    /// Records the packets of the relay test. Returns `false` if some may have been missed.
    fn read_test_packets(&mut self, now: Time, config: &ClusterConfig, node: &Node) -> bool {
        self.relay_io.refresh(now, &config.vips);
        let port = self.monitor.config().port;
        self.monitor.relay.ports =
            relay::ports_to_test(config, &self.relay_io.listening_ports(), port);
        let Some(packets) = self.relay_io.read() else {
            return false;
        };
        for relay_test::Received {
            sender,
            version,
            packet,
            client_port,
        } in packets
        {
            if let Some((host, _)) = peers(now, config, node).find(|(_, mac)| *mac == sender) {
                self.monitor
                    .relay
                    .record_packet(host, version, packet, client_port);
            }
        }
        true
    }

    fn send(&mut self, now: Time, round: Round, context: &Context, node: &Node, path: &PathState) {
        let (Some(socket), config) = (&self.send_socket, &context.config) else {
            return;
        };
        // Ignore errors. If the queue is full or the interface is down, the other hosts should see
        // the probe as lost.
        let send = |frame: Option<Vec<u8>>| drop(frame.map(|frame| socket.send(&frame)));
        let (port, keys) = (self.monitor.config().port, context.secrets.keys());
        let size = if round.is_large {
            self.own.frame_size()
        } else {
            0
        };
        let syn_acks = self.monitor.relay.take_syn_acks();
        for probe in round.probes {
            let Some(&vip) = config.vips.iter().find(|vip| vip.is_ipv6() == probe.v6) else {
                continue;
            };
            let version = version_of(&vip);
            let Some(source) = self.own.address(version, &config.vips) else {
                continue;
            };
            let send_test = |mac, request, packet| {
                send(relay_test::frame(
                    (path.mac, mac),
                    vip,
                    port,
                    request,
                    packet,
                ));
            };
            let send_probe = |mac, probe: &Probe| {
                let [from, to] = [source, vip].map(|address| SocketAddr::new(address, port));
                send(
                    probe::frame((path.mac, mac), from, to, &probe::sign(probe, &keys)).map(
                        |mut frame| {
                            // Pad the frame. The receiver discards everything after the IP packet.
                            frame.resize(frame.len().max(size), 0);
                            frame
                        },
                    ),
                );
            };
            if config.link != Link::Relay {
                send_probe(config.mac.octets(), &probe);
                continue;
            }
            for (_, request) in syn_acks.iter().filter(|(of, _)| *of == version) {
                send_test(path.mac, *request, Packet::SynAck);
            }
            for (host, mac) in peers(now, config, node) {
                let fields = self.monitor.relay.poll_fields(host, version);
                if let Some(request) = fields.sent {
                    request
                        .step
                        .packets()
                        .iter()
                        .for_each(|packet| send_test(mac, request, *packet));
                }
                send_probe(
                    mac,
                    &Probe {
                        relay: Some(fields),
                        ..probe.clone()
                    },
                );
            }
        }
    }
}

fn probe_config(config: &ClusterConfig) -> ProbeConfig {
    ProbeConfig::new(config, setup::probe_port(config))
}

/// Returns the names and MAC addresses of the peers that exchange probes with this host.
fn peers<'a>(
    now: Time,
    config: &'a ClusterConfig,
    node: &'a Node,
) -> impl Iterator<Item = (&'a str, [u8; 6])> {
    let peers = config
        .hosts
        .iter()
        .filter(move |host| node.probing_peer(now, &host.name).is_some());
    peers.filter_map(|host| Some((host.name.as_str(), node.peer_mac(&host.name)?)))
}
