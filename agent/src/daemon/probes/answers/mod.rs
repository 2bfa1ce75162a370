//! Checks that clients can resolve the VIPs, by sending the same ARP requests and neighbour solicitations as a client.
//! This reveals which machines answer for the VIPs and whose replies get through. The results are shared with all
//! hosts.
//!
//! One host sends requests on behalf of the cluster, and each serving host periodically sends an unsolicited reply.
//! Each host therefore sends and receives about ten packets per second for this, regardless of cluster size.

mod dialogue;
mod problems;
mod proofs;
mod stand_in;
pub(super) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_core::findings::{Fault, Findings, Stranger};
use onemac_core::node::{Input, LARGE};
use onemac_core::report::HostState;
use onemac_core::sight::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_rules::MacAddr;

use self::dialogue::Dialogue;
pub use self::problems::problems;
use self::proofs::Proofs;
use self::stand_in::{StandIn, who};
use self::wire::Wire;
use super::seen::Seen;
use super::sockets::Own;
use super::{version_of, versions};
use crate::config::setup::DEFAULT_SERVICE;
use crate::control::messages::Warning;
use crate::daemon::context::Context;
use crate::kernel::PathState;
use crate::kernel::discovery::{answer, proof, request};

/// Minimum interval between ticks, and the longer interval used while no replies are missing.
const TURN: Duration = Duration::from_millis(50);
const CALM_TURN: Duration = Duration::from_millis(150);
/// Gap between ticks after which this host is considered to have stalled.
const STOOD: Duration = Duration::from_millis(500);
/// Interval between requests for a VIP of the first and second IP version, and the interval while this host is joining.
const QUESTIONS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const JOINING: Duration = Duration::from_millis(300);
/// While this host is joining, a machine that answered for a VIP is considered down once its last reply is older than
/// this.
const HOLDS: Duration = Duration::from_millis(1000);
/// How long a foreign host continues to be reported after its last reply.
const STANDS: Duration = Duration::from_secs(5);
/// Interval between proofs while a peer is not acknowledging this host, in case ARP is all that the peer receives.
const URGENT: Duration = Duration::from_millis(150);
/// Maximum number of VIPs to probe.
const ADDRESSES_MAX: usize = 8;
/// Minimum protocol version of hosts that send proofs.
const PROVING: u8 = 8;

/// Local state that the probes depend on.
pub(super) struct Here<'a> {
    pub(super) now: Time,
    pub(super) context: &'a Context,
    pub(super) agent: &'a Agent,
    pub(super) path: &'a PathState,
    pub(super) own: &'a Own,
    pub(super) seen: &'a Seen,
}

/// Probe state for one VIP.
#[derive(Default)]
struct Question {
    dialogue: Dialogue,
    /// Owner of the requester's slice, which is expected to reply.
    owner: Option<String>,
}

/// A received frame that is relevant to the reachability probes.
pub(super) enum Heard {
    /// A reply to this host from the machine with this address.
    Reply(IpAddr, MacAddr),
    /// A peer's unsolicited ARP reply for a VIP.
    PeerArp(String),
}

/// State and results of all address resolution probes.
#[derive(Default)]
pub struct Answers {
    wire: Option<Wire>,
    next_turn: Time,
    next_proof: PerVersion<Time>,
    next_urgent_proof: Time,
    proofs: Proofs,
    questions: BTreeMap<IpAddr, Question>,
    heard: Vec<Heard>,
    /// The last machine outside the cluster that answered for a VIP, and when it did so.
    stranger: Option<(Time, Stranger)>,
    /// The last machine, inside or outside the cluster, that answered with the cluster MAC, and when it did so.
    holder: Option<(Time, [u8; 6])>,
    stand_in: StandIn,
    told: (Findings, Option<[u8; 6]>),
}

