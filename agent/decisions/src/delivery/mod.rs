//! Decides whether client traffic reaches this host, based on the delivery probes that the hosts
//! send each other.
//!
//! [`DeliveryMonitor`] schedules this host's probes, records those of its peers, and tells the core
//! whose probes are missing and how far they get.
//!
//! A host can exchange heartbeats normally while client packets fail to reach it, because of its
//! switch port, a firewall or a reverse-path filter. With flooding, a probe is therefore a UDP
//! datagram to the cluster MAC and to a VIP. It arrives on an ordinary socket, after passing the
//! same switch ports, kernel checks and firewall chains as a client's packet. It skips the slices
//! and the lease, so that a host which is not serving can test its path too. In relay mode, a copy
//! goes to the MAC address of each peer. A cluster without VIPs sends none, because a standby has
//! no address at which to receive them.
//!
//! The probes are one of several monitors of a client's path. These are the faults, and the times
//! in which they are detected:
//!
//! - The switch or the VLAN loses frames (this module): 1 s for total loss. Partial loss takes
//!   20 s, or minutes in a large cluster.
//! - Another machine uses a VIP (`resolution`): 2 s.
//! - A host's ARP or neighbour discovery replies are lost (`resolution`): 4 s, or 13 s for IPv6 in
//!   a dual-stack cluster. Another host then replies on its behalf.
//! - The router sends VIP traffic to one host's own MAC address
//!   (`agent/src/kernel/netfilter/misdirected.rs`): 1 s. Relay mode has neither this check nor the
//!   previous one.
//! - The router does not reply to a host (`reachability`): 2 s for total loss, and up to a minute
//!   for partial loss.
//! - A host has no default gateway, although a peer has one (`reachability::default_router`): 10 s,
//!   but not in the agent's first minute.
//! - The host's firewall blocks requests or replies, or NAT publishes a port that has
//!   `track: never`: 6 s after a change.
//! - A host lacks a return route or an IPv6 link-local address (`return_path`), or its conntrack
//!   table is full: 1 s. A host without IPv6 still serves IPv4.

mod bypass;
mod evidence;
mod history;
mod large_probes;
mod ports;
pub mod relay;
pub mod return_path;
mod round;
mod surroundings;

use std::net::IpAddr;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::delivery::{Arrival, Delivery, IpVersion, PerVersion};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;

use self::bypass::Bypass;
use self::evidence::ClientFrames;
pub use self::evidence::{CounterReading, Evidence, ProbeAges, WantedEvidence};
pub use self::history::{Loss, ProbeHistory};
pub use self::ports::probe_port;
use self::relay::{Packet, RelayFields, RelayTests};
use self::return_path::PeerRouters;
pub use self::round::{Content, Recipient, Round, Transmit};
pub(crate) use self::surroundings::Surroundings;
use crate::defect::Defect;

/// Interval at which received probes are read.
pub const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Content of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Name of the sender.
    pub host: String,
    /// Incarnation of the sender.
    pub incarnation: u64,
    /// Send time in milliseconds, according to the sender's clock.
    pub sent_ms: u64,
    /// Whether the probe was sent to an IPv6 address.
    pub v6: bool,
    /// Sequence number, starting at 1 for each agent run and IP version.
    pub number: u32,
    /// The sender's part of the [`relay`] test, which is missing in other link modes.
    pub relay: Option<RelayFields>,
}

impl Probe {
    fn ip_version(&self) -> IpVersion {
        if self.v6 {
            IpVersion::V6
        } else {
            IpVersion::V4
        }
    }
}

/// A packet of the [`relay`] test that has arrived.
#[derive(Debug, PartialEq, Eq)]
pub struct TestPacket {
    /// The frame's source address.
    pub sender: [u8; 6],
    /// Its IP version.
    pub version: IpVersion,
    /// Its kind.
    pub packet: Packet,
    /// The port of the pretended client.
    pub client_port: u16,
}

/// What the driver's sockets have received since the last tick, and their state.
#[derive(Debug, Default)]
pub struct Reception {
    /// The authenticated probes.
    pub probes: Vec<Probe>,
    /// The packets of the relay test, which must be read after the probes that announce them.
    /// `None` if some may have been missed.
    pub test_packets: Option<Vec<TestPacket>>,
    /// Whether the packet path is up, without which no probe can arrive.
    pub is_path_up: bool,
    /// Whether there is a socket for sending probes.
    pub can_send: bool,
    /// Whether the service interface has an address to send them from.
    pub has_address: PerVersion<bool>,
    /// Whether it has the gossip address, so that gossip shows it to be on the right network.
    pub has_gossip_address: bool,
    /// The TCP ports on which local servers listen for the VIPs. Only relay mode needs them.
    pub listening_ports: Vec<u16>,
}

