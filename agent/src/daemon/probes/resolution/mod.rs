//! Checks that clients can resolve the VIPs, by sending the same ARP requests and neighbour solicitations as a client.
//! This reveals which machines answer for the VIPs and whose replies get through. The results are shared with all
//! hosts.
//!
//! One host sends requests on behalf of the cluster, and each serving host periodically sends an unsolicited reply.
//! Each host therefore sends and receives about ten packets per second for this, regardless of cluster size.

mod problems;
mod proofs;
mod proxy;
mod reply_tracker;
pub(super) mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_config::Link;
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Input, LARGE_CLUSTER};
use onemac_core::probe_results::{Fault, ForeignHost, ProbeResults};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_rules::MacAddr;

pub use self::problems::problems;
use self::proofs::Proofs;
use self::proxy::{ReplyProxy, select_proxy};
use self::reply_tracker::ReplyTracker;
use self::sockets::ReplySockets;
use super::history::ProbeHistory;
use super::sockets::LocalAddresses;
use super::{version_of, versions};
use crate::config::setup::DEFAULT_SERVICE;
use crate::control::messages::Warning;
use crate::daemon::context::Context;
use crate::kernel::PathState;
use crate::kernel::discovery::{parse_reply, request, test_reply};

/// Minimum interval between ticks, and the longer interval used while no replies are missing.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(150);
/// Gap between ticks after which this host is considered to have stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// Interval between requests for a VIP of the first and second IP version, and the interval while this host is joining.
const REQUEST_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const JOINING: Duration = Duration::from_millis(300);
/// While this host is joining, a machine that answered for a VIP is considered down once its last reply is older than
/// this.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long a foreign host continues to be reported after its last reply.
const FOREIGN_HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between proofs while a peer is not acknowledging this host, in case ARP is all that the peer receives.
const URGENT: Duration = Duration::from_millis(150);
/// Maximum number of VIPs to probe.
const ADDRESSES_MAX: usize = 8;
/// Minimum protocol version of hosts that send proofs.
const MIN_PROOF_PROTOCOL: u8 = 8;

/// Local state that the probes depend on.
pub(super) struct ProbeContext<'a> {
    pub(super) now: Time,
    pub(super) context: &'a Context,
    pub(super) agent: &'a Agent,
    pub(super) path: &'a PathState,
    pub(super) own: &'a LocalAddresses,
    pub(super) seen: &'a ProbeHistory,
}

impl ProbeContext<'_> {
    /// Whether a single host answers for each VIP. The others must then send no proofs and no proxy replies.
    fn is_relay_mode(&self) -> bool {
        self.context.config.link == Link::Relay
    }
}

/// Probe state for one VIP.
#[derive(Default)]
struct VipProbe {
    tracker: ReplyTracker,
    /// Owner of the requester's slice, which is expected to reply.
    owner: Option<String>,
}

/// A received frame that is relevant to the reachability probes.
pub(super) enum ReceivedFrame {
    /// A reply to this host from the machine with this address.
    Reply(IpAddr, MacAddr),
    /// A peer's unsolicited ARP reply for a VIP.
    PeerArp(String),
}

/// State and results of all address resolution probes.
#[derive(Default)]
pub struct ResolutionProbes {
    sockets: Option<ReplySockets>,
    next_turn: Time,
    next_proof: PerVersion<Time>,
    next_urgent_proof: Time,
    proofs: Proofs,
    vip_probes: BTreeMap<IpAddr, VipProbe>,
    heard: Vec<ReceivedFrame>,
    /// The last machine outside the cluster that answered for a VIP, and when it did so.
    foreign_host: Option<(Time, ForeignHost)>,
    /// The last machine, inside or outside the cluster, that answered with the cluster MAC, and when it did so.
    holder: Option<(Time, [u8; 6])>,
    proxy: ReplyProxy,
    reported: (ProbeResults, Option<[u8; 6]>),
}