impl Answers {
    /// Reads received replies and sends the requests that are due. Returns inputs for the core. Never blocks.
    pub(super) fn turn(&mut self, here: &Here<'_>) -> Vec<Input> {
        let now = here.now;
        if now < self.next_turn {
            return Vec::new();
        }
        let stood = now.since(self.next_turn) >= STOOD;
        self.next_turn = now + TURN;
        let is_open = self.wire.as_ref().is_some_and(|wire| wire.is_on(here.path.index));
        if !is_open && here.path.carrier {
            self.wire = Wire::open(here.path.index).ok();
        }
        let Some(wire) = self.wire.take_if(|_| here.path.carrier) else {
            self.forgive(now);
            // Keep the known VIP holder while the link is down, but forget it if the socket cannot be opened.
            self.holder = self.holder.filter(|_| !here.path.carrier).map(|(_, mac)| (now, mac));
            return self.tell(now, self.told.0.clone(), here.agent.state() == HostState::Joining);
        };
        for frame in wire.read() {
            self.hear(here, &frame);
        }
        if stood || !is_open {
            self.forgive(now);
            // No requests were sent during the gap, so it is no evidence that the machine this host is waiting for has
            // stopped responding.
            self.holder = self.told.1.map(|mac| (now, mac)).or(self.holder);
        }
        let serving = serving(here);
        self.ask_for_addresses(here, &serving, &wire);
        self.prove(here, &wire);
        let findings = self.findings(here, &serving);
        self.stand_in(here, &serving, &findings, &wire);
        self.wire = Some(wire);
        let joins = here.agent.state() == HostState::Joining;
        if !joins && self.is_calm() {
            self.next_turn = now + CALM_TURN;
        }
        self.tell(now, findings, joins)
    }

    /// Returns whether no request needs a fast retry and this host is not replying on behalf of another.
    fn is_calm(&self) -> bool {
        !self.stand_in.is_on() && self.questions.values().all(|question| question.dialogue.is_calm())
    }

    /// Reads frames that have arrived between ticks.
    pub(super) fn read(&mut self, here: &Here<'_>) {
        for frame in self.wire.as_ref().map(Wire::read).unwrap_or_default() {
            self.hear(here, &frame);
        }
    }

    /// Returns the frames collected for the reachability probes since the last call.
    pub(super) fn take_heard(&mut self) -> Vec<Heard> {
        std::mem::take(&mut self.heard)
    }