/// The configuration values that probes depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeConfig {
    /// The VIPs. Probes are sent to the first one of each IP version.
    pub vips: Vec<IpAddr>,
    /// The UDP port that probes are sent to.
    pub port: u16,
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The result of [`client_versions`].
    client_versions: Vec<IpVersion>,
    hosts: usize,
    lease: Duration,
}

impl ProbeConfig {
    pub(crate) fn new(config: &ClusterConfig) -> Self {
        ProbeConfig {
            vips: config.vips.clone(),
            port: probe_port(config),
            heartbeat: config.timing.heartbeat,
            client_versions: client_versions(config),
            hosts: config.hosts.len(),
            lease: config.timing.lease,
        }
    }

    fn new_history(&self, now: Time) -> ProbeHistory {
        ProbeHistory::new(now, self.hosts, versions(&self.vips).len(), self.lease)
    }
}

/// Returns the IP version of an address.
pub fn version_of(address: &IpAddr) -> IpVersion {
    if address.is_ipv4() {
        IpVersion::V4
    } else {
        IpVersion::V6
    }
}

/// Returns the IP versions used by the VIPs.
pub fn versions(vips: &[IpAddr]) -> Vec<IpVersion> {
    IpVersion::BOTH
        .into_iter()
        .filter(|version| vips.iter().any(|vip| version_of(vip) == *version))
        .collect()
}

/// Returns the IP versions in which a host needs a return path and probes its routers. These are
/// the versions of the client addresses. If there are none, that of the gossip addresses still
/// shows which host has lost the network.
pub fn client_versions(config: &ClusterConfig) -> Vec<IpVersion> {
    let mut addresses = config.client_addresses();
    if addresses.is_empty() {
        addresses.extend(config.hosts.first().map(|host| host.gossip.ip()));
    }
    versions(&addresses)
}

/// Schedules this host's probes and interprets those of its peers.
#[derive(Debug)]
pub struct DeliveryMonitor {
    /// The tests of relay mode, which the probes coordinate.
    relay: RelayTests,
    config: ProbeConfig,
    history: ProbeHistory,
    client_frames: ClientFrames,
    bypass: Bypass,
    peer_routers: PeerRouters,
    next_tick: Time,
    next_round: Time,
    /// Number of probe rounds sent so far.
    rounds: u32,
    reported: Delivery,
    /// The last [`Reception::has_gossip_address`].
    has_gossip_address: bool,
}

impl DeliveryMonitor {
    /// Creates the initial state, before any probe has been sent.
    pub(crate) fn new(now: Time, config: ProbeConfig) -> Self {
        DeliveryMonitor {
            relay: RelayTests::default(),
            history: config.new_history(now),
            config,
            client_frames: ClientFrames::default(),
            bypass: Bypass::default(),
            peer_routers: PeerRouters::new(now),
            next_tick: now,
            next_round: now,
            rounds: 0,
            reported: Delivery::default(),
            has_gossip_address: false,
        }
    }

    /// Returns the configuration in use.
    pub fn config(&self) -> &ProbeConfig {
        &self.config
    }

    /// Returns the history of received probes.
    pub fn history(&self) -> &ProbeHistory {
        &self.history
    }

    /// Returns the assessment that was last passed to the core.
    pub fn assessment(&self) -> &Delivery {
        &self.reported
    }

    /// Returns whether VIP traffic bypasses this host's ingress rules.
    pub fn are_rules_bypassed(&self) -> bool {
        let mut versions = IpVersion::BOTH.into_iter();
        versions.any(|version| self.bypass.is_confirmed(version))
    }

    /// Returns whether gossip stands in for the probes as evidence that the peers are on the service
    /// network.
    pub fn relies_on_gossip(&self) -> bool {
        self.config.vips.is_empty() && self.has_gossip_address
    }

    /// Returns when the next tick is due.
    pub(crate) fn next_deadline(&self) -> Time {
        self.next_tick
    }

    /// Makes the next tick due.
    pub(crate) fn hasten_tick(&mut self, now: Time) {
        self.next_tick = now;
    }

    /// Returns the state of the relay test.
    pub fn relay_tests(&self) -> &RelayTests {
        &self.relay
    }

    /// Sets what the probes tell the peers in relay mode: whether this host is drained, and no
    /// machine sends it VIP traffic any more.
    pub(crate) fn set_idle(&mut self, is_idle: bool) {
        self.relay.is_idle = is_idle;
    }

    pub(crate) fn reconfigure(&mut self, now: Time, config: ProbeConfig) {
        if config != self.config {
            self.history = config.new_history(now);
            self.config = config;
        }
    }

