//! Relay mode: tests whether the packets that other hosts relay would reach this one.
//!
//! A delivery probe does not show that, because it is a datagram from the sender's own address. A
//! relayed packet has a client's source address, and the replies to it do not pass the host that
//! relayed it.
//!
//! Each host therefore uses its probes to ask its peers for the packets of a made-up client, one
//! [`Step`] at a time. A peer sends them just before its next probe, and says so in that probe. If
//! only the probe arrives, the network has dropped them. The result is reported to the operator,
//! and never changes who serves.

mod path;

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{ClusterConfig, Link, Mode};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use self::path::PathTest;
use super::ports::ports_to_test;
use super::{Probe, Surroundings};
use crate::core_config::DEFAULT_SERVICE;

/// Number of probe intervals within which a test has a result, if the hosts can exchange probes at
/// all.
pub const ROUNDS_FOR_RESULT: u32 = 25;

/// A step of the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A datagram to the probe port, and a SYN.
    Open,
    /// The ACK that completes the handshake.
    Complete,
    /// An ACK without a handshake, like the first relayed segment of a connection that is already
    /// open.
    Resume,
    /// A reset, so that firewalls forget the connection.
    Close,
}

/// The test packets that a host asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The step.
    pub step: Step,
    /// The source port, which identifies the test connection.
    pub client_port: u16,
    /// The TCP destination port.
    pub port: u16,
}

/// The fields that a delivery probe has in relay mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayFields {
    /// The packets that the recipient must send before its next probe.
    pub request: Option<Request>,
    /// The packets that were sent just before this probe.
    pub sent: Option<Request>,
    /// Whether the sender is drained, and no machine sends it VIP traffic any more.
    pub is_idle: bool,
}

/// A test packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A UDP datagram from the test client.
    Datagram,
    /// The test client's SYN.
    Syn,
    /// The server's reply, which this host addresses to itself so that only its own hypervisor sees
    /// it.
    SynAck,
    /// The test client's ACK.
    Ack,
    /// The test client's reset.
    Reset,
}

impl Step {
    /// Returns the packets that a peer sends for this step.
    pub fn packets(self) -> &'static [Packet] {
        match self {
            Self::Open => &[Packet::Datagram, Packet::Syn],
            Self::Complete | Self::Resume => &[Packet::Ack],
            Self::Close => &[Packet::Reset],
        }
    }
}

/// Why relayed packets do not arrive, starting with the cause that affects the most traffic. It is
/// sent to peers, so only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// The network routes by IP address and carries no frames between the hosts.
    Routed,
    /// Packets with a client's source address are dropped.
    SourceFilter,
    /// SYNs with a client's source address are dropped, on every port that was tried. Datagrams
    /// pass.
    TcpBlocked,
    /// A stateful firewall drops connections of which it sees only one direction.
    StatefulFirewall,
}

impl Cause {
    /// All causes.
    pub const ALL: [Cause; 4] = [
        Self::Routed,
        Self::SourceFilter,
        Self::TcpBlocked,
        Self::StatefulFirewall,
    ];

    /// Returns the name in `onemac status --json`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Routed => "routed",
            Self::SourceFilter => "source-filter",
            Self::TcpBlocked => "tcp-blocked",
            Self::StatefulFirewall => "stateful-firewall",
        }
    }
}

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Relayed packets arrive.
    Passed,
    /// New connections cannot be relayed.
    Failed {
        /// The reason.
        cause: Cause,
        /// Whether the segments of connections that are already open are dropped too.
        breaks_connections: bool,
    },
}

#[derive(Debug, Default)]
struct Peer {
    since: Time,
    paths: PerVersion<PathTest>,
    /// The incarnation and send time of the latest probe.
    latest: PerVersion<Option<(u64, u64)>>,
    /// The packets to send before the next probe.
    requested: PerVersion<Option<Request>>,
    /// When it last reported that it may still receive VIP traffic.
    busy_at: Option<Time>,
    /// Whether the network seems to carry no frames between the two hosts.
    is_routed: bool,
}

/// The tests of the paths from all peers.
#[derive(Debug, Default)]
pub struct RelayTests {
    /// The TCP ports to try, in order of preference. Firewalls outside the host may admit only some
    /// of them.
    ports: Vec<u16>,
    /// The TCP ports on which local servers listen.
    listening_ports: Vec<u16>,
    /// Whether this host is drained, and no machine sends it VIP traffic any more.
    pub(super) is_idle: bool,
    /// The interval between probes.
    pub(super) interval: Duration,
    peers: BTreeMap<String, Peer>,
    syn_acks: Vec<(IpVersion, Request)>,
}

/// Returns whether a config is set up for a routed network, where a role hook moves the VIPs to the
/// active host.
pub fn moves_vips_by_hook(config: &ClusterConfig) -> bool {
    config.link == Link::Relay
        && config.service(DEFAULT_SERVICE).is_some()
        && config
            .services
            .iter()
            .all(|service| service.mode != Mode::Shared)
        && config
            .services
            .iter()
            .any(|service| !service.role_hooks.is_empty())
}

impl RelayTests {
    /// Updates the TCP ports to try.
    pub(super) fn choose_ports(
        &mut self,
        config: &ClusterConfig,
        listening: &[u16],
        fallback: u16,
    ) {
        self.ports = ports_to_test(config, listening, fallback);
        listening.clone_into(&mut self.listening_ports);
    }

