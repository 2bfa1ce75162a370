//! Tests whether clients get answers, by a client's own questions: who has the shared addresses, and whose answers to ARP and
//! neighbour discovery arrive. All hosts learn the findings.
//!
//! One host asks for all, and each serving host sends an unsolicited answer now and then. So a host sends and receives some ten
//! packets a second for this, in a cluster of any size.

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

/// Least time between two turns, and the same while no answer is missing.
const TURN: Duration = Duration::from_millis(50);
const CALM_TURN: Duration = Duration::from_millis(150);
/// Time without a turn after which this host counts as having stood still.
const STOOD: Duration = Duration::from_millis(500);
/// Interval of questions for a shared address, of the first IP version and of the second; and while this host joins.
const QUESTIONS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const JOINING: Duration = Duration::from_millis(300);
/// Age of a joining host's last answer above which the answering machine counts as gone.
const HOLDS: Duration = Duration::from_millis(1000);
/// Time for which a stranger is reported after its last answer.
const STANDS: Duration = Duration::from_secs(5);
/// Interval of proofs while a peer does not acknowledge this host: it may receive nothing but ARP.
const URGENT: Duration = Duration::from_millis(150);
/// Limit of shared addresses that are asked for.
const ADDRESSES_MAX: usize = 8;
/// Least protocol of hosts that send proofs.
const PROVING: u8 = 8;

/// State on which the questions depend.
pub(super) struct Here<'a> {
    pub(super) now: Time,
    pub(super) context: &'a Context,
    pub(super) agent: &'a Agent,
    pub(super) path: &'a PathState,
    pub(super) own: &'a Own,
    pub(super) seen: &'a Seen,
}

/// Questions for one shared address.
#[derive(Default)]
struct Question {
    dialogue: Dialogue,
    /// Owner of the asker's slice, which should answer.
    owner: Option<String>,
}

/// A received frame that concerns the reachability probes.
pub(super) enum Heard {
    /// A reply to this host from the machine with this address.
    Reply(IpAddr, MacAddr),
    /// A peer's unsolicited ARP reply for a VIP.
    PeerArp(String),
}

/// All questions, and their results.
#[derive(Default)]
pub struct Answers {
    wire: Option<Wire>,
    next_turn: Time,
    next_proof: PerVersion<Time>,
    next_urgent_proof: Time,
    proofs: Proofs,
    questions: BTreeMap<IpAddr, Question>,
    heard: Vec<Heard>,
    /// Last machine outside the cluster that has answered for a shared address, and the time.
    stranger: Option<(Time, Stranger)>,
    /// Last machine of any kind that has answered with the cluster MAC, and the time.
    holder: Option<(Time, [u8; 6])>,
    stand_in: StandIn,
    told: (Findings, Option<[u8; 6]>),
}

