//! I/O for the delivery probes ([`onemac_decisions::delivery`]). This host sends probes the way a
//! client would, and reads those of the other hosts.
//!
//! A probe is sent as a raw frame on the service interface and received on an ordinary socket bound
//! to the VIP, so it takes the same path as a client packet: the switch, onemac's rules,
//! reverse-path checks and the host firewall. If no probes arrive, counters in the kernel rules
//! show how far they got (`onemac_rules::ProbeArrivals`). This matters because a firewall that
//! drops the probe port says nothing about client traffic.

mod bypass;
mod counters;
mod reachability;
mod relay;
pub mod report;
pub mod resolution;
mod sockets;
mod tap;
mod targets;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::{
    Content, Evidence, Reception, Recipient, Round, WantedEvidence, version_of,
};
use onemac_rules::MacAddr;

use self::bypass::BypassTap;
use self::counters::Counters;
use self::relay::RelayTestIo;
use self::resolution::ResolutionSockets;
use self::sockets::{LocalAddresses, Sockets};
use self::tap::Tap;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::gossip::{probe, relay_probe};
use crate::kernel::frames::socket::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// The sockets that send this host's probes and receive those of the other hosts.
pub struct Probes {
    sockets: Sockets,
    own_addresses: LocalAddresses,
    send_socket: Option<PacketSocket>,
    /// MAC addresses of the hosts whose probes the rules accept.
    allowed_senders: BTreeSet<MacAddr>,
    counters: Counters,
    tap: Tap,
    bypass_tap: BypassTap,
    relay_io: RelayTestIo,
    /// The config file, which the advice for a network that does not flood refers to. `None` in
    /// relay mode.
    flooding_config: Option<PathBuf>,
    resolution: ResolutionSockets,
    /// Socket for client frames, open only while the agent needs them.
    client_socket: Option<PacketSocket>,
    /// The IP versions that this host could not serve in the last [`Evidence`].
    cannot_serve: PerVersion<bool>,
}

impl Probes {
    /// Creates the initial state, before any probe has been sent.
    pub fn new(context: &Context) -> Self {
        Probes {
            sockets: Sockets::default(),
            own_addresses: LocalAddresses::default(),
            send_socket: None,
            allowed_senders: BTreeSet::new(),
            counters: Counters::default(),
            tap: Tap::default(),
            bypass_tap: BypassTap::default(),
            relay_io: RelayTestIo::default(),
            flooding_config: (context.config.link != Link::Relay).then(|| {
                std::path::absolute(&context.file).unwrap_or_else(|_| context.file.clone())
            }),
            resolution: ResolutionSockets::default(),
            client_socket: None,
            cannot_serve: PerVersion::default(),
        }
    }

    /// Returns the config file, or `None` in relay mode.
    pub fn flooding_config(&self) -> Option<&Path> {
        self.flooding_config.as_deref()
    }

    /// Refreshes this host's addresses, and gives the agent the client frames that have arrived.
    pub fn feed(&mut self, now: Time, config: &ClusterConfig, agent: &mut Agent, path: &PathState) {
        self.own_addresses.refresh(now, &path.name, config);
        self.pass_on_client_frames(config, agent, path);
    }

    /// Starts or stops reading the probe counters and tapping client frames, and returns what they
    /// have shown so far.
    pub fn evidence(
        &mut self,
        now: Time,
        wanted: WantedEvidence,
        config: &ClusterConfig,
        path: &PathState,
        kernel: &Kernel,
    ) -> Evidence {
        kernel.return_path.count_earlier_loss(wanted.earlier_loss);
        let [v4, v6] = IpVersion::BOTH.map(|version| kernel.cannot_serve(version));
        self.cannot_serve = PerVersion { v4, v6 };

        let test_datagrams = self.sockets.take_test_datagrams();
        let installs = kernel.netfilter.installs();

        Evidence {
            counters: self.counters.poll(now, wanted, &kernel.netfilter),
            client_frames: self
                .tap
                .poll(wanted.client_frames, path, config, &self.own_addresses),
            bypassing_frames: self.bypass_tap.poll(path, config, test_datagrams, installs),
            cannot_serve: self.cannot_serve,
        }
    }

