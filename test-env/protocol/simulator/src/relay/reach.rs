//! Works out which slices' packets get to the hosts that serve them. In relay mode, they must pass
//! through the receiver.

use std::cell::Ref;
use std::net::IpAddr;

use onemac_core::delivery::IpVersion;
use onemac_core::report::HostState;
use onemac_decisions::delivery::version_of;

use super::trace::trace;
use crate::config::Router;
use crate::fault::HostSet;
use crate::mask::Mask;
use crate::world::{Host, World};

/// What becomes of the packets for one VIP, by slice.
#[derive(Debug)]
pub(crate) struct Reach {
    pub vip: IpAddr,
    pub lost: Mask,
    pub duplicated: Mask,
    pub looping: Mask,
    /// The slices whose packets a cut link drops, each with the two ends of that link.
    cut: Vec<(u32, (usize, usize))>,
    /// The hosts at which any of them arrive.
    visited: HostSet,
}

/// The latest traces, which would otherwise take most of a run's time.
#[derive(Debug, Default)]
pub(crate) struct ReachCache {
    /// Everything that the traces depend on.
    next_hops: Vec<Option<usize>>,
    hosts: Vec<HostConditions>,
    by_vip: Vec<Reach>,
}

#[derive(Debug, PartialEq, Eq)]
struct HostConditions {
    table_changes: u64,
    has_lease: bool,
    is_frozen: bool,
    receives_client_traffic: bool,
    receives: [bool; 2],
    sends: [bool; 2],
    is_cut_from: HostSet,
}

impl Reach {
    fn of(world: &World, vip: IpAddr) -> Self {
        let mut reach = Reach {
            vip,
            lost: Mask::default(),
            duplicated: Mask::default(),
            looping: Mask::default(),
            cut: Vec::new(),
            visited: 0,
        };

        for slice in world.slices_with_clients().iter() {
            let trace = trace(world, vip, slice);
            reach.visited |= trace.visited;
            reach.cut.extend(trace.cut_link.map(|link| (slice, link)));
            reach.lost.extend((trace.acceptances == 0).then_some(slice));
            reach
                .duplicated
                .extend((trace.acceptances > 1).then_some(slice));
            reach.looping.extend(trace.loops.then_some(slice));
        }
        reach
    }
}

impl World {
    /// Returns the slices that any of the selected hosts serves, and whose packets get there.
    pub fn slices_reaching(&self, includes: impl Fn(&Host) -> bool) -> Mask {
        let served = self.slices_served_by(includes);
        served.minus(&self.slices_lost_for(|_| true))
    }

    /// Returns the slices in which the packets for any of the selected VIPs reach no owner, apart
    /// from the known outages of relay mode. There are none with flooding.
    pub fn slices_lost_for(&self, includes: impl Fn(IpAddr) -> bool) -> Mask {
        let mut lost = Mask::default();
        for reach in self.reach().iter() {
            if includes(reach.vip) && !self.waits_for_router(reach.vip) {
                lost = lost.or(&reach.lost.minus(&self.behind_partial_cut(reach)));
            }
        }
        lost
    }

    /// Returns whether the router has missed an announcement, and still sends to a host that cannot
    /// be expected to relay. No failover time is promised then.
    fn waits_for_router(&self, vip: IpAddr) -> bool {
        let can_relay = |host: usize| {
            let machine = &self.hosts[host];
            !self.config.lacks_vips()
                && machine.is_running(self.now)
                && machine.state() != Some(HostState::Joining)
                && !machine.kernel.routes.hosts.is_empty()
                && !machine.has_broken_client_path()
        };
        self.router_lags(vip) && !self.neighbours.next_hop(vip).is_some_and(can_relay)
    }

    /// Returns whether a VIP's packets do not arrive at its receiver, and there is no router,
    /// third host or client to show which of the two is at fault: a known outage.
    pub fn pair_cannot_locate_fault(&self) -> bool {
        let mut running = Vec::from_iter(0..self.hosts.len());
        running.retain(|host| self.hosts[*host].is_running(self.now));
        if running.len() != 2 {
            return false;
        }

        self.vips.iter().any(|vip| {
            let version = version_of(vip);
            let receiver = self.neighbours.next_hop(*vip).map(|host| &self.hosts[host]);
            let misses_vip_unknowingly = receiver.is_some_and(|host| {
                host.is_running(self.now)
                    && !host.receives_version(version)
                    && self.has_no_sign_of_link_fault(host)
            });

            let sees_clients = |host: &usize| self.gets_client_frames(*host, version);
            misses_vip_unknowingly && !running.iter().any(sees_clients)
        })
    }

