//! Checks that clients can resolve the VIPs, by sending the same ARP requests and neighbour
//! solicitations as a client. This reveals which machines answer for the VIPs and whose replies get
//! through. The results are shared with all hosts.
//!
//! One host sends requests on behalf of the cluster, and each serving host periodically sends an
//! unsolicited reply. Each host therefore sends and receives about ten packets per second for this,
//! regardless of cluster size.

mod holder;
mod peers;
mod proofs;
mod reply_tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_core::compat::Capability;
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Input, LARGE_CLUSTER};
use onemac_core::probe_results::{Fault, ForeignHost, ProbeResults};
use onemac_core::time::Time;

pub use self::holder::VipHolder;
pub use self::peers::{LocalState, select_proxy};
use self::proofs::Proofs;
use self::reply_tracker::ReplyTracker;
use crate::arp_budget::{ArpBudget, BACKGROUND};
use crate::delivery::{version_of, versions};

/// Minimum interval between ticks, and the longer interval used while no replies are missing.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(150);
/// Gap between ticks after which this host is considered to have stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// Interval between requests for a VIP of the first and second IP version, and the interval while
/// this host is joining.
const REQUEST_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
const JOINING_INTERVAL: Duration = Duration::from_millis(300);
/// Minimum interval between two ARP requests, for all VIPs together, while replies are missing or a
/// foreign host has replied. Otherwise the VIPs share one request per [`REQUEST_INTERVALS`].
const ARP_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a foreign host continues to be reported after its last reply.
const FOREIGN_HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of VIPs to probe.
const ADDRESSES_MAX: usize = 8;

/// An ARP reply or neighbour advertisement for a VIP, sent by another machine.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    /// The VIP.
    pub vip: IpAddr,
    /// The MAC address that it advertises.
    pub advertised: [u8; 6],
    /// The frame's source address.
    pub sender: [u8; 6],
    /// Whether the frame was sent to a broadcast or multicast address.
    pub is_multicast: bool,
}

/// A frame to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The kind of frame.
    pub kind: FrameKind,
    /// The address of this host to put in the frame, which may be unspecified.
    pub source: IpAddr,
    /// The VIP.
    pub vip: IpAddr,
}

/// The kinds of frames that the probes send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// An ARP request or neighbour solicitation.
    Request,
    /// An unsolicited reply, which shows the other hosts that this host's replies get through.
    Proof,
}

/// Probe state for one VIP.
#[derive(Debug, Default)]
struct VipProbe {
    tracker: ReplyTracker,
    /// Owner of the requester's slice, which is expected to reply.
    owner: Option<String>,
}

/// State and results of all address resolution probes.
#[derive(Debug, Default)]
pub struct ResolutionMonitor {
    /// The machine that a joining host waits for.
    pub holder: VipHolder,
    next_tick: Time,
    next_proof: PerVersion<Time>,
    /// When the last ARP request was sent.
    last_request: Time,
    proofs: Proofs,
    vip_probes: BTreeMap<IpAddr, VipProbe>,
    /// The last machine outside the cluster that answered for a VIP, and when it did so.
    foreign_host: Option<(Time, ForeignHost)>,
    /// The hosts on whose behalf this host replies.
    proxied: BTreeSet<String>,
    reported: ProbeResults,
}

impl ResolutionMonitor {
    /// Returns when [`Self::tick`] or [`Self::tick_without_socket`] is due.
    pub fn next_deadline(&self) -> Time {
        self.next_tick
    }

    /// Returns the frames to send and the inputs for the core. All received replies must be
    /// recorded first.
    ///
    /// `is_new_socket` means that replies could not be received until now. `faults` are published
    /// with the results.
    pub fn tick(
        &mut self,
        local: &LocalState<'_>,
        is_new_socket: bool,
        faults: Vec<Fault>,
        budget: &mut ArpBudget,
    ) -> (Vec<Transmit>, Vec<Input>) {
        let now = local.now;
        if is_new_socket || now.since(self.next_tick) >= STALL_THRESHOLD {
            self.discard_pending(now);
            self.holder.resume(now);
        }
        let serving = local.serving_hosts();
        let mut frames = self.poll_proofs(local, budget);
        frames.extend(self.poll_requests(local, &serving, budget));
        let results = self.probe_results(local, &serving, faults);
        self.update_proxy(local, &serving, &results);
        let is_idle = !local.is_joining()
            && !self.is_proxy()
            && self
                .vip_probes
                .values()
                .all(|probe| probe.tracker.is_loss_free());
        self.next_tick = now
            + if is_idle {
                IDLE_TICK_INTERVAL
            } else {
                TICK_INTERVAL
            };
        let mut inputs = Vec::from_iter(self.holder.poll(now, local.is_joining()));
        if results != self.reported {
            self.reported = results.clone();
            inputs.push(Input::ProbeResults(Box::new(results)));
        }
        (frames, inputs)
    }

