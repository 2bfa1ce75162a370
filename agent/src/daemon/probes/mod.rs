//! Delivery probes: this host sends some as a client would, and notes which hosts' probes arrive. The core decides what follows.
//!
//! A probe leaves as a frame on the service device. It arrives at an ordinary socket of the shared address, after the whole path
//! of a client's packet: the switch, the rules of onemac, reverse-path checks, the host's firewall. Where none arrives, counters
//! in the kernel's rules tell how far probes have come (`onemac_rules::Probed`): a firewall that drops them by their port proves
//! nothing about clients.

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

/// Interval of reading the probes that have come.
const TURN: Duration = Duration::from_millis(200);
/// Interval of reading the kernel's counters, while probes do not arrive.
const ASK: Duration = Duration::from_millis(200);
/// Least time between the last probe that arrived and one seen by the kernel, for the latter to be a different one.
const LATER: Duration = Duration::from_millis(150);
/// Precision of the kernel's times of probes.
const TICK: Duration = Duration::from_millis(20);

/// Every so many probes one has the device's largest size, as answers to clients may. Where only such frames get lost, that is a
/// part of all probes ([`seen::Loss`]), and no silence.
const LARGE_EVERY: u32 = 4;

/// Time and result of the last reading of the kernel's counters.
type Answer = (Time, Traces);

/// Probes of this host, and its knowledge of the others'.
pub struct Probes {
    seen: Seen,
    sockets: Sockets,
    own: Own,
    wire: Option<PacketSocket>,
    /// Part of the definition for which the fields above were made.
    of: Of,
    /// MAC addresses of the hosts, from which the rules accept probes.
    from: BTreeSet<MacAddr>,
    next_turn: Time,
    next_probe: Time,
    /// Number of rounds of probes that were sent.
    rounds: u32,
    asked: Option<(Time, oneshot::Receiver<Option<Traces>>)>,
    answer: Option<Answer>,
    tap: Tap,
    told: Sight,
    pub answers: Answers,
    prober: Prober,
}

impl Probes {
    /// Creates the state before the first probe.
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

    /// Returns the time since a host's last probe.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        self.seen.age(now, host, version)
    }

    /// Returns when the next probe is due that no heartbeat would wake the loop for.
    pub fn due(&self, context: &Context, agent: &Agent) -> Option<Time> {
        let turn = (context.definition.timing.heartbeat > TURN / 2).then_some(self.next_turn);
        turn.into_iter().chain(agent.reachability.due()).min()
    }

    /// Sends the probes that are due and reads those that have come. Returns inputs for the core. Never waits.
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
        // First, so that a host whose probes resume after a standstill has its answers already.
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
        // Without a packet path no probe can arrive; the repaired host must not count as blind for that.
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
            // Missed probes are not made up for.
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
            // No protocol: the socket only sends.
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
            // A full queue or a device that is down loses this probe for the others, as it should.
            let _ = frame.map(|mut frame| {
                // The receiver cuts off what follows the packet.
                frame.resize(frame.len().max(size), 0);
                wire.send(&frame)
            });
        }
    }

    /// Returns the hosts whose probes do not come, and how far these get; none until that is known.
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
        // Tracing begins and ends with a transaction, so it waits until probes are certainly overdue.
        let overdue = silent && now.since(since) >= self.seen.interval + TURN * 2;
        self.ask(now, silent || !missed.is_empty(), overdue || !missed.is_empty(), netfilter);
        // Of two hosts, only clients' frames tell which one is unreachable.
        let in_doubt = alive.len() == 1 && (silent || !missed.is_empty() || node.is_missed());
        self.tap.follow(now, in_doubt, path, context.definition.mac.octets());
        let arrival = match missed.is_empty() {
            true => self.tap.arrival(now),
            false => {
                let answer = self.answer?;
                let lost = |version: &IpVersion| lost(&self.seen, *version, answer, self.tap.arrival(now));
                let lost: Vec<Arrival> = missed.iter().map(lost).collect::<Option<_>>()?;
                // The worst result counts.
                lost.into_iter().min_by_key(|arrival| match arrival {
                    Arrival::Dropped => 0,
                    Arrival::Filtered => 2,
                    Arrival::Unknown | Arrival::Nothing | Arrival::Clients => 1,
                })?
            }
        };
        Some(Sight { unseen, arrival })
    }

    /// Reads the kernel's counters of probes regularly, for as long as `wanted`.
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

/// Returns the place at which the probes of an IP version are lost; none while the last one has come before they were traced.
/// `by_tap` is the result if none comes to the device.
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

/// Part of the definition on which probes depend.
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

    /// Creates the state without any received probe.
    fn seen(&self, now: Time) -> Seen {
        Seen::new(now, self.hosts, versions(&self.vips).len(), self.lease)
    }
}

fn version_of(address: &IpAddr) -> IpVersion {
    if address.is_ipv4() { IpVersion::V4 } else { IpVersion::V6 }
}

/// Returns the IP versions of the shared addresses.
fn versions(vips: &[IpAddr]) -> Vec<IpVersion> {
    let has = |version: &IpVersion| vips.iter().any(|vip| version_of(vip) == *version);
    IpVersion::BOTH.into_iter().filter(has).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A probe that came before the input rules were traced says nothing about them: a firewall may drop probes alone, and the
    /// host must keep its slices then.
    #[test]
    fn only_a_traced_probe_counts_as_dropped() {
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