    /// Sends a frame on the service interface.
    pub(super) fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(wire) = &self.wire {
            wire.send(frame);
        }
    }

    /// Records a machine that answers for a VIP and that the core already knows about.
    pub fn held_by(&mut self, now: Time, mac: [u8; 6]) {
        (self.holder, self.told.1) = (Some((now, mac)), Some(mac));
    }

    fn tell(&mut self, now: Time, findings: Findings, joins: bool) -> Vec<Input> {
        let holder = self.holder.filter(|(at, _)| joins && now.since(*at) < HOLDS).map(|(_, mac)| mac);
        // Several machines may reply alternately. Keep reporting the first one to the core.
        let holder = holder.map(|mac| self.told.1.unwrap_or(mac));
        let mut inputs = Vec::new();
        if holder != self.told.1 {
            self.told.1 = holder;
            inputs.push(Input::Answered { by: holder });
        }
        if findings != self.told.0 {
            self.told.0 = findings.clone();
            inputs.push(Input::Findings(Box::new(findings)));
        }
        inputs
    }

    /// Discards outstanding requests and resets the proof timers after this host has stalled or lost its link.
    fn forgive(&mut self, now: Time) {
        self.proofs.forgive(now);
        self.questions.values_mut().for_each(|question| question.dialogue.forgive());
    }

    /// Processes an ARP reply or neighbour advertisement.
    fn hear(&mut self, here: &Here<'_>, frame: &[u8]) -> Option<()> {
        let (address, mac) = answer(frame)?;
        let from: [u8; 6] = *frame.get(6..)?.first_chunk()?;
        let definition = &here.context.definition;
        if from == here.path.mac {
            return None;
        }
        if !definition.vips.contains(&address) {
            self.heard.extend(frame.starts_with(&here.path.mac).then_some(Heard::Reply(address, mac)));
            return None;
        }
        let others = || definition.hosts.iter().filter(|host| host.name != here.context.host.name);
        let host = others().find(|host| here.agent.mac_of(&host.name) == Some(from));
        let all_known = || others().all(|host| here.agent.mac_of(&host.name).is_some());
        let is_cluster_mac = mac.0 == definition.mac.octets();
        let machine = if is_cluster_mac { from } else { mac.0 };
        // A machine that advertises a different MAC address takes some of the clients, and is reported. One that
        // advertises the cluster MAC would cause duplicate replies to all clients.
        if is_cluster_mac {
            self.holder = Some((here.now, machine));
        }
        match host {
            _ if !is_cluster_mac || host.is_none() && all_known() => {
                let stranger = Stranger { address: address.to_string(), mac: machine };
                self.stranger = Some((here.now, stranger));
            }
            // A broadcast or multicast reply is a proof.
            Some(host) if frame[0] & 1 == 1 => {
                self.proofs.heard(here.now, &host.name, version_of(&address));
                self.heard.extend(address.is_ipv4().then(|| Heard::PeerArp(host.name.clone())));
            }
            Some(host) => {
                let question = self.questions.get_mut(&address)?;
                if question.owner.as_ref().is_none_or(|owner| *owner == host.name) {
                    question.dialogue.answered();
                }
            }
            None => {}
        }
        Some(())
    }

    /// Sends requests for the VIPs, if this host is responsible for doing so.
    fn ask_for_addresses(&mut self, here: &Here<'_>, serving: &[&str], wire: &Wire) {
        let joins = here.agent.state() == HostState::Joining;
        if !joins && serving.iter().min() != Some(&here.context.host.name.as_str()) {
            return self.questions.clear();
        }
        let vips = &here.context.definition.vips;
        let first = versions(vips).first().copied();
        // Every host has to process the requests of all hosts that start at the same time, so slow down in large
        // clusters.
        let joining = JOINING * (here.context.definition.hosts.len().div_ceil(LARGE) as u32).min(3);
        for vip in vips.iter().take(ADDRESSES_MAX) {
            let version = version_of(vip);
            let Some((asker, owner)) = asker(here, version) else { continue };
            let question = self.questions.entry(*vip).or_default();
            if question.owner != owner {
                *question = Question { owner, ..Question::default() };
            }
            let interval = if joins { joining } else { QUESTIONS[usize::from(Some(version) != first)] };
            if question.dialogue.ask(here.now, interval) {
                wire.send(request((MacAddr(here.path.mac), asker), *vip, None));
                if question.owner.is_none() {
                    // No particular host is expected to reply to this request.
                    question.dialogue.answered();
                }
            }
        }
    }

    /// Sends the unsolicited replies (proofs) that are due.
    fn prove(&mut self, here: &Here<'_>, wire: &Wire) {
        let definition = &here.context.definition;
        if !here.agent.state().serves() || definition.hosts.len() < 2 {
            return;
        }
        for (is_second, version) in versions(&definition.vips).into_iter().enumerate() {
            let next = self.next_proof.of_mut(version);
            let is_urgent = version == IpVersion::V4
                && here.now >= self.next_urgent_proof
                && here.agent.wants_answers(here.now)
                && here.agent.unresponsive_peers(here.now).any(|(_, heard)| here.now.since(heard) < URGENT);
            if is_urgent {
                self.next_urgent_proof = here.now + URGENT;
            } else if here.now >= *next {
                // Keep to the schedule, so that a late tick does not delay subsequent proofs.
                let interval = proofs::interval(definition.hosts.len(), is_second > 0);
                *next = (*next + interval).max(here.now + interval * 3 / 4);
            } else {
                continue;
            }
            let vip = definition.vips.iter().find(|vip| version_of(vip) == version);
            let own = here.own.address(version, &definition.vips).unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let own = (MacAddr(here.path.mac), own);
            wire.send(vip.and_then(|vip| proof(own, *vip, definition.mac.octets().into())));
        }
    }

    fn findings(&mut self, here: &Here<'_>, serving: &[&str]) -> Findings {
        let definition = &here.context.definition;
        let proving: Vec<&str> = serving
            .iter()
            .copied()
            .filter(|host| *host != here.context.host.name && here.agent.speaks(host) >= PROVING)
            .collect();
        self.proofs.expect(here.now, &proving);
        let mut mute: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for (is_second, version) in versions(&definition.vips).into_iter().enumerate() {
            let interval = proofs::interval(definition.hosts.len(), is_second > 0);
            for host in &proving {
                let ages =
                    IpVersion::BOTH.into_iter().filter_map(|version| here.seen.age(here.now, host, version));
                let other = ages.min().map(|age| here.now - age);
                if self.proofs.are_missing(host, version, interval, other) {
                    *mute.entry((*host).into()).or_default().of_mut(version) = true;
                }
            }
        }
        let silent = self.questions.iter().filter(|(_, question)| question.dialogue.is_silent());
        for (vip, owner) in silent.filter_map(|(vip, question)| Some((vip, question.owner.clone()?))) {
            *mute.entry(owner).or_default().of_mut(version_of(vip)) = true;
        }
        // Hosts with a different config file are reported separately, and their first report may arrive after their
        // reply.
        self.stranger
            .take_if(|(at, it)| here.now.since(*at) >= STANDS || here.agent.is_of_unnamed_host(it.mac));
        let fault = |Warning { what, advice, .. }| Fault { what, advice };
        let routers = here.agent.reachability.router_states();
        Findings {
            stranger: self.stranger.as_ref().map(|(_, stranger)| stranger.clone()),
            mute,
            routers: routers.map(|(address, replies)| (address.to_string(), replies)).collect(),
            faults: here.context.warnings.of_clients().into_iter().map(fault).collect(),
        }
    }

    /// Replies on behalf of any host whose own replies are not reaching part of the network.
    fn stand_in(&mut self, here: &Here<'_>, serving: &[&str], findings: &Findings, wire: &Wire) {
        let Here { context, agent: node, path, .. } = here;
        let others = serving.iter().filter(|host| **host != context.host.name);
        let told = others.flat_map(|host| &node.findings_of(host).mute).chain(&findings.mute);
        let mute: BTreeSet<&str> = told.map(|(host, _)| host.as_str()).collect();
        let is_ours = !mute.is_empty() && who(serving, &mute) == Some(context.host.name.as_str());
        let is_unanswered = |asker: IpAddr| owner(here, asker).is_some_and(|owner| mute.contains(owner));
        let definition = &context.definition;
        let answer = (&definition.vips[..], definition.mac.octets().into(), definition.router);
        self.stand_in.follow(is_ours, (path.index, MacAddr(path.mac)), answer, wire, is_unanswered);
    }
}