    /// Starts a tick, which must be due.
    pub(crate) fn begin_tick(&mut self, now: Time, around: Surroundings, reception: &Reception) {
        self.next_tick = now + TICK_INTERVAL;
        self.peer_routers.update(now, around);
        self.has_gossip_address = reception.has_gossip_address;

        // No probes can arrive while the packet path is down. Reset the history so that this is not
        // treated as a delivery failure after the path is repaired.
        if !reception.is_path_up && !around.node.has_delivery_failure() {
            self.history = self.config.new_history(now);
        }

        let hosts = around.config.hosts.iter();
        let mut alive: Vec<&str> = hosts
            .map(|host| host.name.as_str())
            .filter(|host| self.expects_probes_from(now, around, host))
            .collect();

        if around.is_relay_mode() {
            // The rules recognise relayed packets only from the hosts in the view, so a test with
            // any other would seem to fail.
            let mut members = alive.clone();
            members.retain(|host| around.node.is_peer_alive(host));

            let tests = &mut self.relay;
            tests.choose_ports(around.config, &reception.listening_ports, self.config.port);
            tests.interval = self.history.interval;
            tests.follow_peers(now, around, &members, reception.has_gossip_address);

            // A peer sends its probes only to the hosts that its config lists.
            alive.retain(|host| !around.may_be_unlisted_by(now, host));
        }

        alive.retain(|host| !self.relay.routed_peers().any(|routed| routed == *host));
        self.history.set_live_hosts(now, &alive);
    }

    fn expects_probes_from(&self, now: Time, around: Surroundings, host: &str) -> bool {
        if around.node.is_peer_alive(host) {
            return true;
        }

        // A peer outside the view may have no link for days, and investigating its missing probes
        // would slow down client traffic.
        let last_frame = around.exchange.last_frame_from(host);
        let has_link = last_frame.is_some_and(|at| now.since(at) < self.config.lease);
        has_link && around.node.probing_peer(now, host).is_some()
    }

    /// Records the test packets, and then the probes that announce them.
    pub(crate) fn record(&mut self, now: Time, around: Surroundings, reception: &Reception) {
        for test in reception.test_packets.iter().flatten() {
            let sender = around
                .probed_peers(now)
                .find(|(_, mac)| *mac == test.sender);
            if let Some((host, _)) = sender
                && !around.has_defect(Defect::MissesTestPackets)
            {
                self.relay
                    .record_packet(host, test.version, test.packet, test.client_port);
            }
        }

        for probe in &reception.probes {
            // Only the rules pass test packets on to the agent.
            let has_all_packets = reception.test_packets.is_some()
                && !self.bypass.is_suspected(now, probe.ip_version());

            let report = around.node.probing_peer(now, &probe.host);
            let incarnation = report.map(|report| report.stamp.incarnation);

            self.history.record(now, probe, incarnation);
            if incarnation == Some(probe.incarnation) {
                self.relay
                    .record_probe(now, around.me, probe, has_all_packets);
            }
        }
    }

    /// Returns the packets to send, which are none unless a round is due.
    pub(crate) fn poll_round(
        &mut self,
        now: Time,
        around: Surroundings,
        reception: &Reception,
    ) -> Round {
        let mut round = Round::default();
        if now < self.next_round || !reception.can_send {
            return round;
        }

        // Do not send extra probes to catch up on missed rounds.
        let interval = self.history.interval;
        self.next_round = (self.next_round + interval).max(now + interval / 2);
        self.rounds = self.rounds.wrapping_add(1);
        round.is_large = large_probes::is_large(self.rounds);

        let mut usable = versions(&self.config.vips);
        usable.retain(|version| *reception.has_address.get(*version));

        for (version, request) in self.relay.take_syn_acks() {
            if usable.contains(&version) {
                round.reply_to_syn(version, request);
            }
        }

        for version in usable {
            let probe = Probe {
                host: around.me.into(),
                incarnation: around.node.incarnation(),
                sent_ms: now.0 / 1_000_000,
                v6: version == IpVersion::V6,
                number: self.rounds,
                relay: None,
            };
            if around.is_relay_mode() {
                round.send_to_each(around.probed_peers(now), &probe, &mut self.relay);
            } else {
                round.flood(probe);
            }
        }
        round
    }

