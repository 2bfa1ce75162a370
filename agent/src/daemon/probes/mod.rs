//! Delivery probes. This host sends probes the way a client would, and records which hosts' probes arrive. The core
//! decides how to react.
//!
//! A probe is sent as a raw frame on the service interface and received on an ordinary socket bound to the VIP, so it
//! takes the same path as a client packet: the switch, onemac's rules, reverse-path checks and the host firewall. If no
//! probes arrive, counters in the kernel rules show how far they got (`onemac_rules::ProbeArrivals`). This matters because a
//! firewall that drops the probe port says nothing about client traffic.

mod history;
mod reachability;
mod report;
pub mod resolution;
mod sockets;
mod tap;
mod targets;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::{Arrival, Delivery, IpVersion};
use onemac_core::node::{Input, Node};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_rules::{MacAddr, ProbeArrivals};
use tokio::sync::oneshot;

use self::history::ProbeHistory;
use self::reachability::Prober;
use self::resolution::{ProbeContext, ResolutionProbes};
use self::sockets::{LocalAddresses, Sockets};
use self::tap::Tap;
use super::context::Context;
use crate::config::setup;
use crate::gossip::probe::{self, Probe};
use crate::kernel::netfilter::{Netfilter, Traces};
use crate::kernel::packet::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// Interval at which received probes are read.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the kernel counters are read while probes are not arriving.
const COUNTER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A probe seen by the kernel must be at least this much later than the last received probe to count as a different
/// one.
const MIN_PROBE_GAP: Duration = Duration::from_millis(150);
/// Resolution of the kernel's probe timestamps.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(20);

/// Every Nth probe is padded to the interface's MTU, since replies to clients can be that large. If only large frames
/// are dropped, this shows up as partial loss ([`history::Loss`]) rather than as a total failure.
const LARGE_EVERY: u32 = 4;

/// Time and result of the last read of the kernel counters.
type CounterReading = (Time, Traces);

/// Sends this host's probes and tracks those received from other hosts.
pub struct Probes {
    seen: ProbeHistory,
    sockets: Sockets,
    own: LocalAddresses,
    send_socket: Option<PacketSocket>,
    /// The configuration values that the fields above were built for.
    config: ProbeConfig,
    /// MAC addresses of the hosts whose probes the rules accept.
    from: BTreeSet<MacAddr>,
    next_turn: Time,
    next_probe: Time,
    /// Number of probe rounds sent so far.
    rounds: u32,
    pending_read: Option<(Time, oneshot::Receiver<Option<Traces>>)>,
    last_reading: Option<CounterReading>,
    tap: Tap,
    reported: Delivery,
    pub resolution: ResolutionProbes,
    prober: Prober,
}

impl Probes {
    /// Creates the initial state, before any probe has been sent.
    pub fn new(now: Time, context: &Context) -> Self {
        let config = ProbeConfig::new(&context.config);
        Probes {
            seen: config.new_history(now),
            sockets: Sockets::default(),
            own: LocalAddresses::default(),
            send_socket: None,
            config,
            from: BTreeSet::new(),
            next_turn: now,
            next_probe: now,
            rounds: 0,
            pending_read: None,
            last_reading: None,
            tap: Tap::default(),
            reported: Delivery::default(),
            resolution: ResolutionProbes::default(),
            prober: Prober::default(),
        }
    }

