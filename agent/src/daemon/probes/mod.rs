//! Delivery probes. This host sends probes the way a client would, and records which hosts' probes arrive. The core
//! decides how to react.
//!
//! A probe is sent as a raw frame on the service interface and received on an ordinary socket bound to the VIP, so it
//! takes the same path as a client packet: the switch, onemac's rules, reverse-path checks and the host firewall. If no
//! probes arrive, counters in the kernel rules show how far they got (`onemac_rules::Probed`). This matters because a
//! firewall that drops the probe port says nothing about client traffic.

pub mod answers;
mod reachability;
mod report;
mod seen;
mod sockets;
mod tap;
mod targets;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::Definition;
use onemac_core::node::{Input, Node};
use onemac_core::sight::{Arrival, IpVersion, Sight};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_rules::{MacAddr, Probed};
use tokio::sync::oneshot;

use self::answers::{Answers, Here};
use self::reachability::Prober;
use self::seen::Seen;
use self::sockets::{Own, Sockets};
use self::tap::Tap;
use super::context::Context;
use crate::config::setup;
use crate::gossip::probe::{self, Probe};
use crate::kernel::netfilter::{Netfilter, Traces};
use crate::kernel::packet::PacketSocket;
use crate::kernel::{Kernel, PathState};

/// Interval at which received probes are read.
const TURN: Duration = Duration::from_millis(200);
/// Interval at which the kernel counters are read while probes are not arriving.
const ASK: Duration = Duration::from_millis(200);
/// A probe seen by the kernel must be at least this much later than the last received probe to count as a different
/// one.
const LATER: Duration = Duration::from_millis(150);
/// Resolution of the kernel's probe timestamps.
const TICK: Duration = Duration::from_millis(20);

/// Every Nth probe is padded to the interface's MTU, since replies to clients can be that large. If only large frames
/// are dropped, this shows up as partial loss ([`seen::Loss`]) rather than as a total failure.
const LARGE_EVERY: u32 = 4;

/// Time and result of the last read of the kernel counters.
type Answer = (Time, Traces);

/// Sends this host's probes and tracks those received from other hosts.
pub struct Probes {
    seen: Seen,
    sockets: Sockets,
    own: Own,
    wire: Option<PacketSocket>,
    /// The configuration values that the fields above were built for.
    of: Of,
    /// MAC addresses of the hosts whose probes the rules accept.
    from: BTreeSet<MacAddr>,
    next_turn: Time,
    next_probe: Time,
    /// Number of probe rounds sent so far.
    rounds: u32,
    asked: Option<(Time, oneshot::Receiver<Option<Traces>>)>,
    answer: Option<Answer>,
    tap: Tap,
    told: Sight,
    pub answers: Answers,
    prober: Prober,
}

impl Probes {
    /// Creates the initial state, before any probe has been sent.
    pub fn new(now: Time, context: &Context) -> Self {
        let of = Of::new(&context.definition);
        Probes {
            seen: of.seen(now),
            sockets: Sockets::default(),
            own: Own::default(),
            wire: None,
            of,
            from: BTreeSet::new(),
            next_turn: now,
            next_probe: now,
            rounds: 0,
            asked: None,
            answer: None,
            tap: Tap::default(),
            told: Sight::default(),
            answers: Answers::default(),
            prober: Prober::default(),
        }
    }

