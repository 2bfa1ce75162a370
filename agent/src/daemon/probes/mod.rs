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
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{Delivery, IpVersion, PerVersion};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::relay::{Packet, RelayTests, Request};
use onemac_decisions::delivery::{
    DeliveryMonitor, Evidence, Probe, ProbeConfig, Reception, Round, TICK_INTERVAL, TestPacket,
    WantedEvidence, version_of, versions,
};
use onemac_rules::MacAddr;

use self::counters::Counters;
use self::reachability::Prober;
pub use self::reachability::inherit_router_faults;
use self::relay::RelayTestIo;
pub use self::report::misses_large_probes;
use self::resolution::{ProbeContext, ResolutionProbes};
use self::sockets::{LocalAddresses, Sockets};
use self::tap::Tap;
use super::context::Context;
use crate::config::secret::Key;
use crate::config::setup;
use crate::gossip::{probe, relay_probe};
use crate::kernel::frames::socket::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// Sends this host's probes and receives those of the other hosts.
pub struct Probes {
    monitor: DeliveryMonitor,
    sockets: Sockets,
    own_addresses: LocalAddresses,
    send_socket: Option<PacketSocket>,
    /// MAC addresses of the hosts whose probes the rules accept.
    allowed_senders: BTreeSet<MacAddr>,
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
            own_addresses: LocalAddresses::default(),
            send_socket: None,
            allowed_senders: BTreeSet::new(),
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

    /// Returns which delivery probes reach this host.
    pub fn assessment(&self) -> &Delivery {
        self.monitor.assessment()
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
        let has_probes = IpVersion::BOTH
            .into_iter()
            .filter_map(|version| self.age(now, host, version))
            .any(|age| age < timeout);
        let is_routed = self.monitor.relay.routed_peers().any(|peer| peer == host);

        (self.is_relay_mode() && has_probes) || is_routed
    }

    /// Returns the config file, or `None` in relay mode.
    pub fn flooding_config(&self) -> Option<&Path> {
        self.flooding_config.as_deref()
    }

    pub fn port(&self) -> u16 {
        self.monitor.config().port
    }

    fn is_relay_mode(&self) -> bool {
        self.flooding_config.is_none()
    }

