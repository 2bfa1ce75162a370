//! Checks that clients can resolve the VIPs, by sending the same ARP requests and neighbour
//! solicitations as a client. This reveals which machines answer for the VIPs and whose replies get
//! through. The results are shared with all hosts.
//!
//! One host sends requests on behalf of the cluster, and each serving host periodically sends an
//! unsolicited reply. Each host therefore sends and receives about ten packets per second for this,
//! regardless of cluster size.
//!
//! A floating address is probed like a VIP in relay mode. Its active host's kernel replies with that
//! host's own MAC address.

mod holder;
mod interface;
mod peers;
mod proofs;
mod reply_tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Input, LARGE_CLUSTER, Node};
use onemac_core::probe_results::{ForeignHost, ProbeResults};
use onemac_core::time::Time;

use self::holder::VipHolder;
pub use self::interface::{FrameKind, Interface, Reply, Socket, Transmit};
pub(crate) use self::peers::LocalState;
use self::peers::owner_of;
pub use self::peers::select_proxy;
use self::proofs::Proofs;
use self::reply_tracker::ReplyTracker;
use crate::arp_budget::{ArpBudget, BACKGROUND};
use crate::defect::Defect;
use crate::delivery::relay::moves_vips_by_hook;
use crate::delivery::{client_versions, version_of, versions};

/// Minimum interval between ticks, and the longer interval used while no replies are missing.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_TICK_INTERVAL: Duration = Duration::from_millis(150);
/// Gap between ticks after which this host is considered to have stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// Interval between requests for a VIP of the cluster's first IP version.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a VIP of its other IP version.
const SECOND_VERSION_INTERVAL: Duration = Duration::from_secs(2);
/// The same for any VIP while this host is joining.
const JOINING_INTERVAL: Duration = Duration::from_millis(300);
/// Minimum interval between two ARP requests, for all VIPs together, while replies are missing or a
/// foreign host has replied. Otherwise the VIPs share one request per [`REQUEST_INTERVAL`].
const ARP_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a foreign host continues to be reported after its last reply.
const FOREIGN_HOST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of VIPs to probe.
const ADDRESSES_MAX: usize = 8;

/// Probe state for one VIP.
#[derive(Debug, Default)]
struct VipProbe {
    tracker: ReplyTracker,
    /// Owner of the requester's slice, which is expected to reply.
    owner: Option<String>,
}

/// How often requests may be sent at the moment.
struct RequestPacing {
    /// The interval for each VIP, if this host needs the replies before it can start serving.
    urgent_interval: Option<Duration>,
    /// The interval between two ARP requests, for all VIPs together, or `None` while they are
    /// suspended.
    arp_interval: Option<Duration>,
}

/// State and results of all address resolution probes.
#[derive(Debug, Default)]
pub(crate) struct ResolutionMonitor {
    /// The machine that a joining host waits for.
    holder: VipHolder,
    /// The MAC addresses of the routers that have replied.
    routers: BTreeMap<IpAddr, [u8; 6]>,
    next_tick: Time,
    next_proof: PerVersion<Time>,
    /// When the last ARP request was sent.
    last_arp_request: Time,
    proofs: Proofs,
    vip_probes: BTreeMap<IpAddr, VipProbe>,
    /// The last machine outside the cluster that answered for a VIP, and when it did so.
    foreign_host: Option<(Time, ForeignHost)>,
    /// The hosts on whose behalf this host replies.
    proxied: BTreeSet<String>,
    reported: ProbeResults,
}

impl ResolutionMonitor {
    /// Returns when [`Self::tick`] is due.
    pub fn next_deadline(&self) -> Time {
        self.next_tick
    }

    /// Records a holder that the core already knows about.
    pub fn set_holder(&mut self, now: Time, mac: [u8; 6]) {
        self.holder = VipHolder::known(now, mac);
    }