impl ResolutionProbes {
    /// Reads received replies and sends the requests that are due. Returns inputs for the core. Never blocks.
    pub(super) fn tick(&mut self, here: &ProbeContext<'_>) -> Vec<Input> {
        let now = here.now;
        if now < self.next_turn {
            return Vec::new();
        }
        let stood = now.since(self.next_turn) >= STALL_THRESHOLD;
        self.next_turn = now + TICK_INTERVAL;
        let is_open = self.sockets.as_ref().is_some_and(|wire| wire.is_bound_to(here.path.index));
        if !is_open && here.path.carrier {
            self.sockets = ReplySockets::open(here.path.index).ok();
        }
        let Some(wire) = self.sockets.take_if(|_| here.path.carrier) else {
            self.discard_pending(now);
            // Keep the known VIP holder while the link is down, but forget it if the socket cannot be opened.
            self.holder = self.holder.filter(|_| !here.path.carrier).map(|(_, mac)| (now, mac));
            return self.report_changes(
                now,
                self.reported.0.clone(),
                here.agent.state() == HostState::Joining,
            );
        };
        for frame in wire.read() {
            self.handle_reply(here, &frame);
        }
        if stood || !is_open {
            self.discard_pending(now);
            // No requests were sent during the gap, so it is no evidence that the machine this host is waiting for has
            // stopped responding.
            self.holder = self.reported.1.map(|mac| (now, mac)).or(self.holder);
        }
        let serving = serving(here);
        self.send_requests(here, &serving, &wire);
        self.send_proofs(here, &wire);
        let findings = self.probe_results(here, &serving);
        self.update_proxy(here, &serving, &findings, &wire);
        self.sockets = Some(wire);
        let joins = here.agent.state() == HostState::Joining;
        if !joins && self.is_idle() {
            self.next_turn = now + IDLE_TICK_INTERVAL;
        }
        self.report_changes(now, findings, joins)
    }

    /// Returns whether no request needs a fast retry and this host is not replying on behalf of another.
    fn is_idle(&self) -> bool {
        !self.proxy.is_active() && self.vip_probes.values().all(|question| question.tracker.is_loss_free())
    }

    /// Reads frames that have arrived between ticks.
    pub(super) fn read(&mut self, here: &ProbeContext<'_>) {
        for frame in self.sockets.as_ref().map(ReplySockets::read).unwrap_or_default() {
            self.handle_reply(here, &frame);
        }
    }

    /// Returns the frames collected for the reachability probes since the last call.
    pub(super) fn take_received(&mut self) -> Vec<ReceivedFrame> {
        std::mem::take(&mut self.heard)
    }