impl Answers {
    /// Reads the answers that have come, and sends the questions that are due. Returns inputs for the core. Never waits.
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
            // A missing link preserves the present knowledge; a missing socket ends it.
            self.holder = self.holder.filter(|_| !here.path.carrier).map(|(_, mac)| (now, mac));
            return self.tell(now, self.told.0.clone(), here.agent.state() == HostState::Joining);
        };
        for frame in wire.read() {
            self.hear(here, &frame);
        }
        if stood || !is_open {
            self.forgive(now);
            // This host has not asked meanwhile, so the machine for which it waits has not fallen silent.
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

    /// Whether no question has to be repeated soon, and no client waits for this host as a stand-in.
    fn is_calm(&self) -> bool {
        !self.stand_in.is_on() && self.questions.values().all(|question| question.dialogue.is_calm())
    }

    /// Reads the frames that have arrived, between two turns.
    pub(super) fn read(&mut self, here: &Here<'_>) {
        for frame in self.wire.as_ref().map(Wire::read).unwrap_or_default() {
            self.hear(here, &frame);
        }
    }

    /// Returns what has been read for the reachability probes since the last call.
    pub(super) fn take_heard(&mut self) -> Vec<Heard> {
        std::mem::take(&mut self.heard)
    }

    /// Sends a frame on the service interface.
    pub(super) fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(wire) = &self.wire {
            wire.send(frame);
        }
    }

    /// Notes a machine that answers for a shared address, and that the core already knows.
    pub fn held_by(&mut self, now: Time, mac: [u8; 6]) {
        (self.holder, self.told.1) = (Some((now, mac)), Some(mac));
    }

    fn tell(&mut self, now: Time, findings: Findings, joins: bool) -> Vec<Input> {
        let holder = self.holder.filter(|(at, _)| joins && now.since(*at) < HOLDS).map(|(_, mac)| mac);
        // Several machines may answer in turn; the core keeps the first.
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

    /// Forgets open questions and proofs, since this host did not run, or had no wire.
    fn forgive(&mut self, now: Time) {
        self.proofs.forgive(now);
        self.questions.values_mut().for_each(|question| question.dialogue.forgive());
    }

    /// Reads an answer.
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
        // A machine with another MAC address is reported, and takes some clients; one with the cluster's would answer all of them
        // twice.
        if is_cluster_mac {
            self.holder = Some((here.now, machine));
        }
        match host {
            _ if !is_cluster_mac || host.is_none() && all_known() => {
                let stranger = Stranger { address: address.to_string(), mac: machine };
                self.stranger = Some((here.now, stranger));
            }
            // An answer to all machines is a proof.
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

    /// Asks for the holders of the shared addresses, if this host is the one to ask.
    fn ask_for_addresses(&mut self, here: &Here<'_>, serving: &[&str], wire: &Wire) {
        let joins = here.agent.state() == HostState::Joining;
        if !joins && serving.iter().min() != Some(&here.context.host.name.as_str()) {
            return self.questions.clear();
        }
        let vips = &here.context.definition.vips;
        let first = versions(vips).first().copied();
        // Every host reads the questions of all that start together.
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
                    // No host has to answer this question.
                    question.dialogue.answered();
                }
            }
        }
    }

    /// Sends the unsolicited answers that are due.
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
                // A late turn does not delay the following proofs.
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
        // Hosts with other files are named as such; their first report may come after their answer.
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

    /// Answers in the place of a host whose answers do not arrive somewhere.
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

/// Returns the hosts that serve and that clients reach, this one included.
fn serving<'a>(here: &Here<'a>) -> Vec<&'a str> {
    let hosts = here.context.definition.hosts.iter().map(|host| host.name.as_str());
    let serves = |host: &&str| match *host == here.context.host.name {
        true => here.agent.state().serves() && !here.agent.is_blind(),
        false => here.agent.living(host).is_some_and(|report| report.state.serves() && !report.blind),
    };
    hosts.filter(serves).collect()
}

/// Returns the host that answers this asker.
fn owner<'a>(here: &Here<'a>, asker: IpAddr) -> Option<&'a str> {
    let slice = here.context.slice_of(DEFAULT_SERVICE, asker, None);
    here.agent.table(DEFAULT_SERVICE)?.owner(slice)
}

/// Returns an address to ask from, and the host that should answer: another one, if possible; none while slices move.
fn asker(here: &Here<'_>, version: IpVersion) -> Option<(IpAddr, Option<String>)> {
    let own = here.own.address(version, &here.context.definition.vips);
    // Over IPv6 the answer to such a question would go to all machines.
    let none = Some(Ipv4Addr::UNSPECIFIED.into()).filter(|_| version == IpVersion::V4);
    let owner =
        |asker| owner(here, asker).filter(|owner| *owner != here.context.host.name).map(str::to_owned);
    let askers = own.into_iter().chain(none);
    let answered = askers.clone().find_map(|asker| Some((asker, Some(owner(asker)?))));
    answered.filter(|_| here.agent.is_settled()).or_else(|| askers.clone().next().map(|asker| (asker, None)))
}