    /// Returns the frames to send and the inputs for the core. All received replies must be
    /// recorded first.
    pub fn tick(
        &mut self,
        local: &LocalState<'_>,
        interface: &Interface,
        budget: &mut ArpBudget,
    ) -> (Vec<Transmit>, Vec<Input>) {
        let now = local.now;
        if matches!(interface.socket, Socket::Closed | Socket::NoCarrier) {
            let input = self.tick_without_socket(local, interface.socket);
            return (Vec::new(), Vec::from_iter(input));
        }

        if interface.socket == Socket::New || now.since(self.next_tick) >= STALL_THRESHOLD {
            self.discard_pending(now);
            self.holder.resume(now);
        }

        let serving = local.serving_hosts();
        let mut frames = self.poll_proofs(local, interface, budget);
        frames.extend(self.poll_requests(local, interface, &serving, budget));

        let results = self.probe_results(local, &serving);
        self.update_proxy(local, &serving, &results);

        let is_idle = !local.is_joining() && !self.is_proxy() && self.is_loss_free();
        let interval = if is_idle {
            IDLE_TICK_INTERVAL
        } else {
            TICK_INTERVAL
        };
        self.next_tick = now + interval;

        let mut inputs = Vec::from_iter(self.holder.poll(now, local.is_joining()));
        if results != self.reported {
            self.reported = results.clone();
            inputs.push(Input::ProbeResults(Box::new(results)));
        }
        (frames, inputs)
    }

    fn tick_without_socket(&mut self, local: &LocalState<'_>, socket: Socket) -> Option<Input> {
        let has_carrier = socket != Socket::NoCarrier;
        self.next_tick = local.now + TICK_INTERVAL;
        self.discard_pending(local.now);
        self.holder.suspend(local.now, has_carrier);
        self.holder.poll(local.now, local.is_joining())
    }

    /// Records a router's reply for its own address.
    pub fn record_router(&mut self, reply: Reply) {
        self.routers.insert(reply.address, reply.mac());
    }

    /// Records a reply for a VIP.
    pub fn record_reply(&mut self, local: &LocalState<'_>, reply: Reply) {
        // Without a MAC address, it changes no neighbour's entry. The frame's source is no
        // substitute, because a host answers for the cluster MAC from its own address.
        let Some(advertised) = reply.advertised else {
            return;
        };
        let vip = reply.address;

        // The router of a routed network answers for every address, including a VIP that it
        // delivers to another host.
        let is_from_router = self.routers.values().any(|router| *router == advertised);
        if is_from_router && moves_vips_by_hook(local.config) {
            return;
        }

        // In relay mode, hosts advertise the address that they send from.
        let expected = if local.is_relay_mode() {
            reply.sender
        } else {
            local.config.mac.octets()
        };

        // A machine that advertises a different MAC address takes some of the clients, and is
        // reported. One that advertises the cluster MAC would cause duplicate replies to all
        // clients.
        if advertised != expected {
            self.record_foreign_host(local.now, vip, advertised);
            return;
        }

        if !local.is_live_peer(reply.sender) {
            self.holder.displace_peer(|mac| local.is_live_peer(mac));
        }
        if !Defect::IgnoresHolder.is(local.defect) {
            self.holder.record_reply(local.now, vip, reply.sender);
        }

        let Some(peer) = local.peer_with_mac(reply.sender) else {
            if local.knows_all_peer_macs() {
                self.record_foreign_host(local.now, vip, reply.sender);
            }
            return;
        };

        if reply.is_multicast {
            self.proofs.record(local.now, peer, version_of(&vip));
        } else if let Some(probe) = self.vip_probes.get_mut(&vip)
            && probe.owner.as_ref().is_none_or(|owner| owner == peer)
        {
            probe.tracker.record_reply();
        }
    }

    fn record_foreign_host(&mut self, now: Time, vip: IpAddr, mac: [u8; 6]) {
        let address = vip.to_string();
        self.foreign_host = Some((now, ForeignHost { address, mac }));
    }

    fn is_loss_free(&self) -> bool {
        self.vip_probes
            .values()
            .all(|probe| probe.tracker.is_loss_free())
    }

    /// Returns whether this host replies on behalf of hosts whose own replies are blocked.
    pub fn is_proxy(&self) -> bool {
        !self.proxied.is_empty()
    }

    /// Returns whether this host must send a proxy reply to a client in this slice.
    pub fn replies_for_owner_of(&self, node: &Node, slice: u32) -> bool {
        owner_of(node, slice).is_some_and(|owner| self.proxied.contains(owner))
    }

    /// Discards outstanding requests and resets the proof timers after this host has stalled or
    /// lost its link.
    fn discard_pending(&mut self, now: Time) {
        self.proofs.reset(now);
        for probe in self.vip_probes.values_mut() {
            probe.tracker.discard_pending();
        }
    }