    /// Sends a frame on the service interface.
    pub(super) fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(wire) = &self.sockets {
            wire.send(frame);
        }
    }

    /// Records a machine that answers for a VIP and that the core already knows about.
    pub fn set_vip_holder(&mut self, now: Time, mac: [u8; 6]) {
        (self.holder, self.reported.1) = (Some((now, mac)), Some(mac));
    }

    fn report_changes(&mut self, now: Time, findings: ProbeResults, joins: bool) -> Vec<Input> {
        let holder =
            self.holder.filter(|(at, _)| joins && now.since(*at) < HOLDER_TIMEOUT).map(|(_, mac)| mac);
        // Several machines may reply alternately. Keep reporting the first one to the core.
        let holder = holder.map(|mac| self.reported.1.unwrap_or(mac));
        let mut inputs = Vec::new();
        if holder != self.reported.1 {
            self.reported.1 = holder;
            inputs.push(Input::VipProbeReply { by: holder });
        }
        if findings != self.reported.0 {
            self.reported.0 = findings.clone();
            inputs.push(Input::ProbeResults(Box::new(findings)));
        }
        inputs
    }

    /// Discards outstanding requests and resets the proof timers after this host has stalled or lost its link.
    fn discard_pending(&mut self, now: Time) {
        self.proofs.reset(now);
        self.vip_probes.values_mut().for_each(|question| question.tracker.discard_pending());
    }

    /// Processes an ARP reply or neighbour advertisement.
    fn handle_reply(&mut self, here: &ProbeContext<'_>, frame: &[u8]) -> Option<()> {
        let (address, mac) = parse_reply(frame)?;
        let from: [u8; 6] = *frame.get(6..)?.first_chunk()?;
        let config = &here.context.config;
        if from == here.path.mac {
            return None;
        }
        if !config.vips.contains(&address) {
            self.heard
                .extend(frame.starts_with(&here.path.mac).then_some(ReceivedFrame::Reply(address, mac)));
            return None;
        }
        let others = || config.hosts.iter().filter(|host| host.name != here.context.host.name);
        let host = others().find(|host| here.agent.peer_mac(&host.name) == Some(from));
        let all_known = || others().all(|host| here.agent.peer_mac(&host.name).is_some());
        // In relay mode, hosts advertise the address that they send from.
        let is_cluster_mac = mac.0 == if here.is_relay_mode() { from } else { config.mac.octets() };
        let machine = if is_cluster_mac { from } else { mac.0 };
        // A machine that advertises a different MAC address takes some of the clients, and is reported. One that
        // advertises the cluster MAC would cause duplicate replies to all clients.
        if is_cluster_mac {
            self.holder = Some((here.now, machine));
        }
        match host {
            _ if !is_cluster_mac || host.is_none() && all_known() => {
                let stranger = ForeignHost { address: address.to_string(), mac: machine };
                self.foreign_host = Some((here.now, stranger));
            }
            // A broadcast or multicast reply is a proof.
            Some(host) if frame[0] & 1 == 1 => {
                self.proofs.record(here.now, &host.name, version_of(&address));
                self.heard.extend(address.is_ipv4().then(|| ReceivedFrame::PeerArp(host.name.clone())));
            }
            Some(host) => {
                let question = self.vip_probes.get_mut(&address)?;
                if question.owner.as_ref().is_none_or(|owner| *owner == host.name) {
                    question.tracker.record_reply();
                }
            }
            None => {}
        }
        Some(())
    }

    /// Sends requests for the VIPs, if this host is responsible for doing so.
    fn send_requests(&mut self, here: &ProbeContext<'_>, serving: &[&str], wire: &ReplySockets) {
        let joins = here.agent.state() == HostState::Joining;
        if !joins && serving.iter().min() != Some(&here.context.host.name.as_str()) {
            return self.vip_probes.clear();
        }
        let vips = &here.context.config.vips;
        let first = versions(vips).first().copied();
        // Every host has to process the requests of all hosts that start at the same time, so slow down in large
        // clusters.
        let joining = JOINING * (here.context.config.hosts.len().div_ceil(LARGE_CLUSTER) as u32).min(3);
        for vip in vips.iter().take(ADDRESSES_MAX) {
            let version = version_of(vip);
            let Some((asker, owner)) = request_source(here, version) else { continue };
            let question = self.vip_probes.entry(*vip).or_default();
            if question.owner != owner {
                *question = VipProbe { owner, ..VipProbe::default() };
            }
            let interval =
                if joins { joining } else { REQUEST_INTERVALS[usize::from(Some(version) != first)] };
            if question.tracker.poll_request(here.now, interval) {
                wire.send(request((MacAddr(here.path.mac), asker), *vip, None));
                if question.owner.is_none() {
                    // No particular host is expected to reply to this request.
                    question.tracker.record_reply();
                }
            }
        }
    }

    /// Sends the unsolicited replies (proofs) that are due.
    fn send_proofs(&mut self, here: &ProbeContext<'_>, wire: &ReplySockets) {
        let config = &here.context.config;
        if !here.agent.state().is_serving() || config.hosts.len() < 2 || here.is_relay_mode() {
            return;
        }
        for (is_second, version) in versions(&config.vips).into_iter().enumerate() {
            let next = self.next_proof.get_mut(version);
            let is_urgent = version == IpVersion::V4
                && here.now >= self.next_urgent_proof
                && here.agent.needs_reachability_probe(here.now)
                && here.agent.unresponsive_peers(here.now).any(|(_, heard)| here.now.since(heard) < URGENT);
            if is_urgent {
                self.next_urgent_proof = here.now + URGENT;
            } else if here.now >= *next {
                // Keep to the schedule, so that a late tick does not delay subsequent proofs.
                let interval = proofs::interval(config.hosts.len(), is_second > 0);
                *next = (*next + interval).max(here.now + interval * 3 / 4);
            } else {
                continue;
            }
            let vip = config.vips.iter().find(|vip| version_of(vip) == version);
            let own = here.own.address(version, &config.vips).unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let own = (MacAddr(here.path.mac), own);
            wire.send(vip.and_then(|vip| test_reply(own, *vip, config.mac.octets().into())));
        }
    }

    fn probe_results(&mut self, here: &ProbeContext<'_>, serving: &[&str]) -> ProbeResults {
        let config = &here.context.config;
        let proving: Vec<&str> = serving
            .iter()
            .copied()
            .filter(|_| !here.is_relay_mode())
            .filter(|host| {
                *host != here.context.host.name && here.agent.protocol_version(host) >= MIN_PROOF_PROTOCOL
            })
            .collect();
        self.proofs.expect(here.now, &proving);
        let mut cannot_send: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for (is_second, version) in versions(&config.vips).into_iter().enumerate() {
            let interval = proofs::interval(config.hosts.len(), is_second > 0);
            for host in &proving {
                let ages =
                    IpVersion::BOTH.into_iter().filter_map(|version| here.seen.age(here.now, host, version));
                let other = ages.min().map(|age| here.now - age);
                if self.proofs.are_missing(host, version, interval, other) {
                    *cannot_send.entry((*host).into()).or_default().get_mut(version) = true;
                }
            }
        }
        let silent = self.vip_probes.iter().filter(|(_, question)| question.tracker.is_unresponsive());
        for (vip, owner) in silent.filter_map(|(vip, question)| Some((vip, question.owner.clone()?))) {
            *cannot_send.entry(owner).or_default().get_mut(version_of(vip)) = true;
        }
        // Hosts with a different config file are reported separately, and their first report may arrive after their
        // reply.
        self.foreign_host.take_if(|(at, it)| {
            here.now.since(*at) >= FOREIGN_HOST_TIMEOUT || here.agent.is_unlisted_host_mac(it.mac)
        });
        let fault = |Warning { what, advice, .. }| Fault { what, advice };
        let routers = here.agent.reachability.router_states();
        ProbeResults {
            foreign_host: self.foreign_host.as_ref().map(|(_, stranger)| stranger.clone()),
            cannot_send,
            routers: routers.map(|(address, replies)| (address.to_string(), replies)).collect(),
            faults: here.context.warnings.client_affecting().into_iter().map(fault).collect(),
        }
    }

    /// Replies on behalf of any host whose own replies are not reaching part of the network.
    fn update_proxy(
        &mut self,
        here: &ProbeContext<'_>,
        serving: &[&str],
        findings: &ProbeResults,
        wire: &ReplySockets,
    ) {
        let ProbeContext { context, agent: node, path, .. } = here;
        let others = serving.iter().filter(|host| **host != context.host.name);
        let told =
            others.flat_map(|host| &node.probe_results_for(host).cannot_send).chain(&findings.cannot_send);
        let mute: BTreeSet<&str> = told.map(|(host, _)| host.as_str()).collect();
        let is_ours = !mute.is_empty() && select_proxy(serving, &mute) == Some(context.host.name.as_str());
        let is_unanswered = |asker: IpAddr| owner(here, asker).is_some_and(|owner| mute.contains(owner));
        let config = &context.config;
        let answer = (&config.vips[..], config.mac.octets().into(), config.router);
        self.proxy.update(is_ours, (path.index, MacAddr(path.mac)), answer, wire, is_unanswered);
    }
}