    pub(crate) fn listening_ports(&self) -> &[u16] {
        &self.listening_ports
    }

    /// Follows the peers that exchange probes with this host.
    pub(super) fn follow_peers(
        &mut self,
        now: Time,
        around: Surroundings,
        peers: &[&str],
        has_gossip_address: bool,
    ) {
        self.peers.retain(|name, _| peers.contains(&name.as_str()));

        let may_be_routed = has_gossip_address && moves_vips_by_hook(around.config);
        for name in peers {
            let peer = self.peers.entry((*name).into()).or_insert(Peer {
                since: now,
                ..Peer::default()
            });

            // A single probe proves nothing, because a routed network delivers it to the host that
            // has the VIP. Any result takes several round trips.
            let has_result = IpVersion::BOTH
                .iter()
                .any(|version| peer.paths.get(*version).outcome().is_some());
            peer.is_routed =
                may_be_routed && around.exchange.last_frame_from(name).is_none() && !has_result;
        }
    }

    /// Returns the peers that are only reachable through a router. Their probes cannot be expected
    /// to arrive.
    pub fn routed_peers(&self) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.is_routed)
            .map(|(name, _)| name.as_str())
    }

    /// Returns whether all peers have turned out to be behind a router, or `None` while a peer is
    /// too new to tell or there is none.
    pub fn are_all_routed(&self, now: Time) -> Option<bool> {
        if self.peers.values().any(|peer| !peer.is_routed) {
            return Some(false);
        }
        let newest = self.peers.values().map(|peer| peer.since).max()?;
        (now.since(newest) >= self.interval * ROUNDS_FOR_RESULT).then_some(true)
    }

    /// Records a test packet. All that have arrived must be recorded before the probes that follow
    /// them.
    pub(super) fn record_packet(
        &mut self,
        host: &str,
        version: IpVersion,
        packet: Packet,
        client_port: u16,
    ) {
        if let Some(peer) = self.peers.get_mut(host) {
            peer.paths
                .get_mut(version)
                .record_packet(packet, client_port);
        }
    }

    /// Records a probe from a peer's current incarnation. Without `has_all_packets`, those that it
    /// announces may have arrived unseen.
    pub(super) fn record_probe(
        &mut self,
        now: Time,
        me: &str,
        probe: &Probe,
        has_all_packets: bool,
    ) {
        let version = probe.ip_version();
        let Some(peer) = self.peers.get_mut(&probe.host) else {
            return;
        };

        let latest = peer.latest.get_mut(version);
        let stamp = Some((probe.incarnation, probe.sent_ms));
        if stamp <= *latest {
            return;
        }
        *latest = stamp;

        let path = peer.paths.get_mut(version);
        let Some(fields) = probe.relay else {
            *path = PathTest::default();
            return;
        };
        *peer.requested.get_mut(version) = fields.request;
        peer.busy_at = (!fields.is_idle).then_some(now);

        // Connections between different hosts must not share a port, because one firewall may see
        // all of them.
        let hash = blake3::hash(format!("{me} {} {}", probe.host, now.0).as_bytes());
        let client_port = u16::from_be_bytes([hash.as_bytes()[0] | 0x80, hash.as_bytes()[1]]);

        let sent = fields.sent.filter(|_| has_all_packets);
        let reply = path.record_probe(now, probe.number, sent, &self.ports, client_port);
        if let Some(request) = reply {
            self.syn_acks.push((version, request));
        }
    }

    /// Returns the connections for which this host must send a [`Packet::SynAck`] before its next
    /// probes.
    pub(super) fn take_syn_acks(&mut self) -> Vec<(IpVersion, Request)> {
        std::mem::take(&mut self.syn_acks)
    }

    /// Returns the fields for the next probe to a peer. The packets in `sent` must be sent first.
    pub(super) fn poll_fields(&mut self, host: &str, version: IpVersion) -> RelayFields {
        let mut fields = RelayFields {
            is_idle: self.is_idle,
            ..RelayFields::default()
        };
        if let Some(peer) = self.peers.get_mut(host) {
            fields.request = peer.paths.get(version).request();
            fields.sent = peer.requested.get_mut(version).take();
        }
        fields
    }

    /// Returns the latest result for the packets that a peer relays to this host.
    pub fn outcome(&self, now: Time, host: &str, version: IpVersion) -> Option<Outcome> {
        let peer = self.peers.get(host)?;
        let is_routed =
            peer.is_routed && now.since(peer.since) >= self.interval * ROUNDS_FOR_RESULT;
        let routed = is_routed.then_some(Outcome::Failed {
            cause: Cause::Routed,
            breaks_connections: true,
        });
        peer.paths.get(version).outcome().or(routed)
    }

    /// Returns whether a peer says that machines may still be sending VIP traffic to it.
    pub fn peer_has_traffic(&self, now: Time, host: &str) -> bool {
        let peer = self.peers.get(host).filter(|peer| !peer.is_routed);
        peer.and_then(|peer| peer.busy_at)
            .is_some_and(|at| now.since(at) < self.interval * ROUNDS_FOR_RESULT)
    }
}