    /// Returns the time since the last probe from `host`.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        self.seen.age(now, host, version)
    }

    /// Returns the next probe deadline for which a heartbeat would not wake the event loop anyway.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let turn = (context.config.timing.heartbeat > TICK_INTERVAL / 2).then_some(self.next_turn);
        turn.into_iter().chain(agent.reachability.next_deadline()).min()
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
        let Self { resolution, own, seen, .. } = self;
        own.refresh(now, &path.name);
        // Run this first, so that when a host's probes resume after a stall, its replies have already been processed.
        let mut inputs = resolution.tick(&ProbeContext { now, context, agent, path, own, seen });
        inputs.extend(self.poll_delivery(now, context, agent, path, kernel));
        inputs
    }

    fn poll_delivery(
        &mut self,
        now: Time,
        context: &Context,
        node: &Node,
        path: &PathState,
        kernel: &Kernel,
    ) -> Option<Input> {
        if now < self.next_turn {
            return None;
        }
        self.next_turn = now + TICK_INTERVAL;
        let of = ProbeConfig::new(&context.config);
        if of != self.config {
            (self.seen, self.sockets) = (of.new_history(now), Sockets::default());
            self.config = of;
        }
        // No probes can arrive while the packet path is down. Reset the history so that this is not treated as a
        // delivery failure after the path is repaired.
        if !path.up && !node.has_delivery_failure() {
            self.seen = self.config.new_history(now);
        }
        self.sockets.open(now, &self.config.vips, self.config.port, &context.warnings);
        let keys = context.secrets.keys();
        let alive = context.config.hosts.iter().map(|host| host.name.as_str());
        let alive: Vec<&str> = alive.filter(|host| node.is_peer_alive(host)).collect();
        let macs = || alive.iter().filter_map(|host| node.peer_mac(host)).map(MacAddr);
        if macs().any(|mac| !self.from.contains(&mac)) {
            self.from.extend(macs());
            kernel.netfilter.allow_probes_from(self.from.clone());
        }
        self.seen.set_live_hosts(now, &alive);
        for probe in self.sockets.read(&keys) {
            self.seen.record(now, &probe, node.live_report(&probe.host).map(|r| r.stamp.incarnation));
        }
        self.warn_about_loss(&context.warnings);
        if now >= self.next_probe {
            // Do not send extra probes to catch up on missed rounds.
            self.next_probe = (self.next_probe + self.seen.interval).max(now + self.seen.interval / 2);
            self.send(now, context, node, path);
        }
        let mut sight = self.assess_delivery(now, context, node, path, &kernel.netfilter, &alive)?;
        for version in versions(&self.config.vips).into_iter().filter(|version| kernel.cannot_serve(*version))
        {
            let all = alive.iter().map(|host| (*host).into());
            all.for_each(|host| *sight.missing.entry(host).or_default().get_mut(version) = true);
            sight.arrival = Arrival::Dropped;
        }
        (sight != self.reported).then(|| {
            self.reported = sight.clone();
            Input::Delivery(sight)
        })
    }

    fn send(&mut self, now: Time, context: &Context, node: &Node, path: &PathState) {
        if self.send_socket.as_ref().is_none_or(|wire| !wire.is_bound_to(path.index)) {
            // Use protocol 0, because the socket is only used for sending.
            self.send_socket = PacketSocket::open(path.index, 0).ok();
        }
        let Some(wire) = &self.send_socket else { return };
        self.rounds = self.rounds.wrapping_add(1);
        let size = if self.rounds.is_multiple_of(LARGE_EVERY) { self.own.frame_size() } else { 0 };
        let ProbeConfig { vips, port, .. } = &self.config;
        for version in versions(vips) {
            let is_it = |address: &&IpAddr| version_of(address) == version;
            let Some((from, to)) = self.own.address(version, vips).zip(vips.iter().find(is_it)) else {
                continue;
            };
            let probe = Probe {
                host: context.host.name.clone(),
                incarnation: node.incarnation(),
                sent_ms: now.0 / 1_000_000,
                v6: to.is_ipv6(),
                number: Some(self.rounds),
            };
            let payload = probe.sign(&context.secrets.keys());
            for mac in destinations(&context.config, node) {
                // Ignore errors. If the queue is full or the interface is down, the other hosts should see this probe as
                // lost.
                let _ = probe::frame((path.mac, mac), from, *to, *port, &payload).map(|mut frame| {
                    // Pad the frame. The receiver discards everything after the IP packet.
                    frame.resize(frame.len().max(size), 0);
                    wire.send(&frame)
                });
            }
        }
    }

    /// Returns the hosts whose probes are not arriving and how far those probes get, or `None` until that is known.
    fn assess_delivery(
        &mut self,
        now: Time,
        context: &Context,
        node: &Node,
        path: &PathState,
        netfilter: &Netfilter,
        alive: &[&str],
    ) -> Option<Delivery> {
        let versions = versions(&self.config.vips);
        let missing = self.seen.missing_hosts(now, &versions);
        let missed: Vec<IpVersion> =
            versions.iter().copied().filter(|version| self.seen.all_missing(now, *version)).collect();
        let since = versions.iter().map(|version| self.seen.newest(*version)).min().unwrap_or(now);
        let silent =
            !alive.is_empty() && now.since(since) >= self.seen.silence_timeout() - self.config.lease / 2;
        // Starting and stopping a trace each take a transaction, so wait until probes are definitely overdue.
        let overdue = silent && now.since(since) >= self.seen.interval + TICK_INTERVAL * 2;
        self.poll_counters(now, silent || !missed.is_empty(), overdue || !missed.is_empty(), netfilter);
        // With only two hosts, client frames are the only way to determine which one is unreachable.
        let in_doubt = alive.len() == 1 && (silent || !missed.is_empty() || node.peer_misses_our_probes());
        self.tap.update(now, in_doubt, path, context.config.mac.octets());
        let arrival = match missed.is_empty() {
            true => self.tap.arrival(now),
            false => {
                let answer = self.last_reading?;
                let lost = |version: &IpVersion| lost(&self.seen, *version, answer, self.tap.arrival(now));
                let lost: Vec<Arrival> = missed.iter().map(lost).collect::<Option<_>>()?;
                // Use the worst result.
                lost.into_iter().min_by_key(|arrival| match arrival {
                    Arrival::Dropped => 0,
                    Arrival::Filtered => 2,
                    Arrival::Unknown | Arrival::Nothing | Arrival::Clients => 1,
                })?
            }
        };
        Some(Delivery { missing, arrival })
    }

    /// Polls the kernel's probe counters for as long as `wanted` is true.
    fn poll_counters(&mut self, now: Time, wanted: bool, trace: bool, netfilter: &Netfilter) {
        if let Some((at, answer)) = &mut self.pending_read {
            match answer.try_recv() {
                Ok(probed) => {
                    self.last_reading = probed.map(|probed| (*at, probed)).or(self.last_reading);
                    self.pending_read = None;
                }
                Err(oneshot::error::TryRecvError::Closed) => self.pending_read = None,
                Err(oneshot::error::TryRecvError::Empty) => return,
            }
        }
        if !wanted {
            self.last_reading = None;
        } else if self.last_reading.is_none_or(|(at, _)| now.since(at) >= COUNTER_POLL_INTERVAL) {
            self.pending_read = Some((now, netfilter.probe_counters(trace)));
        }
    }
}

