//! The netfilter thread's record of the installed rules, and its request handling.

mod repair;

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use onemac_core::node::Sources;
use onemac_core::time::Time;
use onemac_rules::netlink::{Error, Netfilter as Rules};
use onemac_rules::{
    DesiredState, Lease, MAX_REMOTE_CONNECTIONS, Service, SliceState, Token, ruleset,
};
use tokio::sync::mpsc as async_mpsc;

use super::inheritance::{inherit_routes, inherited, merge_forwards};
use super::lease::{self, LeaseHandle};
use super::local_dnat::LocalDnat;
use super::misdirected::MisdirectedTraffic;
use super::watch::{Watch, unwatched};
use super::{Committed, Leftover, Request, Routes, RulesState, Shared, Traces};
use crate::kernel::connection_reset;
use crate::kernel::service_addresses::{Fenced, look_up_interfaces};
use crate::kernel::xdp::XdpFilter;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::network::MISDIRECTED_TRAFFIC;
use crate::util::clock;
use crate::util::priority;
use crate::util::random;

/// Tracing of delivery probes stops if it has not been requested for this long.
const TRACED: Duration = Duration::from_secs(1);
/// Total slice count across all services above which changes take so long that the thread drops its
/// real-time priority.
const MANY_SLICES: usize = 16_384;

/// State of the netfilter thread.
pub(super) struct State {
    rules: Rules,
    wanted: DesiredState,
    /// The subset of [`DesiredState::remote_connections`] to keep after the next lease renewal. The
    /// other entries must remain until then, for packets that the kernel is already processing in
    /// the successor state.
    stays: Option<BTreeSet<(IpAddr, u16)>>,
    /// When tracing of delivery probes started, and when it was last requested.
    traced: Option<(Time, Time)>,
    pub(super) lease: LeaseHandle,
    pub(super) watch: Option<Watch>,
    /// Why the kernel rejected the desired rules. If set, the installed rules differ from them.
    refused: Option<String>,
    repairs: u64,
    misdirected: MisdirectedTraffic,
    shared: Shared,
    sieve: XdpFilter,
    local_dnat: LocalDnat,
}

impl State {
    pub(super) fn open(
        mut wanted: DesiredState,
        take_over: bool,
        shared: Shared,
        mut sieve: XdpFilter,
        requests: mpsc::Sender<Request>,
    ) -> std::result::Result<(Self, Leftover), Error> {
        let mut rules = Rules::open()?.with_table_name(wanted.table);
        let mut local_dnat = LocalDnat::default();
        wanted.has_local_dnat = local_dnat.exists(&mut rules);
        look_up_interfaces(&mut wanted.addresses);
        let left = if take_over { rules.read_back()? } else { None };
        let mut leftover = Leftover::default();
        let left_lease = left.as_ref().and_then(|left| left.lease);
        // Reuse the token only if the lease is active. Otherwise another process may know it, for
        // example from a saved ruleset loaded at boot.
        let token = left
            .as_ref()
            .filter(|left| left.lease.and_then(lease_expiry).is_some());
        wanted.token = token
            .and_then(|left| left.token)
            .unwrap_or_else(random_token);
        if let Some(mut left) = left {
            left.services
                .retain(|name, _| wanted.services.iter().any(|s| s.name == *name));
            leftover = Leftover {
                services: left.services.clone(),
                lease_until: left.lease.and_then(lease_expiry),
            };
            wanted.remote_connections = left.elsewhere;
            if let Some(probes) = &mut wanted.probes {
                (probes.hosts, probes.relaying) = (left.hosts, left.relaying);
            }
            for service in &mut wanted.services {
                service.slices = left
                    .services
                    .get(&service.name)
                    .cloned()
                    .unwrap_or_default();
                if let Some(routes) = &mut service.routes {
                    *routes = left.routes.remove(&service.name).unwrap_or_default();
                }
                // This agent does not know the previous agent's connection lists or relay targets.
                for state in service.slices.values_mut() {
                    *state = match *state {
                        SliceState::Successor => SliceState::Shared,
                        SliceState::Relaying(_) => SliceState::Moving,
                        other => other,
                    };
                }
            }
        }
        let lease_until = leftover.lease_until;
        let stays = Some(BTreeSet::new()).filter(|_| !wanted.remote_connections.is_empty());
        // Leave the rules untouched if they already match.
        if left_lease.is_none() || !rules.verify(&ruleset(&wanted))?.is_empty() {
            let lease = lease_until.and_then(lease::remaining_lease);
            let ruleset = ruleset(&DesiredState {
                lease,
                ..wanted.clone()
            });
            rules.install_in_batches(&ruleset)?;
        }
        sieve.sync(&wanted);
        let lease = LeaseHandle::start(
            &wanted,
            lease_until,
            rules.commits(),
            shared.clone(),
            requests,
        )?;
        let (traced, watch, refused) = (None, None, None);
        let misdirected = MisdirectedTraffic::new(clock::now());
        let state = State {
            rules,
            wanted,
            stays,
            traced,
            lease,
            watch,
            refused,
            repairs: 0,
            misdirected,
            shared,
            sieve,
            local_dnat,
        };
        state.await_renewal();
        state.publish_addresses();
        Ok((state, leftover))
    }

