//! Decides when a host destroys its sockets of a service with `cut_connections`.
//!
//! No client may continue on a socket after another host has served. A host that only loses its
//! link, a tracked interface or its lease cannot know whether that will happen, so it keeps the
//! sockets while its kernel drops their packets. Before it accepts again, it needs proof that no
//! peer has claimed the service.
//!
//! The peers' current claims are no such proof, because a peer may have served and stopped again.
//! Each host therefore reports [since when](onemac_core::report::Details::unclaimed_since) it has
//! not claimed the service, and that must be what it reported while this host was serving.
//!
//! The active host records these stamps while the hosts agree, and compares them when it acquires
//! the slices again. That takes an agreement, so the reports are recent, and every peer must be
//! alive. The stamps are not stored. An agent therefore destroys the sockets that it keeps when it
//! exits or restarts, and those of a crashed predecessor before it accepts again.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;
use onemac_core::node::{Change, Node};
use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::time::Time;

use super::Agent;
use crate::defect::Defect;
use crate::health::HealthTracker;
use crate::roles::holds;

/// A request to destroy this host's sockets of some services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Destroy them before the kernel gets any later change.
    Now(BTreeSet<String>),
    /// Destroy them once the kernel has the change that follows, and before that is reported as
    /// committed. No other host accepts until then.
    AfterChange(BTreeSet<String>),
}

/// What the decisions follow from.
#[derive(Clone, Copy)]
pub(super) struct LocalState<'a> {
    node: &'a Node,
    config: &'a ClusterConfig,
    name: &'a str,
    healths: &'a HealthTracker,
    defect: Option<Defect>,
}

/// This host's sockets and claims in the services with `cut_connections`.
#[derive(Debug, Default)]
pub(super) struct Cutting {
    /// The services of which this host may have sockets.
    sockets: BTreeMap<String, Sockets>,
    /// What this host reports about its own claims.
    pub unclaimed_since: BTreeMap<String, Stamp>,
}

#[derive(Debug)]
struct Sockets {
    state: State,
    /// Since when each peer had not claimed the service, when it last agreed with this host while
    /// that was serving.
    unclaimed_since: BTreeMap<String, Stamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The kernel accepts the service.
    InUse,
    /// A reload has taken the slices from a host that is still a member. It normally gets them back
    /// with the next agreement.
    Reloaded,
    /// The kernel drops the packets, and another host may take the service unnoticed.
    Kept,
    /// Another host has claimed the service.
    Stale,
}

impl Cutting {
    /// Takes on the sockets that the previous agent may have left. What it knew about the peers is
    /// lost, so only the sockets of a service that is still accepted can be trusted.
    pub fn inherit(&mut self, local: LocalState, was_running: impl Fn(&str) -> bool) {
        let claims = local.node.own_claims();
        for service in cutting_services(local.config) {
            if holds(&claims, service) {
                self.sockets
                    .insert(service.clone(), Sockets::new(State::InUse));
            } else if was_running(service) {
                self.sockets
                    .insert(service.clone(), Sockets::new(State::Kept));
            }
        }
    }

    /// Follows a change that is about to go to the kernel, and returns the cuts that precede it.
    pub fn handle_change(&mut self, local: LocalState, change: &Change) -> Vec<Cut> {
        let mut now = BTreeSet::new();
        let mut after_change = BTreeSet::new();

        for service in cutting_services(local.config) {
            let slices = change.slices.get(service);
            if slices.is_some_and(|slices| !slices.accepted.is_empty()) {
                self.unclaimed_since.remove(service);
                if self.must_cut_to_accept(local, service) {
                    self.sockets.remove(service);
                    now.insert(service.clone());
                }

                let sockets = self.sockets.entry(service.clone());
                sockets.or_insert(Sockets::new(State::InUse)).state = State::InUse;
            } else if let Some(sockets) = self.sockets.get_mut(service)
                && sockets.state == State::InUse
            {
                if local.is_interrupted(service) && !local.healths.has_failed_check(service) {
                    sockets.state = State::Kept;
                } else {
                    self.sockets.remove(service);
                    after_change.insert(service.clone());
                }
            }
        }

        let now = (!now.is_empty()).then_some(Cut::Now(now));
        let after_change = (!after_change.is_empty()).then_some(Cut::AfterChange(after_change));
        now.into_iter().chain(after_change).collect()
    }

    fn must_cut_to_accept(&self, local: LocalState, service: &str) -> bool {
        let Some(sockets) = self.sockets.get(service) else {
            return false;
        };

        match sockets.state {
            State::InUse => false,
            State::Reloaded | State::Stale => sockets.are_lost(local, service),
            State::Kept => sockets.are_lost(local, service) || !sockets.hears_every_peer(local),
        }
    }

    /// Follows a report that this host is about to send.
    pub fn handle_own_report(&mut self, config: &ClusterConfig, report: &Report) {
        for service in cutting_services(config) {
            if holds(&report.claims, service) {
                self.unclaimed_since.remove(service);
            } else if !self.unclaimed_since.contains_key(service) {
                self.unclaimed_since.insert(service.clone(), report.stamp);
            }
        }
    }

    /// Follows the report of another host, which the config need not list.
    pub fn handle_peer_report(&mut self, report: &Report) {
        for (service, sockets) in &mut self.sockets {
            if sockets.state != State::InUse && holds(&report.claims, service) {
                sockets.state = State::Stale;
            }
        }
    }