    /// Replaces [`Self::tick`] while no frames can be sent or received.
    pub fn tick_without_socket(
        &mut self,
        local: &LocalState<'_>,
        has_carrier: bool,
    ) -> Option<Input> {
        self.next_tick = local.now + TICK_INTERVAL;
        self.discard_pending(local.now);
        self.holder.suspend(local.now, has_carrier);
        self.holder.poll(local.now, local.is_joining())
    }

    /// Records a reply for a VIP.
    pub fn record_reply(&mut self, local: &LocalState<'_>, reply: Reply) {
        let (config, agent) = (local.config(), local.agent);
        let peers = || {
            config
                .hosts
                .iter()
                .map(|host| host.name.as_str())
                .filter(|it| *it != local.name())
        };
        let peer = peers().find(|peer| agent.peer_mac(peer) == Some(reply.sender));
        let are_all_known = || peers().all(|peer| agent.peer_mac(peer).is_some());
        // In relay mode, hosts advertise the address that they send from.
        let expected = if local.is_relay_mode() {
            reply.sender
        } else {
            config.mac.octets()
        };
        let is_expected = reply.advertised == expected;
        let machine = if is_expected {
            reply.sender
        } else {
            reply.advertised
        };
        // A machine that advertises a different MAC address takes some of the clients, and is
        // reported. One that advertises the cluster MAC would cause duplicate replies to all
        // clients.
        if is_expected {
            self.holder.record_reply(local.now, reply.vip, machine);
        }
        if !is_expected || peer.is_none() && are_all_known() {
            self.foreign_host = Some((
                local.now,
                ForeignHost {
                    address: reply.vip.to_string(),
                    mac: machine,
                },
            ));
            return;
        }
        let Some(peer) = peer else { return };
        if reply.is_multicast {
            self.proofs.record(local.now, peer, version_of(&reply.vip));
        } else if let Some(probe) = self.vip_probes.get_mut(&reply.vip)
            && probe.owner.as_ref().is_none_or(|owner| owner == peer)
        {
            probe.tracker.record_reply();
        }
    }

    /// Returns whether this host replies on behalf of hosts whose own replies are blocked.
    pub fn is_proxy(&self) -> bool {
        !self.proxied.is_empty()
    }

    /// Returns whether this host must send a proxy reply to a request from this client.
    pub fn answers_for_owner(&self, local: &LocalState<'_>, client: IpAddr) -> bool {
        local
            .owner(client)
            .is_some_and(|owner| self.proxied.contains(owner))
    }

    /// Discards outstanding requests and resets the proof timers after this host has stalled or
    /// lost its link.
    fn discard_pending(&mut self, now: Time) {
        self.proofs.reset(now);
        self.vip_probes
            .values_mut()
            .for_each(|probe| probe.tracker.discard_pending());
    }

    /// Returns the requests that are due, if this host is responsible for sending them.
    fn poll_requests(
        &mut self,
        local: &LocalState<'_>,
        serving: &[&str],
        budget: &mut ArpBudget,
    ) -> Vec<Transmit> {
        let (now, config, mut requests) = (local.now, local.config(), Vec::new());
        if !local.is_joining() && serving.iter().min() != Some(&local.name()) {
            self.vip_probes.clear();
            return requests;
        }
        let first = versions(&config.vips).first().copied();
        // Every host has to process the requests of all hosts that start at the same time, so slow
        // down in large clusters.
        let joining = JOINING_INTERVAL * (config.hosts.len().div_ceil(LARGE_CLUSTER) as u32).min(3);
        // An isolated host can stay that way for hours, and a serving peer explains any reply.
        let is_urgent = local.is_joining() && serving.is_empty() && !local.agent.is_isolated();
        let mut vips: Vec<IpAddr> = config.vips.iter().take(ADDRESSES_MAX).copied().collect();
        let last_request = |vip: &IpAddr| {
            self.vip_probes
                .get(vip)
                .and_then(|probe| probe.tracker.last_request())
        };
        // The holder's silence counts only once it has been asked for a VIP that it may hold.
        let held = self.holder.held_vip().filter(|_| is_urgent);
        let is_unasked = |vip: &IpAddr| vip.is_ipv4() && last_request(vip).is_none();
        if local.agent.is_isolated() || is_urgent && held.is_none() && vips.iter().any(is_unasked) {
            self.holder.resume(now);
        }
        // The VIPs take turns, except that a joining host keeps asking for one that another machine
        // holds.
        vips.sort_by_key(|vip| (Some(*vip) != held, last_request(vip)));
        let has_fault = self.foreign_host.is_some()
            || self
                .vip_probes
                .values()
                .any(|probe| !probe.tracker.is_loss_free());
        let arp_interval = match (is_urgent, has_fault) {
            (true, _) => joining,
            (false, true) => ARP_RETRY_INTERVAL,
            (false, false) => REQUEST_INTERVALS[0],
        };
        // Routers count broadcasts towards their rate limits, and the router probes may be urgent.
        let is_checking = !local.is_joining() && local.agent.unresponsive_peers(now) > 0;
        for vip in vips {
            let version = version_of(&vip);
            let Some((source, owner)) = local.request_source(version) else {
                continue;
            };
            let probe = self.vip_probes.entry(vip).or_default();
            if probe.owner != owner {
                *probe = VipProbe {
                    owner,
                    ..VipProbe::default()
                };
            }
            let must_wait = is_checking
                || now < (self.last_request + arp_interval).max(budget.available_at(BACKGROUND));
            let interval = if is_urgent {
                joining
            } else {
                REQUEST_INTERVALS[usize::from(Some(version) != first)]
            };
            if vip.is_ipv4() && must_wait || !probe.tracker.poll_request(now, interval) {
                continue;
            }
            if vip.is_ipv4() && budget.spend(now, BACKGROUND) {
                self.last_request = now;
            }
            requests.push(Transmit {
                kind: FrameKind::Request,
                source,
                vip,
            });
            if probe.owner.is_none() {
                // No particular host is expected to reply to this request.
                probe.tracker.record_reply();
            }
        }
        requests
    }