    pub(super) fn serve(
        &mut self,
        inbox: &mpsc::Receiver<Request>,
        committed: &async_mpsc::UnboundedSender<Committed>,
    ) {
        // Set the priority only now. Otherwise the lease thread would inherit it and might lack
        // permission to raise its own.
        take_priority_for(&self.wanted);
        let mut queue = VecDeque::new();
        while let Some(request) = queue.pop_front().or_else(|| inbox.recv().ok()) {
            queue.extend(inbox.try_iter());
            match request {
                Request::Change {
                    change,
                    services,
                    elsewhere,
                } => {
                    let ok = self.change(services, elsewhere);
                    let _ = committed.send(Committed { change, ok });
                }
                Request::Rebase {
                    wanted,
                    sources,
                    done,
                } => drop(done.send(self.rebase(*wanted, &sources))),
                Request::InternalInterfaces(devices) => {
                    self.update_rules(|wanted| wanted.internal_interfaces = devices);
                    self.shared.state_changed.notify_one();
                }
                Request::NetworkRouted(is_routed) => {
                    self.update_rules(|wanted| wanted.is_network_routed = is_routed)
                }
                // Skip this request if a later one supersedes it. Every real server health check
                // can trigger one.
                Request::Forward(_) if is_forward_superseded(&queue) => {}
                // The configuration may have changed since the request was sent.
                Request::Forward(forwards) => {
                    self.update_rules(|wanted| {
                        wanted.forwards = merge_forwards(forwards, &wanted.forwards)
                    });
                }
                // Routes are urgent during a handover, so do not spend a transaction on outdated
                // ones.
                Request::Routes(_) if matches!(queue.front(), Some(Request::Routes(_))) => {}
                Request::Routes(routes) => self.set_routes(routes),
                Request::PacketsToRelay { done } => {
                    drop(done.send(self.rules.packets_to_relay().ok()))
                }
                // The hosts are set together with the routes.
                Request::AllowProbesFrom(_) if self.wanted.is_relay_mode() => {}
                Request::AllowProbesFrom(hosts) => {
                    let from = self.wanted.clone();
                    // Keep the hosts that the previous agent knew about.
                    let known = self.wanted.probes.as_mut().map(|probes| &mut probes.hosts);
                    if let Some(known) = known.filter(|known| !hosts.is_subset(known)) {
                        known.extend(hosts);
                        self.write(&from);
                    }
                }
                Request::RelayingHosts(hosts) => {
                    let from = self.wanted.clone();
                    self.wanted
                        .probes
                        .iter_mut()
                        .for_each(|probes| probes.relaying.clone_from(&hosts));
                    if self.wanted != from {
                        self.write(&from);
                    }
                }
                Request::ProbeCounters { trace, done } => drop(done.send(self.probed(trace))),
                Request::Finish { done } => drop(done.send(())),
                Request::Renewed => self.renewed(),
                // Ignore the error if the rules have been reinstalled since.
                Request::Repair { installs, .. } if installs != self.lease.installs() => {}
                Request::Repair { error, .. } => drop(self.repair(&error)),
                Request::Check { done } => {
                    self.shared.check_queued.store(false, Ordering::Release);
                    self.check();
                    self.check_local_dnat();
                    if let Some(done) = done {
                        self.traced.take_if(|(_, requested_at)| {
                            clock::now().since(*requested_at) >= TRACED
                        });
                        self.trace(self.traced.is_some());
                        self.check_misdirected();
                        let not_routed = self
                            .rules
                            .unrouted_destinations(&self.wanted)
                            .unwrap_or_default();
                        let _ = done.send(RulesState {
                            refused: self.refused.clone(),
                            repairs: self.repairs,
                            not_routed,
                            has_guests: !self.wanted.internal_interfaces.is_empty(),
                        });
                    }
                }
                Request::Open { done } => drop(done.send(self.open_gate())),
                Request::Remove { done } => {
                    self.lease.set_deadline(None);
                    let _ = self.lease.flush();
                    return drop(done.send(self.rules.remove()));
                }
            }
        }
    }