    /// Returns whether this host has become unable to serve an IP version since the last evidence.
    pub fn has_new_fault(&self, kernel: &Kernel) -> bool {
        let mut versions = IpVersion::BOTH.into_iter();
        versions.any(|version| kernel.cannot_serve(version) && !*self.cannot_serve.get(version))
    }

    /// Makes the rules accept probes from any peers whose MAC addresses are new.
    pub fn allow_new_senders(&mut self, now: Time, agent: &Agent, kernel: &Kernel) {
        let mut has_new_sender = false;
        for (_, mac) in agent.probed_peers(now) {
            has_new_sender |= self.allowed_senders.insert(MacAddr(mac));
        }

        if has_new_sender {
            kernel
                .netfilter
                .allow_probes_from(self.allowed_senders.clone());
        }
    }

    fn ensure_send_socket(&mut self, interface: u32) {
        let socket = self.send_socket.as_ref();
        if socket.is_none_or(|socket| !socket.is_bound_to(interface)) {
            // Use protocol 0, because the socket is only used for sending.
            self.send_socket = PacketSocket::open(interface, 0).ok();
        }
    }

    /// Updates the sockets, and reads the probes that have arrived, and in relay mode the packets of
    /// the relay test.
    pub fn receive(&mut self, now: Time, context: &Context, path: &PathState) -> Reception {
        let config = &context.config;
        let port = setup::probe_port(config);
        self.sockets
            .open(now, &config.vips, port, &context.warnings);
        self.ensure_send_socket(path.index);

        let probes = self.sockets.read(&context.secrets.keys());
        let has_relay_test = config.link == Link::Relay && !config.vips.is_empty();
        let test_packets = if has_relay_test && path.up {
            self.relay_io.refresh(now, &config.vips);
            self.relay_io.read()
        } else {
            None
        };

        let addresses = self.own_addresses.addresses(&config.vips);
        Reception {
            probes,
            test_packets,
            is_path_up: path.up,
            can_send: self.send_socket.is_some(),
            has_address: PerVersion {
                v4: addresses.v4.is_some(),
                v6: addresses.v6.is_some(),
            },
            has_gossip_address: self.own_addresses.contains(context.host.gossip.ip()),
            listening_ports: self.relay_io.listening_ports(),
        }
    }

    /// Sends the packets of a round. Errors are ignored: if the queue is full or the interface is
    /// down, the other hosts should see the probe as lost.
    pub fn send_round(&self, round: Round, context: &Context, path: &PathState) {
        let Some(socket) = &self.send_socket else {
            return;
        };

        let config = &context.config;
        let port = setup::probe_port(config);
        let keys = context.secrets.keys();
        let sources = self.own_addresses.addresses(&config.vips);
        let padded_size = if round.is_large {
            self.own_addresses.packet_size()
        } else {
            0
        };

        for packet in round.packets {
            let mut vips = config.vips.iter();
            let vip = vips.find(|vip| version_of(vip) == packet.version);
            let (Some(&vip), Some(source)) = (vip, *sources.get(packet.version)) else {
                continue;
            };

            let destination = match packet.to {
                Recipient::Cluster => config.mac.octets(),
                Recipient::Peer(mac) => mac,
                Recipient::ThisHost => path.mac,
            };
            let macs = (path.mac, destination);

            let frame = match packet.content {
                Content::Probe(probe) => {
                    let from = SocketAddr::new(source, port);
                    let to = SocketAddr::new(vip, port);
                    probe::frame(macs, from, to, &probe::sign(&probe, &keys, padded_size))
                }
                Content::Test(request, kind) => relay_probe::frame(macs, vip, port, request, kind),
            };
            if let Some(frame) = frame {
                let _ = socket.send(&frame);
            }
        }
    }
}