    /// Returns the proofs that are due.
    fn poll_proofs(&mut self, local: &LocalState<'_>, budget: &mut ArpBudget) -> Vec<Transmit> {
        let (now, agent, config, mut due) = (local.now, local.agent, local.config(), Vec::new());
        if !agent.may_advertise_vips() || config.hosts.len() < 2 || local.is_relay_mode() {
            return due;
        }
        for (index, version) in versions(&config.vips).into_iter().enumerate() {
            let next = self.next_proof.get_mut(version);
            if now < *next || version == IpVersion::V4 && !budget.spend(now, BACKGROUND) {
                continue;
            }
            // Keep to the schedule, so that a late tick does not delay subsequent proofs.
            let interval = proofs::interval(config.hosts.len(), index > 0);
            *next = (*next + interval).max(now + interval * 3 / 4);
            let source = local
                .addresses
                .get(version)
                .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let vip = config.vips.iter().find(|vip| version_of(vip) == version);
            due.extend(vip.map(|vip| Transmit {
                kind: FrameKind::Proof,
                source,
                vip: *vip,
            }));
        }
        due
    }

    fn probe_results(
        &mut self,
        local: &LocalState<'_>,
        serving: &[&str],
        faults: Vec<Fault>,
    ) -> ProbeResults {
        let (now, agent, config) = (local.now, local.agent, local.config());
        let expects_proofs = !local.is_relay_mode() && !agent.has_only_witnesses();
        let sends_proofs = |host: &&str| {
            expects_proofs && *host != local.name() && agent.supports(host, Capability::Proofs)
        };
        let proving: Vec<&str> = serving.iter().copied().filter(sends_proofs).collect();
        self.proofs.expect(now, &proving);
        let mut cannot_send: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for (index, version) in versions(&config.vips).into_iter().enumerate() {
            let interval = proofs::interval(config.hosts.len(), index > 0);
            for host in &proving {
                let ages = IpVersion::BOTH
                    .into_iter()
                    .filter_map(|version| local.probes.age(now, host, version));
                if self
                    .proofs
                    .are_missing(host, version, interval, ages.min().map(|age| now - age))
                {
                    *cannot_send
                        .entry((*host).into())
                        .or_default()
                        .get_mut(version) = true;
                }
            }
        }
        let silent = self
            .vip_probes
            .iter()
            .filter(|(_, probe)| probe.tracker.is_unresponsive());
        for (vip, owner) in silent.filter_map(|(vip, probe)| Some((vip, probe.owner.clone()?))) {
            *cannot_send
                .entry(owner)
                .or_default()
                .get_mut(version_of(vip)) = true;
        }
        // Hosts with a different config file are reported separately, and their first report may
        // arrive after their reply.
        self.foreign_host.take_if(|(at, it)| {
            now.since(*at) >= FOREIGN_HOST_TIMEOUT || agent.is_unlisted_host_mac(it.mac)
        });
        let routers = agent.reachability.router_states();
        ProbeResults {
            foreign_host: self.foreign_host.as_ref().map(|(_, host)| host.clone()),
            cannot_send,
            routers: routers
                .map(|(address, replies)| (address.to_string(), replies))
                .collect(),
            faults,
        }
    }

    /// Takes on the hosts whose replies are not reaching part of the network, if this host is the
    /// proxy.
    fn update_proxy(&mut self, local: &LocalState<'_>, serving: &[&str], results: &ProbeResults) {
        let peers = serving.iter().filter(|host| **host != local.name());
        let reported = peers.flat_map(|host| &local.agent.probe_results_for(host).cannot_send);
        let mut blocked: BTreeSet<&str> = reported
            .chain(&results.cannot_send)
            .map(|(host, _)| host.as_str())
            .collect();
        if select_proxy(serving, &blocked) != Some(local.name()) {
            blocked.clear();
        }
        self.proxied = blocked.into_iter().map(str::to_owned).collect();
    }
}