/// Returns the hosts that are serving and receiving client traffic, including the local host.
fn serving<'a>(here: &Here<'a>) -> Vec<&'a str> {
    let hosts = here.context.definition.hosts.iter().map(|host| host.name.as_str());
    let serves = |host: &&str| match *host == here.context.host.name {
        true => here.agent.state().serves() && !here.agent.is_blind(),
        false => here.agent.living(host).is_some_and(|report| report.state.serves() && !report.blind),
    };
    hosts.filter(serves).collect()
}

/// Returns the host responsible for replying to requests from this address.
fn owner<'a>(here: &Here<'a>, asker: IpAddr) -> Option<&'a str> {
    let slice = here.context.slice_of(DEFAULT_SERVICE, asker, None);
    here.agent.table(DEFAULT_SERVICE)?.owner(slice)
}

/// Returns a source address for the request and the host expected to reply, preferring a remote host. The host is
/// `None` while slices are moving.
fn asker(here: &Here<'_>, version: IpVersion) -> Option<(IpAddr, Option<String>)> {
    let own = here.own.address(version, &here.context.definition.vips);
    // The unspecified address is only used for IPv4, because over IPv6 the reply would be multicast to all nodes.
    let none = Some(Ipv4Addr::UNSPECIFIED.into()).filter(|_| version == IpVersion::V4);
    let owner =
        |asker| owner(here, asker).filter(|owner| *owner != here.context.host.name).map(str::to_owned);
    let askers = own.into_iter().chain(none);
    let answered = askers.clone().find_map(|asker| Some((asker, Some(owner(asker)?))));
    answered.filter(|_| here.agent.is_settled()).or_else(|| askers.clone().next().map(|asker| (asker, None)))
}