/// Returns the MAC addresses to which probes are sent, which are those that client packets are sent to.
fn destinations(config: &ClusterConfig, node: &Node) -> Vec<[u8; 6]> {
    if config.link != Link::Relay {
        return vec![config.mac.octets()];
    }
    let alive = config.hosts.iter().filter(|host| node.is_peer_alive(&host.name));
    alive.filter_map(|host| node.peer_mac(&host.name)).collect()
}

/// Returns where the probes of an IP version are being lost, or `None` if the last one arrived before tracing started.
/// `by_tap` is the result to use if no probes reach the interface.
fn lost(
    seen: &ProbeHistory,
    version: IpVersion,
    (asked, traces): CounterReading,
    by_tap: Arrival,
) -> Option<Arrival> {
    let ProbeArrivals { interface, input } = traces.probed[usize::from(version == IpVersion::V6)];
    let last = seen.newest(version) + MIN_PROBE_GAP;
    let came = |age: Option<Duration>| age.filter(|age| asked - *age > last);
    match (came(input), came(interface)) {
        (Some(_), _) => Some(Arrival::Filtered),
        (None, Some(age)) if age + TIMESTAMP_RESOLUTION < traces.traced_for => Some(Arrival::Dropped),
        (None, Some(_)) if traces.traced_for < seen.silence_timeout() => None,
        (None, _) => Some(by_tap),
    }
}

/// The configuration values that probes depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ProbeConfig {
    vips: Vec<IpAddr>,
    port: u16,
    hosts: usize,
    lease: Duration,
    heartbeat: Duration,
}

impl ProbeConfig {
    fn new(config: &ClusterConfig) -> Self {
        ProbeConfig {
            vips: config.vips.clone(),
            port: setup::probe_port(config),
            hosts: config.hosts.len(),
            lease: config.timing.lease,
            heartbeat: config.timing.heartbeat,
        }
    }

    /// Creates an empty history of received probes.
    fn new_history(&self, now: Time) -> ProbeHistory {
        ProbeHistory::new(now, self.hosts, versions(&self.vips).len(), self.lease)
    }
}

fn version_of(address: &IpAddr) -> IpVersion {
    if address.is_ipv4() { IpVersion::V4 } else { IpVersion::V6 }
}

/// Returns the IP versions used by the VIPs.
fn versions(vips: &[IpAddr]) -> Vec<IpVersion> {
    let has = |version: &IpVersion| vips.iter().any(|vip| version_of(vip) == *version);
    IpVersion::BOTH.into_iter().filter(has).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A probe that arrived before the input rules were traced says nothing about those rules. A firewall may be
    /// dropping only the probes, in which case the host must keep its slices.
    #[test]
    fn only_traced_probes_count_as_dropped() {
        let ms = Duration::from_millis;
        let seen = ProbeHistory::new(Time::from_millis(10_000), 2, 1, ms(800));
        let lost = |device: Option<u64>, input: Option<u64>, traced_for| {
            let probed = [ProbeArrivals { interface: device.map(ms), input: input.map(ms) }; 2];
            let answer = (Time::from_millis(12_000), Traces { probed, traced_for: ms(traced_for) });
            lost(&seen, IpVersion::V4, answer, Arrival::Nothing)
        };
        assert_eq!(lost(Some(100), None, 0), None);
        assert_eq!(lost(Some(300), None, 200), None);
        assert_eq!(lost(Some(100), None, 200), Some(Arrival::Dropped));
        assert_eq!(lost(Some(100), Some(100), 200), Some(Arrival::Filtered));
        assert_eq!(lost(None, None, 0), Some(Arrival::Nothing), "none comes: no reason to wait");
        assert_eq!(lost(Some(900), None, 800), Some(Arrival::Nothing), "none has come since");
    }
}