    /// Returns the evidence that [`Self::assess`] needs. Collecting it slows down client traffic,
    /// so it is only wanted while probes are missing.
    pub(crate) fn wanted_evidence(&self, now: Time, node: &Node) -> WantedEvidence {
        let history = &self.history;
        let versions = versions(&self.config.vips);
        let peers = history.live_hosts().count();
        let is_missing = versions
            .iter()
            .any(|version| history.all_missing(now, *version));

        let last_probes = versions.iter().map(|version| history.newest(*version));
        let silence = now.since(last_probes.min().unwrap_or(now));
        let is_silent = peers > 0 && silence >= history.silence_timeout() - self.config.lease / 2;
        // Starting and stopping a trace each take a transaction, so wait until probes are
        // definitely overdue.
        let is_overdue = is_silent && silence >= history.interval + TICK_INTERVAL * 2;

        WantedEvidence {
            counters: is_silent || is_missing,
            trace: is_overdue || is_missing,
            // With only two hosts, client frames are the only way to determine which one is
            // unreachable.
            client_frames: peers == 1 && (is_silent || is_missing || node.peer_misses_our_probes()),
            earlier_loss: self.peer_routers.exist(now),
        }
    }

    /// Returns an input for the core if the assessment has changed.
    pub(crate) fn assess(
        &mut self,
        now: Time,
        around: Surroundings,
        evidence: &Evidence,
    ) -> Option<Input> {
        let versions = versions(&self.config.vips);
        self.client_frames.update(now, evidence.client_frames);
        self.bypass.update(now, evidence.bypassing_frames);
        let arrival = self.arrival(now, around, &versions, evidence)?;
        let mut delivery = Delivery {
            missing: self.history.missing_hosts(now, &versions),
            arrival,
        };

        // A host that cannot reply to clients reports the same as one that drops their requests.
        // That includes the peers that it has not heard yet, since it joins as soon as it has.
        for &version in &self.config.client_versions {
            if !evidence.cannot_serve.get(version) {
                continue;
            }
            for host in around.peers() {
                let missing = delivery.missing.entry(host.into()).or_default();
                *missing.get_mut(version) = true;
            }
            delivery.arrival = Arrival::Dropped;
        }

        if delivery == self.reported {
            return None;
        }
        self.reported = delivery.clone();
        Some(Input::Delivery(delivery))
    }

    /// Returns how far the missing probes get, or `None` until that is known.
    fn arrival(
        &self,
        now: Time,
        around: Surroundings,
        versions: &[IpVersion],
        evidence: &Evidence,
    ) -> Option<Arrival> {
        let by_frames = self.arrival_of_clients(now, around);

        let mut losses = Vec::new();
        for &version in versions {
            if !self.history.all_missing(now, version) {
                continue;
            }

            if self.bypass.is_confirmed(version) && !around.is_relay_mode() {
                losses.push(Arrival::Dropped);
            } else {
                let counters = evidence.counters?;
                losses.push(counters.locate_loss(&self.history, version, by_frames)?);
            }
        }

        let worst = losses.into_iter().min_by_key(|arrival| match arrival {
            Arrival::Dropped => 0,
            Arrival::Unknown | Arrival::Nothing | Arrival::Clients => 1,
            Arrival::Filtered => 2,
        });
        Some(worst.unwrap_or(by_frames))
    }

    /// Returns what the client frames say about which of two hosts is unreachable.
    fn arrival_of_clients(&self, now: Time, around: Surroundings) -> Arrival {
        let versions = self.affected_versions(now, around.node);
        let arrival = self.client_frames.arrival(now, versions);

        // In relay mode they may come through the peer, so its broken link explains their absence
        // as well as that of its probes.
        let mut peers = self.history.live_hosts();
        let is_explained = around.is_relay_mode() && peers.any(|peer| around.has_worse_link(peer));

        // Flooded frames prove delivery only if the rules see them.
        let may_bypass_rules = IpVersion::BOTH
            .into_iter()
            .any(|version| *versions.get(version) && self.bypass.is_suspected(now, version));

        match arrival {
            Arrival::Nothing if is_explained => Arrival::Unknown,
            Arrival::Clients if may_bypass_rules && !around.is_relay_mode() => Arrival::Unknown,
            _ => arrival,
        }
    }

    /// Returns the IP versions whose client frames show which of two hosts is unreachable. If only
    /// the probes of one version are missing, in either direction, the clients of the other version
    /// say nothing about that.
    fn affected_versions(&self, now: Time, node: &Node) -> PerVersion<bool> {
        let mut affected = PerVersion::<bool>::default();
        if let Some(peer) = self.history.live_hosts().next()
            && let Some(report) = node.probing_peer(now, peer)
        {
            for version in versions(&self.config.vips) {
                let mut missed_by_peer = report.delivery.missing.values();
                *affected.get_mut(version) = self.history.all_missing(now, version)
                    || missed_by_peer.any(|missed| *missed.get(version));
            }
        }

        if affected.v4 || affected.v6 {
            affected
        } else {
            PerVersion { v4: true, v6: true }
        }
    }
}