    /// Returns the time since the last probe from `host`.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        self.seen.age(now, host, version)
    }

    /// Returns the next probe deadline for which a heartbeat would not wake the event loop anyway.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let turn = (context.definition.timing.heartbeat > TURN / 2).then_some(self.next_turn);
        turn.into_iter().chain(agent.reachability.due()).min()
    }

    /// Sends the probes that are due and reads the received ones. Returns inputs for the core. Never blocks.
    pub fn turn(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) -> Vec<Input> {
        let Self { answers, own, seen, .. } = self;
        own.follow(now, &path.name);
        // Run this first, so that when a host's probes resume after a stall, its replies have already been processed.
        let mut inputs = answers.turn(&Here { now, context, agent, path, own, seen });
        inputs.extend(self.look_for_probes(now, context, agent, path, kernel));
        inputs
    }

    fn look_for_probes(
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
        self.next_turn = now + TURN;
        let of = Of::new(&context.definition);
        if of != self.of {
            (self.seen, self.sockets) = (of.seen(now), Sockets::default());
            self.of = of;
        }
        // No probes can arrive while the packet path is down. Reset the history so that this is not treated as a
        // delivery failure after the path is repaired.
        if !path.up && !node.is_blind() {
            self.seen = self.of.seen(now);
        }
        self.sockets.open(now, &self.of.vips, self.of.port, &context.warnings);
        let keys = context.secrets.keys();
        let alive = context.definition.hosts.iter().map(|host| host.name.as_str());
        let alive: Vec<&str> = alive.filter(|host| node.hears(host)).collect();
        let macs = || alive.iter().filter_map(|host| node.mac_of(host)).map(MacAddr);
        if macs().any(|mac| !self.from.contains(&mac)) {
            self.from.extend(macs());
            kernel.netfilter.take_probes_of(self.from.clone());
        }
        self.seen.meet(now, &alive);
        for probe in self.sockets.read(&keys) {
            self.seen.take(now, &probe, node.living(&probe.host).map(|r| r.stamp.incarnation));
        }
        self.tell_loss(&context.warnings);
        if now >= self.next_probe {
            // Do not send extra probes to catch up on missed rounds.
            self.next_probe = (self.next_probe + self.seen.interval).max(now + self.seen.interval / 2);
            self.send(now, context, node, path);
        }
        let mut sight = self.look(now, context, node, path, &kernel.netfilter, &alive)?;
        for version in versions(&self.of.vips).into_iter().filter(|version| kernel.fails_clients(*version)) {
            let all = alive.iter().map(|host| (*host).into());
            all.for_each(|host| *sight.unseen.entry(host).or_default().of_mut(version) = true);
            sight.arrival = Arrival::Dropped;
        }
        (sight != self.told).then(|| {
            self.told = sight.clone();
            Input::Sight(sight)
        })
    }

    fn send(&mut self, now: Time, context: &Context, node: &Node, path: &PathState) {
        if self.wire.as_ref().is_none_or(|wire| !wire.is_on(path.index)) {
            // Use protocol 0, because the socket is only used for sending.
            self.wire = PacketSocket::open(path.index, 0).ok();
        }
        let Some(wire) = &self.wire else { return };
        self.rounds = self.rounds.wrapping_add(1);
        let size = if self.rounds.is_multiple_of(LARGE_EVERY) { self.own.frame_size() } else { 0 };
        let Of { vips, port, .. } = &self.of;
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
            let macs = (path.mac, context.definition.mac.octets());
            let frame = probe::frame(macs, from, *to, *port, &probe.sign(&context.secrets.keys()));
            // Ignore errors. If the queue is full or the interface is down, the other hosts should see this probe as
            // lost.
            let _ = frame.map(|mut frame| {
                // Pad the frame. The receiver discards everything after the IP packet.
                frame.resize(frame.len().max(size), 0);
                wire.send(&frame)
            });
        }
    }

    /// Returns the hosts whose probes are not arriving and how far those probes get, or `None` until that is known.
    fn look(
        &mut self,
        now: Time,
        context: &Context,
        node: &Node,
        path: &PathState,
        netfilter: &Netfilter,
        alive: &[&str],
    ) -> Option<Sight> {
        let versions = versions(&self.of.vips);
        let unseen = self.seen.unseen(now, &versions);
        let missed: Vec<IpVersion> =
            versions.iter().copied().filter(|version| self.seen.misses_all(now, *version)).collect();
        let since = versions.iter().map(|version| self.seen.newest(*version)).min().unwrap_or(now);
        let silent = !alive.is_empty() && now.since(since) >= self.seen.silence() - self.of.lease / 2;
        // Starting and stopping a trace each take a transaction, so wait until probes are definitely overdue.
        let overdue = silent && now.since(since) >= self.seen.interval + TURN * 2;
        self.ask(now, silent || !missed.is_empty(), overdue || !missed.is_empty(), netfilter);
        // With only two hosts, client frames are the only way to determine which one is unreachable.
        let in_doubt = alive.len() == 1 && (silent || !missed.is_empty() || node.is_missed());
        self.tap.follow(now, in_doubt, path, context.definition.mac.octets());
        let arrival = match missed.is_empty() {
            true => self.tap.arrival(now),
            false => {
                let answer = self.answer?;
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
        Some(Sight { unseen, arrival })
    }

    /// Polls the kernel's probe counters for as long as `wanted` is true.
    fn ask(&mut self, now: Time, wanted: bool, trace: bool, netfilter: &Netfilter) {
        if let Some((at, answer)) = &mut self.asked {
            match answer.try_recv() {
                Ok(probed) => {
                    self.answer = probed.map(|probed| (*at, probed)).or(self.answer);
                    self.asked = None;
                }
                Err(oneshot::error::TryRecvError::Closed) => self.asked = None,
                Err(oneshot::error::TryRecvError::Empty) => return,
            }
        }
        if !wanted {
            self.answer = None;
        } else if self.answer.is_none_or(|(at, _)| now.since(at) >= ASK) {
            self.asked = Some((now, netfilter.probed(trace)));
        }
    }
}

/// Returns where the probes of an IP version are being lost, or `None` if the last one arrived before tracing started.
/// `by_tap` is the result to use if no probes reach the interface.
fn lost(seen: &Seen, version: IpVersion, (asked, traces): Answer, by_tap: Arrival) -> Option<Arrival> {
    let Probed { device, input } = traces.probed[usize::from(version == IpVersion::V6)];
    let last = seen.newest(version) + LATER;
    let came = |age: Option<Duration>| age.filter(|age| asked - *age > last);
    match (came(input), came(device)) {
        (Some(_), _) => Some(Arrival::Filtered),
        (None, Some(age)) if age + TICK < traces.traced_for => Some(Arrival::Dropped),
        (None, Some(_)) if traces.traced_for < seen.silence() => None,
        (None, _) => Some(by_tap),
    }
}

/// The configuration values that probes depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Of {
    vips: Vec<IpAddr>,
    port: u16,
    hosts: usize,
    lease: Duration,
    heartbeat: Duration,
}

impl Of {
    fn new(definition: &Definition) -> Self {
        Of {
            vips: definition.vips.clone(),
            port: setup::probe_port(definition),
            hosts: definition.hosts.len(),
            lease: definition.timing.lease,
            heartbeat: definition.timing.heartbeat,
        }
    }

    /// Creates an empty history of received probes.
    fn seen(&self, now: Time) -> Seen {
        Seen::new(now, self.hosts, versions(&self.vips).len(), self.lease)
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
        let seen = Seen::new(Time::from_millis(10_000), 2, 1, ms(800));
        let lost = |device: Option<u64>, input: Option<u64>, traced_for| {
            let probed = [Probed { device: device.map(ms), input: input.map(ms) }; 2];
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