    /// Returns the requests that are due. The serving host whose name sorts first sends them for
    /// the cluster. A joining host sends its own, to detect a holder: another machine that answers
    /// for a VIP.
    fn poll_requests(
        &mut self,
        local: &LocalState<'_>,
        interface: &Interface,
        serving: &[&str],
        budget: &mut ArpBudget,
    ) -> Vec<Transmit> {
        if !local.is_joining() && serving.iter().min() != Some(&local.name) {
            self.vip_probes.clear();
            return Vec::new();
        }

        let pacing = self.request_pacing(local, serving);
        let is_urgent = pacing.urgent_interval.is_some();
        let held = if is_urgent {
            self.holder.held_vip()
        } else {
            None
        };

        // The last result for a VIP that a reload has removed would otherwise stand forever.
        let mut vips = local.config.client_addresses();
        vips.truncate(ADDRESSES_MAX);
        self.vip_probes.retain(|vip, _| vips.contains(vip));

        // The VIPs take turns, except that a joining host keeps asking for one that another machine
        // holds.
        vips.sort_by_key(|vip| (Some(*vip) != held, self.last_request_for(vip)));

        // The holder's silence counts only once it has been asked for a VIP that it may hold.
        // Until then, and while this host is isolated, keep restarting its timeout.
        let has_unprobed_vip = vips
            .iter()
            .any(|vip| vip.is_ipv4() && self.last_request_for(vip).is_none());
        if local.node.is_isolated() || (is_urgent && held.is_none() && has_unprobed_vip) {
            self.holder.resume(local.now);
        }

        let mut requests = Vec::new();
        for vip in vips {
            requests.extend(self.poll_request(local, interface, vip, &pacing, budget));
        }
        requests
    }

    fn last_request_for(&self, vip: &IpAddr) -> Option<Time> {
        self.vip_probes.get(vip)?.tracker.last_request()
    }

    fn request_pacing(&self, local: &LocalState<'_>, serving: &[&str]) -> RequestPacing {
        // An isolated host can stay that way for hours, and a serving peer explains any reply.
        let is_urgent = local.is_joining() && serving.is_empty() && !local.node.is_isolated();
        if is_urgent {
            // Every host has to process the requests of all hosts that start at the same time, so
            // slow down in large clusters.
            let slowdown = local.config.hosts.len().div_ceil(LARGE_CLUSTER) as u32;
            let interval = JOINING_INTERVAL * slowdown.min(3);
            return RequestPacing {
                urgent_interval: Some(interval),
                arp_interval: Some(interval),
            };
        }

        // Routers count broadcasts towards their rate limits, and the router probes may be urgent.
        let is_probing_router = !local.is_joining() && local.node.unresponsive_peers(local.now) > 0;
        let arp_interval = if is_probing_router {
            None
        } else if self.foreign_host.is_some() || !self.is_loss_free() {
            Some(ARP_RETRY_INTERVAL)
        } else {
            Some(REQUEST_INTERVAL)
        };
        RequestPacing {
            urgent_interval: None,
            arp_interval,
        }
    }

    /// Returns the request for one VIP and records it as sent, if it is due and this host has a
    /// source address for it. ARP requests also share one rate limit, and are charged to `budget`.
    fn poll_request(
        &mut self,
        local: &LocalState<'_>,
        interface: &Interface,
        vip: IpAddr,
        pacing: &RequestPacing,
        budget: &mut ArpBudget,
    ) -> Option<Transmit> {
        let now = local.now;
        let version = version_of(&vip);
        let (source, owner) = local.request_source(interface, version)?;

        let probe = self.vip_probes.entry(vip).or_default();
        if probe.owner != owner {
            *probe = VipProbe {
                owner,
                ..VipProbe::default()
            };
        }

        if vip.is_ipv4() {
            // There is no interval while ARP requests are suspended.
            let next_arp = self.last_arp_request + pacing.arp_interval?;
            if now < next_arp || now < budget.available_at(BACKGROUND) {
                return None;
            }
        }

        let is_first_version = client_versions(local.config).first() == Some(&version);
        let interval = match pacing.urgent_interval {
            Some(interval) => interval,
            None if is_first_version => REQUEST_INTERVAL,
            None => SECOND_VERSION_INTERVAL,
        };
        if !probe.tracker.poll_request(now, interval) {
            return None;
        }

        if vip.is_ipv4() && budget.spend(now, BACKGROUND) {
            self.last_arp_request = now;
        }
        if probe.owner.is_none() {
            // No particular host is expected to reply, so the request must not count as lost.
            probe.tracker.record_reply();
        }
        Some(Transmit {
            kind: FrameKind::Request,
            source,
            vip,
        })
    }