    /// Returns the next probe deadline for which a heartbeat would not wake the event loop anyway.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let tick = (context.config.timing.heartbeat > TICK_INTERVAL / 2)
            .then(|| self.monitor.next_deadline());
        tick.into_iter()
            .chain(agent.reachability.next_deadline())
            .min()
    }

    /// Sends the address resolution probes that are due, and reads the replies. Returns inputs for
    /// the core. Never blocks.
    pub fn check_resolution(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
    ) -> Vec<Input> {
        self.own_addresses.refresh(now, &path.name);

        self.resolution.tick(&ProbeContext {
            now,
            context,
            agent,
            path,
            own: &self.own_addresses,
            seen: self.monitor.history(),
        })
    }

    /// Returns whether [`Self::check_delivery`] is due.
    pub fn is_delivery_due(&self, now: Time) -> bool {
        now >= self.monitor.next_deadline()
    }

    /// Passes the peers' probes to the agent and sends this host's, after updating the sockets and
    /// the senders that the rules accept. Never blocks.
    pub fn check_delivery(
        &mut self,
        now: Time,
        context: &Context,
        agent: &mut Agent,
        path: &PathState,
        kernel: &Kernel,
    ) {
        let config = &context.config;
        if self.monitor.reconfigure(now, probe_config(config)) {
            self.sockets.retry_now();
        }
        self.monitor.relay.shares_gossip_interface =
            self.own_addresses.contains(context.host.gossip.ip());

        self.sockets.open(
            now,
            &config.vips,
            self.monitor.config().port,
            &context.warnings,
        );
        self.ensure_send_socket(path.index);
        self.allow_new_senders(now, config, agent, kernel);
        let reception = self.receive(now, context, agent, path);

        let [v4, v6] = IpVersion::BOTH.map(|version| kernel.cannot_serve(version));
        let collect = |wanted: WantedEvidence| Evidence {
            counters: self.counters.poll(now, wanted, &kernel.netfilter),
            client_frames: self
                .tap
                .poll(wanted.client_frames, path, config, &self.own_addresses),
            cannot_serve: PerVersion { v4, v6 },
        };
        let round = agent.check_delivery(now, &mut self.monitor, &reception, collect);

        if let Some(round) = round {
            self.send_round(now, round, context, agent, path);
        }
        self.warn_about_loss(agent, &context.warnings);
    }

    /// Makes the rules accept probes from any peers whose MAC addresses are new.
    fn allow_new_senders(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        node: &Node,
        kernel: &Kernel,
    ) {
        let mut has_new_sender = false;
        for (_, mac) in peers(now, config, node) {
            has_new_sender |= self.allowed_senders.insert(MacAddr(mac));
        }

        if has_new_sender {
            kernel
                .netfilter
                .allow_probes_from(self.allowed_senders.clone());
        }
    }

    /// Reads the probes that have arrived, and in relay mode the packets of the relay test.
    fn receive(
        &mut self,
        now: Time,
        context: &Context,
        node: &Node,
        path: &PathState,
    ) -> Reception {
        let mut reception = Reception {
            probes: self.sockets.read(&context.secrets.keys()),
            test_packets: Vec::new(),
            is_path_up: path.up,
            can_send: self.send_socket.is_some(),
        };
        if context.config.link != Link::Relay {
            return reception;
        }

        if path.up
            && let Some(packets) = self.read_test_packets(now, &context.config, node)
        {
            reception.test_packets = packets;
        } else {
            // The packets that these probes announce may have arrived unseen.
            for fields in reception
                .probes
                .iter_mut()
                .flat_map(|probe| &mut probe.relay)
            {
                fields.sent = None;
            }
        }
        reception
    }

    fn ensure_send_socket(&mut self, interface: u32) {
        let socket = self.send_socket.as_ref();
        if socket.is_none_or(|socket| !socket.is_bound_to(interface)) {
            // Use protocol 0, because the socket is only used for sending.
            self.send_socket = PacketSocket::open(interface, 0).ok();
        }
    }

    /// Returns the peers' packets of the relay test, or `None` if some may have been missed.
    fn read_test_packets(
        &mut self,
        now: Time,
        config: &ClusterConfig,
        node: &Node,
    ) -> Option<Vec<TestPacket>> {
        self.relay_io.refresh(now, &config.vips);
        let port = self.monitor.config().port;
        self.monitor.relay.ports =
            relay::ports_to_test(config, &self.relay_io.listening_ports(), port);

        let mut packets = Vec::new();
        for received in self.relay_io.read()? {
            let sender = peers(now, config, node).find(|(_, mac)| *mac == received.sender);
            if let Some((host, _)) = sender {
                packets.push(TestPacket {
                    host: host.into(),
                    version: received.version,
                    packet: received.packet,
                    client_port: received.client_port,
                });
            }
        }
        Some(packets)
    }

    /// Sends a round's probes to the cluster MAC. In relay mode, sends them to each peer instead,
    /// together with the packets of the relay test ([`onemac_decisions::delivery::relay`]).
    fn send_round(
        &mut self,
        now: Time,
        round: Round,
        context: &Context,
        node: &Node,
        path: &PathState,
    ) {
        let Some(socket) = &self.send_socket else {
            return;
        };

        let config = &context.config;
        let port = self.monitor.config().port;
        let keys = context.secrets.keys();
        let padded_size = if round.is_large {
            self.own_addresses.packet_size()
        } else {
            0
        };
        let syn_acks = self.monitor.relay.take_syn_acks();

        for probe in round.probes {
            let Some(&vip) = config.vips.iter().find(|vip| vip.is_ipv6() == probe.v6) else {
                continue;
            };
            let version = version_of(&vip);
            let Some(source) = self.own_addresses.address(version, &config.vips) else {
                continue;
            };
            let sender = FrameSender {
                socket,
                own_mac: path.mac,
                source,
                vip,
                port,
                keys: &keys,
                padded_size,
            };

            if config.link != Link::Relay {
                sender.send_probe(config.mac.octets(), &probe);
                continue;
            }

            // Reply to the peers' test SYNs, so that a stateful firewall in this host's hypervisor
            // sees a whole handshake. No peer needs the reply, so it goes to this host's own MAC.
            for &(request_version, request) in &syn_acks {
                if request_version == version {
                    sender.send_test_packet(path.mac, request, Packet::SynAck);
                }
            }

            // Each peer gets its own probe, after the test packets that the probe announces.
            for (host, mac) in peers(now, config, node) {
                let fields = self.monitor.relay.poll_fields(host, version);
                if let Some(request) = fields.sent {
                    for packet in request.step.packets() {
                        sender.send_test_packet(mac, request, *packet);
                    }
                }

                let probe = Probe {
                    relay: Some(fields),
                    ..probe.clone()
                };
                sender.send_probe(mac, &probe);
            }
        }
    }
}

/// Sends the frames of one round for one IP version. Errors are ignored: if the queue is full or
/// the interface is down, the other hosts should see the probe as lost.
struct FrameSender<'a> {
    socket: &'a PacketSocket,
    own_mac: [u8; 6],
    source: IpAddr,
    vip: IpAddr,
    port: u16,
    keys: &'a [Key],
    padded_size: usize,
}

impl FrameSender<'_> {
    fn send_probe(&self, mac: [u8; 6], probe: &Probe) {
        let from = SocketAddr::new(self.source, self.port);
        let to = SocketAddr::new(self.vip, self.port);
        let payload = probe::sign(probe, self.keys, self.padded_size);

        if let Some(frame) = probe::frame((self.own_mac, mac), from, to, &payload) {
            let _ = self.socket.send(&frame);
        }
    }

    fn send_test_packet(&self, mac: [u8; 6], request: Request, packet: Packet) {
        let macs = (self.own_mac, mac);
        if let Some(frame) = relay_probe::frame(macs, self.vip, self.port, request, packet) {
            let _ = self.socket.send(&frame);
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