    /// Follows a switch of configs, and returns the cut that must precede it.
    pub fn handle_reload(&mut self, local: LocalState, before: &ClusterConfig) -> Option<Cut> {
        let config = local.config;

        // A removed host may have served, and will not be asked.
        let mut former_hosts = before.hosts.iter();
        let removes_host = former_hosts.any(|host| config.host(&host.name).is_none());

        let cut = self.cut_where(|service, sockets| {
            // The new config may not find the sockets any more.
            let has_changed = before.service(service) != config.service(service)
                || before.client_addresses() != config.client_addresses();
            (has_changed || removes_host) && matches!(sockets.state, State::Kept | State::Stale)
        });

        let services: BTreeSet<&String> = cutting_services(config).collect();
        self.sockets.retain(|name, _| services.contains(name));
        self.unclaimed_since
            .retain(|name, _| services.contains(name));

        let claims = local.node.own_claims();
        for service in services {
            if holds(&claims, service) {
                self.unclaimed_since.remove(service);
                let sockets = self.sockets.entry(service.clone());
                sockets.or_insert(Sockets::new(State::InUse));
            } else if let Some(sockets) = self.sockets.get_mut(service)
                && sockets.state == State::InUse
            {
                sockets.state = State::Reloaded;
            }
        }
        cut
    }

    /// Follows the state of the cluster at the end of a step.
    pub fn update(&mut self, local: LocalState) -> Option<Cut> {
        for (service, sockets) in &mut self.sockets {
            match sockets.state {
                State::InUse if local.node.agreed() => sockets.record_peers(local, service),
                State::Reloaded if local.is_interrupted(service) => sockets.state = State::Kept,
                _ => {}
            }
        }

        self.cut_where(|service, sockets| {
            sockets.state != State::InUse && sockets.are_lost(local, service)
        })
    }

    fn cut_where(&mut self, is_due: impl Fn(&str, &Sockets) -> bool) -> Option<Cut> {
        let mut services = BTreeSet::new();
        for (service, sockets) in &self.sockets {
            if is_due(service, sockets) {
                services.insert(service.clone());
            }
        }

        self.sockets.retain(|name, _| !services.contains(name));
        (!services.is_empty()).then_some(Cut::Now(services))
    }
}

impl Sockets {
    fn new(state: State) -> Self {
        Sockets {
            state,
            unclaimed_since: BTreeMap::new(),
        }
    }

    fn record_peers(&mut self, local: LocalState, service: &str) {
        let known = &mut self.unclaimed_since;
        known.retain(|peer, _| local.config.host(peer).is_some());

        for peer in local.peers().filter(|peer| local.node.is_peer_alive(peer)) {
            match local.unclaimed_since(peer, service) {
                Some(since) if known.get(peer) == Some(since) => {}
                Some(since) => {
                    known.insert(peer.clone(), *since);
                }
                None => {
                    known.remove(peer);
                }
            }
        }
    }

    /// Returns whether sockets that are not in use can never be used again.
    fn are_lost(&self, local: LocalState, service: &str) -> bool {
        let has_changed = |peer: &String| {
            local.node.is_peer_alive(peer)
                && local.unclaimed_since(peer, service) != self.unclaimed_since.get(peer)
                && !Defect::TrustsCurrentClaims.is(local.defect)
        };
        self.state == State::Stale
            || local.healths.has_failed_check(service)
            || local.peers().any(has_changed)
    }

    /// Returns whether every peer is heard, and had said since when it has not claimed the service.
    fn hears_every_peer(&self, local: LocalState) -> bool {
        local.peers().all(|peer| {
            let report = local.node.live_report(peer);
            let has_our_config = report.is_some_and(|it| it.config == local.node.config());
            has_our_config && self.unclaimed_since.contains_key(peer)
        })
    }
}

impl<'a> LocalState<'a> {
    fn peers(self) -> impl Iterator<Item = &'a String> {
        let hosts = self.config.hosts.iter().map(|host| &host.name);
        hosts.filter(move |host| *host != self.name)
    }

    fn unclaimed_since(self, peer: &str, service: &str) -> Option<&'a Stamp> {
        self.node.details_of(peer).unclaimed_since.get(service)
    }

    /// Returns whether this host cannot serve, although no other host has been chosen.
    fn is_interrupted(self, service: &str) -> bool {
        let owner = self.node.table(service).and_then(|table| table.owner(0));
        let has_lost_interface = self.healths.link_failure(service).is_some();
        self.node.state() == HostState::Joining || (has_lost_interface && owner.is_none())
    }
}

fn cutting_services(config: &ClusterConfig) -> impl Iterator<Item = &String> {
    let services = config.services.iter();
    services
        .filter(|service| service.cut_connections)
        .map(|service| &service.name)
}

impl Agent {
    /// Returns whether this host keeps sockets of a service that it does not accept.
    pub fn has_unused_sockets(&self) -> bool {
        let mut sockets = self.cutting.sockets.values();
        sockets.any(|sockets| sockets.state != State::InUse)
    }

    /// Gives up the sockets that this host keeps for a return, because another agent is about to
    /// replace this one. It will not know what the peers have reported.
    pub fn give_up_unused_sockets(&mut self) -> Option<Cut> {
        self.cutting
            .cut_where(|_, sockets| sockets.state != State::InUse)
    }

    /// Gives up all sockets that the kernel does not go on serving, because the agent is about to
    /// exit. The next one will not know what has happened since. Do not poll after this.
    pub fn give_up_sockets(&mut self, now: Time) -> Option<Cut> {
        if self.checkpoint_if_still_serving(now).is_some() {
            return self.give_up_unused_sockets();
        }
        self.cutting.cut_where(|_, _| true)
    }

    pub(super) fn cutting_parts(&mut self) -> (&mut Cutting, LocalState<'_>) {
        let local = LocalState {
            node: &self.node,
            config: self.configs.active(),
            name: &self.configs.me.name,
            healths: &self.healths,
            defect: self.defect,
        };
        (&mut self.cutting, local)
    }
}