    /// Returns whether a host's heartbeats pass, and it has lost no router.
    fn has_no_sign_of_link_fault(&self, host: &Host) -> bool {
        let is_in_wrong_vlan = host.off_segment > 0 && host.cannot_receive == 0 && !host.unplugged;
        host.receives_segment_frames() || (is_in_wrong_vlan && self.config.router == Router::None)
    }

    /// Returns the slices whose packets must cross a cut link between two hosts that still hear each
    /// other through a third. Neither host fails, so nothing moves: a known outage.
    fn behind_partial_cut(&self, reach: &Reach) -> Mask {
        let has_detour = |(from, to): (usize, usize)| {
            let mut others = self.other_hosts(from);
            others.any(|(third, machine)| {
                let is_on_path =
                    !self.network.is_cut(from, third) && !self.network.is_cut(third, to);
                third != to && is_on_path && machine.is_running(self.now)
            })
        };

        let mut slices = Mask::default();
        let excused = reach.cut.iter().filter(|(_, link)| has_detour(*link));
        slices.extend(excused.map(|(slice, _)| *slice));
        slices
    }

    /// Returns whether the packets of some clients of an IP version arrive at a host, from the
    /// router or from a receiver.
    pub fn gets_client_frames(&self, host: usize, version: IpVersion) -> bool {
        if self.config.relay.is_none() {
            let machine = &self.hosts[host];
            return machine.receives_client_traffic() && machine.receives_version(version);
        }

        self.reach()
            .iter()
            .any(|it| version_of(&it.vip) == version && it.visited & (1 << host) != 0)
    }

    /// Returns whether the network drops packets that a host sends with a client's address.
    pub fn has_source_filter(&self) -> bool {
        self.config.relay.is_some_and(|it| it.has_source_filter)
    }

    /// Returns whether a VIP's packets pass through a host, or are about to.
    pub fn is_receiver(&self, host: usize, vip: IpAddr) -> bool {
        self.neighbours.next_hop(vip) == Some(host) || self.answers_for(host, vip)
    }

    /// Returns what becomes of each VIP's packets in relay mode, and nothing with flooding.
    pub(crate) fn reach(&self) -> Ref<'_, [Reach]> {
        if self.config.relay.is_some() {
            self.refresh_reach();
        }
        Ref::map(self.reach_cache.borrow(), |cache| cache.by_vip.as_slice())
    }

    fn refresh_reach(&self) {
        let next_hops = self.vips.iter().map(|vip| self.neighbours.next_hop(*vip));
        let hosts = (0..self.hosts.len()).map(|host| self.conditions_of(host));

        let is_current = {
            let cache = self.reach_cache.borrow();
            let has_same_hops = next_hops.clone().eq(cache.next_hops.iter().copied());
            let mut conditions = hosts.clone().zip(&cache.hosts);
            has_same_hops && conditions.all(|(now, then)| now == *then)
        };
        if is_current {
            return;
        }

        self.reach_cache.replace(ReachCache {
            next_hops: next_hops.collect(),
            hosts: hosts.collect(),
            by_vip: self.vips.iter().map(|vip| Reach::of(self, *vip)).collect(),
        });
    }

    fn conditions_of(&self, host: usize) -> HostConditions {
        let machine = &self.hosts[host];
        let cut = (0..self.hosts.len()).filter(|peer| self.network.is_cut(host, *peer));

        HostConditions {
            table_changes: machine.kernel.table_changes,
            has_lease: machine.has_lease(self.now),
            is_frozen: machine.kernel.is_frozen,
            receives_client_traffic: machine.receives_client_traffic(),
            receives: IpVersion::BOTH.map(|version| machine.receives_version(version)),
            sends: IpVersion::BOTH.map(|version| machine.can_send_version(version)),
            is_cut_from: cut.fold(0, |hosts, peer| hosts | 1 << peer),
        }
    }
}