    fn rebase(&mut self, mut wanted: DesiredState, sources: &Sources) -> bool {
        take_priority_for(&wanted);
        let is_known = self.refused.is_none() && !look_up_interfaces(&mut self.wanted.addresses);
        let installed = is_known.then(|| ruleset(&self.wanted));
        for service in &mut wanted.services {
            service.slices = inherited(&self.wanted.services, service, sources.get(&service.name));
            inherit_routes(&self.wanted.services, service, sources.get(&service.name));
        }
        wanted.remote_connections = std::mem::take(&mut self.wanted.remote_connections);
        (wanted.token, wanted.just_moved) = (self.wanted.token, self.wanted.just_moved);
        wanted.internal_interfaces = std::mem::take(&mut self.wanted.internal_interfaces);
        wanted.has_local_dnat = self.wanted.has_local_dnat;
        wanted.is_network_routed = self.wanted.is_network_routed;
        // The current forwards have more up-to-date real server state than the configuration.
        wanted.forwards =
            merge_forwards(std::mem::take(&mut self.wanted.forwards), &wanted.forwards);
        if let Some((new, old)) = wanted.probes.as_mut().zip(self.wanted.probes.take()) {
            (new.hosts, new.relaying, new.traced) = (old.hosts, old.relaying, old.traced);
        }
        self.wanted = wanted;
        // Send only the differences if possible. After a replacement, the check that follows every
        // commit reads the rules back.
        self.install_with(
            |rules, wanted| match installed.map(|from| rules.update(&from, wanted)) {
                Some(Ok(true)) => Ok(()),
                _ => rules.replace(wanted),
            },
        )
    }

    fn set_routes(
        &mut self,
        Routes {
            hosts,
            mut services,
        }: Routes,
    ) {
        let from = self.wanted.clone();
        if let Some(probes) = &mut self.wanted.probes {
            probes.hosts = hosts;
        }
        for service in &mut self.wanted.services {
            service.routes = services.remove(&service.name).or(service.routes.take());
        }
        if self.wanted != from {
            self.write(&from);
        }
    }

    fn change(&mut self, mut services: Vec<Service>, elsewhere: BTreeSet<(IpAddr, u16)>) -> bool {
        let from = self.wanted.clone();
        services
            .iter_mut()
            .for_each(|service| inherit_routes(&from.services, service, None));
        (self.wanted.services, self.wanted.remote_connections) = (services, elsewhere);
        self.wanted.just_moved =
            !self.wanted.moves_connections() && (from.just_moved || from.moves_connections());
        self.stays = None;
        // If the lease is being revoked, apply that first, since it stops this host from accepting
        // anything.
        if self.refused.is_none()
            && self.lease.lease().is_none()
            && let Err(error) = self.lease.flush()
        {
            return self.repair(&error);
        }
        let both: BTreeSet<_> = self
            .wanted
            .remote_connections
            .union(&from.remote_connections)
            .copied()
            .collect();
        if both.len() > self.wanted.remote_connections.len() && both.len() <= MAX_REMOTE_CONNECTIONS
        {
            self.stays = Some(std::mem::replace(&mut self.wanted.remote_connections, both));
        }
        let done = self.write(&from);
        // Other hosts start accepting only after this change is reported, so reset the connections
        // first.
        for service in connection_reset::services_to_reset(&from.services, &self.wanted.services) {
            match connection_reset::reset_connections(&self.wanted, service) {
                Ok(0) => {}
                Ok(count) => tracing::info!(
                    "closed {count} connections of service {}, which this host no longer serves",
                    service.name
                ),
                Err(error) => tracing::warn!(
                    "cannot close the connections of service {}: {error} (the kernel needs \
                     CONFIG_INET_DIAG_DESTROY); their packets are dropped, and the server will \
                     time them out",
                    service.name
                ),
            }
        }
        done
    }

    fn probed(&mut self, trace: bool) -> Option<Traces> {
        if trace {
            self.trace(true);
            let now = clock::now();
            self.traced = Some((self.traced.map_or(now, |(since, _)| since), now));
        }
        let traced_for = self
            .traced
            .map_or(Duration::ZERO, |(since, _)| clock::now().since(since));
        Some(Traces {
            probed: self.rules.probe_arrivals().ok()?,
            traced_for,
        })
    }

    /// Adds or removes the chain that traces delivery probes.
    fn trace(&mut self, traced: bool) {
        if self
            .wanted
            .probes
            .as_ref()
            .is_some_and(|probes| probes.traced != traced)
        {
            let from = self.wanted.clone();
            self.wanted
                .probes
                .iter_mut()
                .for_each(|probes| probes.traced = traced);
            self.write(&from);
        }
    }

    /// Updates the kernel's set elements from the previous desired state to the current one.
    fn write(&mut self, from: &DesiredState) -> bool {
        let done = self.apply(|rules, wanted| rules.change(from, wanted).map(|()| true));
        self.await_renewal();
        done
    }