    /// Returns the proofs that are due.
    fn poll_proofs(
        &mut self,
        local: &LocalState<'_>,
        interface: &Interface,
        budget: &mut ArpBudget,
    ) -> Vec<Transmit> {
        let now = local.now;
        let config = local.config;
        if !local.node.may_advertise_vips() || config.hosts.len() < 2 || local.is_relay_mode() {
            return Vec::new();
        }

        let mut due = Vec::new();
        for (index, version) in versions(&config.vips).into_iter().enumerate() {
            let next = self.next_proof.get_mut(version);
            if now < *next {
                continue;
            }
            if version == IpVersion::V4 && !budget.spend(now, BACKGROUND) {
                continue;
            }

            // Keep to the schedule, so that a late tick does not delay subsequent proofs.
            let interval = proofs::interval(config.hosts.len(), index > 0);
            *next = (*next + interval).max(now + interval * 3 / 4);

            let source = interface
                .addresses
                .get(version)
                .unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            if let Some(&vip) = config.vips.iter().find(|vip| version_of(vip) == version) {
                due.push(Transmit {
                    kind: FrameKind::Proof,
                    source,
                    vip,
                });
            }
        }
        due
    }

    fn probe_results(&mut self, local: &LocalState<'_>, serving: &[&str]) -> ProbeResults {
        let LocalState { now, node, .. } = *local;

        let mut cannot_send = self.check_proofs(local, serving);
        for (vip, probe) in &self.vip_probes {
            if let Some(owner) = &probe.owner
                && probe.tracker.is_unresponsive()
            {
                let blocked = cannot_send.entry(owner.clone()).or_default();
                *blocked.get_mut(version_of(vip)) = true;
            }
        }

        // Hosts with a different config file are reported separately, and their first report may
        // arrive after their reply.
        self.foreign_host.take_if(|(at, host)| {
            now.since(*at) >= FOREIGN_HOST_TIMEOUT || node.is_unlisted_host_mac(host.mac)
        });

        let routers = local.reachability.router_states();
        ProbeResults {
            foreign_host: self.foreign_host.as_ref().map(|(_, host)| host.clone()),
            cannot_send,
            routers: routers
                .map(|(address, replies)| (address.to_string(), replies))
                .collect(),
            ..ProbeResults::empty()
        }
    }

    /// Updates which hosts must send proofs, and returns those whose proofs are missing.
    fn check_proofs(
        &mut self,
        local: &LocalState<'_>,
        serving: &[&str],
    ) -> BTreeMap<String, PerVersion<bool>> {
        let LocalState { now, node, .. } = *local;
        let config = local.config;

        let expects_proofs = !local.is_relay_mode() && !node.has_only_witnesses();
        let mut senders = if expects_proofs {
            serving.to_vec()
        } else {
            Vec::new()
        };
        senders.retain(|host| *host != local.name && !node.awaits_first_report(host));
        self.proofs.expect(now, &senders);

        let mut missing: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for (index, version) in versions(&config.vips).into_iter().enumerate() {
            let interval = proofs::interval(config.hosts.len(), index > 0);
            for &host in &senders {
                let last_probe = local.last_probe_from(host);
                if self.proofs.are_missing(host, version, interval, last_probe) {
                    *missing.entry(host.into()).or_default().get_mut(version) = true;
                }
            }
        }
        missing
    }

    /// Takes on the hosts whose replies are not reaching part of the network, if this host is the
    /// proxy.
    fn update_proxy(&mut self, local: &LocalState<'_>, serving: &[&str], results: &ProbeResults) {
        let peers = serving.iter().filter(|host| **host != local.name);
        let reported = peers.flat_map(|host| &local.node.probe_results_for(host).cannot_send);
        let mut blocked: BTreeSet<&str> = reported
            .chain(&results.cannot_send)
            .map(|(host, _)| host.as_str())
            .collect();

        if select_proxy(serving, &blocked) != Some(local.name) {
            blocked.clear();
        }
        self.proxied = blocked.into_iter().map(str::to_owned).collect();
    }
}