/// Returns the hosts that are serving and receiving client traffic, including the local host.
fn serving<'a>(here: &ProbeContext<'a>) -> Vec<&'a str> {
    let hosts = here.context.config.hosts.iter().map(|host| host.name.as_str());
    let serves = |host: &&str| match *host == here.context.host.name {
        true => here.agent.state().is_serving() && !here.agent.has_delivery_failure(),
        false => here
            .agent
            .live_report(host)
            .is_some_and(|report| report.state.is_serving() && !report.no_delivery),
    };
    hosts.filter(serves).collect()
}

/// Returns the host responsible for replying to requests from this address.
fn owner<'a>(here: &ProbeContext<'a>, asker: IpAddr) -> Option<&'a str> {
    let slice = here.context.slice_of(DEFAULT_SERVICE, asker, None);
    here.agent.table(DEFAULT_SERVICE)?.owner(slice)
}

/// Returns a source address for the request and the host expected to reply, preferring a remote host. The host is
/// `None` while slices are moving.
fn request_source(here: &ProbeContext<'_>, version: IpVersion) -> Option<(IpAddr, Option<String>)> {
    let own = here.own.address(version, &here.context.config.vips);
    // The unspecified address is only used for IPv4, because over IPv6 the reply would be multicast to all nodes.
    let none = Some(Ipv4Addr::UNSPECIFIED.into()).filter(|_| version == IpVersion::V4);
    let owner =
        |asker| owner(here, asker).filter(|owner| *owner != here.context.host.name).map(str::to_owned);
    let askers = own.into_iter().chain(none);
    let answered = askers.clone().find_map(|asker| Some((asker, Some(owner(asker)?))));
    answered
        .filter(|_| here.agent.is_settled() && !here.is_relay_mode())
        .or_else(|| askers.clone().next().map(|asker| (asker, None)))
}