    /// Modifies the desired rules and applies only the difference to the kernel. Slice states are
    /// kept.
    fn update_rules(&mut self, change: impl FnOnce(&mut DesiredState)) {
        let from = ruleset(&self.wanted);
        change(&mut self.wanted);
        self.apply(|rules, wanted| rules.update(&from, &ruleset(wanted)));
    }

    /// Uses `act` to update the kernel to the desired rules. Falls back to a full installation if
    /// `act` cannot do so.
    fn apply(
        &mut self,
        act: impl FnOnce(&mut Rules, &DesiredState) -> std::result::Result<bool, Error>,
    ) -> bool {
        if self.refused.is_some() {
            return self.install();
        }
        self.sieve.prepare(&self.wanted);
        match unwatched(self.watch.as_ref(), || act(&mut self.rules, &self.wanted)) {
            Ok(true) => {
                self.sieve.sync(&self.wanted);
                self.publish_addresses();
                true
            }
            Ok(false) => self.install(),
            Err(error) => self.repair(&error),
        }
    }

    /// Requests a notification of the next renewal if there will be work to do after it.
    fn await_renewal(&self) {
        if self.stays.is_some() || self.wanted.just_moved || self.sieve.is_loaded() {
            self.lease.notify_on_next_renewal();
        }
    }

    fn renewed(&mut self) {
        self.sieve.renew(self.wanted.longest_lease);
        if self.stays.is_some() || self.wanted.just_moved {
            let from = self.wanted.clone();
            self.wanted.remote_connections = self
                .stays
                .take()
                .unwrap_or_else(|| from.remote_connections.clone());
            self.wanted.just_moved = false;
            self.write(&from);
        }
        self.await_renewal();
    }

    fn publish_addresses(&self) {
        let now = Fenced::new(&self.wanted, self.refused.is_none());
        self.shared
            .fenced
            .send_if_modified(|known| std::mem::replace(known, now) != *known);
    }

    /// Adds the rules for published ports when they become necessary. They then stay, so that a
    /// host with thousands of chains is not searched after every change.
    fn check_local_dnat(&mut self) {
        if !self.wanted.has_local_dnat && self.local_dnat.exists(&mut self.rules) {
            self.update_rules(|wanted| wanted.has_local_dnat = true);
        }
    }

    /// Warns about machines that send client packets to this host's own MAC address.
    fn check_misdirected(&mut self) {
        let Ok(mut senders) = self.rules.misdirected_senders() else {
            return;
        };
        // Ignore cluster hosts, which relay packets for slices that are being handed over.
        senders.retain(|(mac, _)| {
            self.wanted
                .probes
                .as_ref()
                .is_none_or(|probes| !probes.hosts.contains(mac))
        });
        let Some(first) =
            self.misdirected
                .update(clock::now(), self.lease.lease().is_some(), &senders)
        else {
            return self.shared.warnings.clear(&MISDIRECTED_TRAFFIC);
        };
        self.shared.warnings.raise(ClientFault::Misdirected {
            sender: first.0,
            cluster_mac: self.wanted.cluster_mac.0,
            is_relayed: self
                .wanted
                .probes
                .as_ref()
                .is_some_and(|probes| !probes.relaying.is_empty()),
        });
    }
}

/// Drops this thread to normal priority if the desired ruleset is large, so that it cannot starve
/// the agent's event loop or the servers for seconds.
fn take_priority_for(wanted: &DesiredState) {
    // If the agent has no real-time priority or cannot regain it, the thread continues without it.
    let _ = match wanted.services.len() * wanted.slices as usize > MANY_SLICES {
        true => onemac_checks::drop_realtime_priority(),
        false => priority::raise(),
    };
}

/// Returns the expiry time, on the protocol clock, of a lease found in the kernel. This is the
/// earlier of the kernel's timeout and the wall-clock deadline.
fn lease_expiry(lease: Lease) -> Option<Time> {
    // Read the clocks in this order, so that a delay between the two reads can only shorten the
    // lease.
    let now = clock::now();
    let by_wall = Duration::from_nanos(lease.deadline_unix_ns.saturating_sub(clock::unix_ns()));
    let left = lease.timeout.min(by_wall);
    (!left.is_zero()).then(|| now + left)
}

/// Returns a token that no other process on this host can guess.
fn random_token() -> Token {
    // Even without a random token, only root in a container on the service interface could renew
    // leases.
    Token::new(random::bytes().unwrap_or_else(|error| {
        tracing::warn!("{error}");
        [0; 8]
    }))
}

/// Returns whether the queue has another real server update before the next slice change. Updates
/// after that change do not count, because newly acquired slices need the servers that were current
/// at the time.
fn is_forward_superseded(queue: &VecDeque<Request>) -> bool {
    let mut soon = queue
        .iter()
        .take_while(|request| !matches!(request, Request::Change { .. }));
    soon.any(|request| matches!(request, Request::Forward(_)))
}

#[cfg(test)]
mod tests;
