//! The netfilter thread's record of the installed rules, and its request handling.

mod list_reader;
mod list_steps;
mod lists;
mod repair;
mod scheduling;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use onemac_core::node::Sources;
use onemac_core::time::Time;
use onemac_decisions::agent::Cut;
use onemac_rules::netlink::{Error, Netfilter as Rules};
use onemac_rules::{
    ComparedPort, DesiredState, EarlyTakeover, Forwarding, Lease, MacAddr, ReadBack, Service,
    SliceState, Token, ruleset,
};
use tokio::sync::{mpsc as async_mpsc, oneshot};

use self::list_reader::ListReader;
use self::list_steps::ListSteps;
use super::inheritance::{inherit_early_takeover, inherit_routes, inherited, merge_forwards};
use super::lease::{self, LeaseHandle};
use super::local_dnat::LocalDnat;
use super::misdirected::MisdirectedTraffic;
use super::watch::{Watch, unwatched};
use super::{Committed, Leftover, Request, Routes, RulesState, Shared, SuccessorLists, Traces};
use crate::kernel::connection_reset;
use crate::kernel::reset_guard::Guard;
use crate::kernel::service_addresses::{Fenced, look_up_interfaces};
use crate::kernel::xdp::XdpFilter;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::network::MISDIRECTED_TRAFFIC;
use crate::util::clock;
use crate::util::priority;
use crate::util::random;

/// Tracing of delivery probes stops if it has not been requested for this long.
const TRACE_TIMEOUT: Duration = Duration::from_secs(1);

/// State of the netfilter thread.
pub(super) struct State {
    rules: Rules,
    guard: Guard,
    wanted: DesiredState,
    lists: ListSteps,
    list_reader: ListReader,
    /// The earliest time for the next step of `lists`, or the next poll of `list_reader`.
    next_step_at: Time,
    trace: Option<ProbeTrace>,
    pub(super) lease: LeaseHandle,
    pub(super) watch: Option<Watch>,
    /// Why the kernel rejected the desired rules. If set, the installed rules differ from them.
    refused: Option<String>,
    repairs: u64,
    /// From when on any commit of another program leads to a comparison of the rules.
    comparison_due: Time,
    /// Whether a commit may have touched our tables since the last complete comparison.
    must_compare: bool,
    /// The generation of the ruleset when [`Shared::has_foreign_commit`] was last set.
    reported_generation: Option<u32>,
    /// Whether the first installation took so long that updates must not have real-time priority.
    is_slow: bool,
    /// Whether the kernel has rejected the last change of the watched ports.
    has_watch_failed: bool,
    misdirected: MisdirectedTraffic,
    shared: Shared,
    xdp_filter: XdpFilter,
    local_dnat: LocalDnat,
}

/// A period in which delivery probes are traced.
#[derive(Clone, Copy)]
struct ProbeTrace {
    started_at: Time,
    last_requested_at: Time,
}

impl State {
    /// Opens the netfilter socket, installs the rules and starts the lease thread. With
    /// `take_over`, it adopts and returns the previous run's slice states and remaining lease.
    pub(super) fn open(
        mut wanted: DesiredState,
        take_over: bool,
        shared: Shared,
        mut xdp_filter: XdpFilter,
        requests: mpsc::Sender<Request>,
    ) -> std::result::Result<(Self, Leftover), Error> {
        let mut rules = Rules::open()?
            .with_table_name(wanted.table)
            .ignoring_remote_connections();
        let mut local_dnat = LocalDnat::default();
        wanted.has_local_dnat = local_dnat.exists(&mut rules);
        look_up_interfaces(&mut wanted.addresses);

        let previous = if take_over { rules.read_back()? } else { None };
        wanted.token = previous
            .as_ref()
            .and_then(reusable_token)
            .unwrap_or_else(random_token);
        let leftover = match &previous {
            Some(previous) => adopt_previous_state(&mut wanted, previous),
            None => Leftover::default(),
        };
        let lease_until = leftover.lease_until;

        if !is_installed(&mut rules, &wanted, previous.as_ref())? {
            let lease = lease_until.and_then(lease::remaining_lease);
            let ruleset = ruleset(&DesiredState {
                lease,
                ..wanted.clone()
            });

            // Nothing renews an inherited lease until this function returns, so leave it to the
            // next check to read the rules back.
            if lease.is_some() {
                rules.replace_in_batches(&ruleset)?;
            } else {
                rules.install_in_batches(&ruleset)?;
            }
        }
        xdp_filter.sync(&wanted);

        let lease = LeaseHandle::start(
            &wanted,
            lease_until,
            rules.commits(),
            shared.clone(),
            requests,
        )?;

        let mut guard = Guard::inherit(rules.commits());
        guard.ensure(&wanted);

        let state = State {
            rules,
            guard,
            wanted,
            lists: ListSteps::default(),
            list_reader: ListReader::default(),
            next_step_at: Time::default(),
            trace: None,
            lease,
            watch: None,
            refused: None,
            repairs: 0,
            comparison_due: Time::default(),
            must_compare: false,
            reported_generation: None,
            is_slow: priority::is_near_cpu_limit(),
            has_watch_failed: false,
            misdirected: MisdirectedTraffic::new(clock::now()),
            shared,
            xdp_filter,
            local_dnat,
        };
        state.request_renewal_notification();
        state.publish_addresses();
        Ok((state, leftover))
    }

    /// Handles requests in order, until [`Request::Remove`] arrives or the channel is closed.
    pub(super) fn serve(
        &mut self,
        inbox: &mpsc::Receiver<Request>,
        committed: &async_mpsc::UnboundedSender<Committed>,
    ) {
        // Set the priority only after `open` has started the lease thread, which would otherwise
        // inherit it and might lack permission to raise its own.
        self.set_thread_priority(&self.wanted);
        // Until now, this thread had real-time priority however long the installation took.
        priority::limit_cpu_time();

        let mut queue = VecDeque::new();
        let mut cut_after_change = BTreeSet::new();
        while let Some(request) = queue.pop_front().or_else(|| self.next_request(inbox)) {
            // Read ahead, because a later request may supersede this one.
            queue.extend(inbox.try_iter());
            if self.is_obsolete(&request, &queue) {
                continue;
            }

            match request {
                Request::Change {
                    change,
                    services,
                    lists,
                } => {
                    let ok = self.change_at_safe_priority(services, lists);

                    // Other hosts start accepting only after the change is reported, so reset the
                    // connections first.
                    self.cut(&std::mem::take(&mut cut_after_change));
                    let _ = committed.send(Committed { change, ok });
                }
                Request::Cut(Cut::Now(services)) => self.cut(&services),
                Request::Cut(Cut::AfterChange(services)) => cut_after_change = services,
                Request::Rebase {
                    wanted,
                    sources,
                    done,
                } => reply(done, self.rebase(*wanted, &sources)),
                Request::InternalInterfaces(interfaces) => {
                    self.update_rules(|wanted| wanted.internal_interfaces = interfaces);
                    self.shared.state_changed.notify_one();
                }
                Request::NetworkRouted(is_routed) => {
                    self.update_rules(|wanted| wanted.is_network_routed = is_routed);
                }
                // The configuration may have changed since the request was sent.
                Request::Forward(forwards) => self.update_rules(|wanted| {
                    wanted.forwards = merge_forwards(forwards, &wanted.forwards);
                }),
                Request::WatchPorts(ports) => self.watch_ports(ports),
                Request::Routes(routes) => self.set_routes(routes),
                Request::EarlyTakeovers(takeovers) => self.set_early_takeovers(takeovers),
                Request::PacketsToRelay { done } => reply(done, self.rules.packets_to_relay().ok()),
                Request::AllowProbesFrom(hosts) => self.allow_probes_from(hosts),
                Request::RelayingHosts(hosts) => self.set_relaying_hosts(hosts),
                Request::ProbeCounters { trace, done } => reply(done, self.probe_counters(trace)),
                Request::CountReversePathFailures { done } => {
                    self.set_reverse_path_counter(true);
                    reply(done, self.rules.reverse_path_failures().ok());
                }
                Request::StopCountingReversePathFailures => self.set_reverse_path_counter(false),
                Request::Barrier { done } => reply(done, ()),
                Request::Renewed => self.handle_renewal(),
                Request::Repair { error, .. } => {
                    self.repair(&error);
                }
                Request::Check { done } => self.handle_check(done),
                Request::InterfaceRemoved => self.check_with_interfaces(),
                Request::Open { done } => reply(done, self.open_gate()),
                Request::Remove { done } => {
                    self.lease.set_deadline(None);
                    let _ = self.lease.flush();
                    self.guard.remove();
                    reply(done, self.rules.remove());
                    return;
                }
            }
        }
    }

    fn cut(&self, services: &BTreeSet<String>) {
        let closed = connection_reset::cut_connections(&self.wanted, services);
        if !closed.connections.is_empty()
            && let Ok(mut untaken) = self.shared.closed.lock()
        {
            untaken.push(closed);
        }
    }

    /// Drops this thread to normal priority if updates take long, so that it cannot starve the
    /// agent's event loop or the servers for seconds.
    fn set_thread_priority(&self, wanted: &DesiredState) {
        // If the agent has no real-time priority or cannot regain it, the thread continues without it.
        let _ = if scheduling::has_many_slices(wanted) || self.is_slow {
            onemac_linux::sys::drop_realtime_priority()
        } else {
            priority::raise()
        };
    }

    /// Changes the slice states, at normal priority if the change could otherwise cost the lease.
    fn change_at_safe_priority(&mut self, services: Vec<Service>, lists: SuccessorLists) -> bool {
        if !scheduling::would_delay_heartbeats(&self.wanted.services, &services) {
            return self.change(services, lists);
        }

        let _ = onemac_linux::sys::drop_realtime_priority();
        let ok = self.change(services, lists);
        self.set_thread_priority(&self.wanted);
        ok
    }

    /// Whether a request can be skipped. `queue` has the requests that follow it.
    fn is_obsolete(&self, request: &Request, queue: &VecDeque<Request>) -> bool {
        match request {
            // Every real server health check can trigger such a request.
            Request::Forward(_) => is_forward_superseded(queue),
            // Routes are urgent during a handover, so do not spend a transaction on outdated ones.
            Request::Routes(_) => matches!(queue.front(), Some(Request::Routes(_))),
            // Ignore the error if the rules have been reinstalled since.
            Request::Repair { installs, .. } => *installs != self.lease.installs(),
            _ => false,
        }
    }

    fn allow_probes_from(&mut self, hosts: BTreeSet<MacAddr>) {
        // In relay mode, the hosts are set together with the routes.
        if self.wanted.is_relay_mode() {
            return;
        }

        let from = self.wanted.clone();
        if let Some(probes) = &mut self.wanted.probes
            && !hosts.is_subset(&probes.hosts)
        {
            // Keep the hosts that the previous agent knew about.
            probes.hosts.extend(hosts);
            self.write(&from);
        }
    }

    fn set_relaying_hosts(&mut self, hosts: BTreeSet<MacAddr>) {
        let from = self.wanted.clone();
        if let Some(probes) = &mut self.wanted.probes {
            probes.relaying = hosts;
        }

        if self.wanted != from {
            self.write(&from);
        }
    }

    /// Clients can cause this change, so a failure must not lead to a reinstallation. The request
    /// is repeated in every round of the comparison.
    fn watch_ports(&mut self, ports: BTreeSet<ComparedPort>) {
        if ports == self.wanted.watched || self.refused.is_some() {
            return;
        }

        let from = self.wanted.clone();
        self.wanted.watched = ports;
        let result = unwatched(self.watch.as_ref(), || {
            self.rules.change_watched_ports(&from, &self.wanted)
        });

        let had_failed = std::mem::replace(&mut self.has_watch_failed, result.is_err());
        if let Err(error) = result {
            self.wanted.watched = from.watched;
            if !had_failed {
                tracing::warn!("{error}; a host that fails its clients may go unnoticed");
            }
        }
    }

    fn handle_check(&mut self, done: Option<oneshot::Sender<RulesState>>) {
        self.shared.check_queued.store(false, Ordering::Release);
        self.check();
        self.check_local_dnat();

        // The rest is not needed after a commit by another process.
        let Some(done) = done else { return };
        self.restore_guard();
        self.expire_trace();
        self.check_misdirected();

        let not_routed = self.rules.unrouted_destinations(&self.wanted);
        let state = RulesState {
            refused: self.refused.clone(),
            repairs: self.repairs,
            not_routed: not_routed.unwrap_or_default(),
            has_guests: !self.wanted.internal_interfaces.is_empty(),
        };
        reply(done, state);
    }

    /// Installs the rules for a new configuration, keeping the slice states.
    fn rebase(&mut self, mut wanted: DesiredState, sources: &Sources) -> bool {
        self.set_thread_priority(&wanted);

        let installed = self.known_rules();
        self.carry_over_runtime_state(&mut wanted, sources);
        if !lists::keeps_entries(&self.wanted, &wanted) {
            self.forget_entries();
        }
        self.wanted = wanted;

        if let Some(installed) = installed
            && self.update_in_place(installed)
        {
            return true;
        }

        // The check that follows every commit reads the rules back.
        self.install_with(Rules::replace_in_batches)
    }

    /// Moves everything that does not come from the configuration into `wanted`.
    fn carry_over_runtime_state(&mut self, wanted: &mut DesiredState, sources: &Sources) {
        for service in &mut wanted.services {
            service.slices = inherited(&self.wanted.services, service, sources.get(&service.name));
            inherit_routes(&self.wanted.services, service, sources.get(&service.name));
            inherit_early_takeover(&self.wanted.services, service);
        }

        wanted.watched = std::mem::take(&mut self.wanted.watched);
        wanted.token = self.wanted.token;
        wanted.just_moved = self.wanted.just_moved;
        wanted.internal_interfaces = std::mem::take(&mut self.wanted.internal_interfaces);
        wanted.has_local_dnat = self.wanted.has_local_dnat;
        wanted.is_network_routed = self.wanted.is_network_routed;
        wanted.counts_reverse_path_failures = self.wanted.counts_reverse_path_failures;

        // The capacity follows the machine's memory, which may have changed. Another size would
        // replace the table, and so lose the connections.
        let mut forwards = self.wanted.forwards.iter();
        if forwards.any(|forward| forward.method == Forwarding::Direct) {
            wanted.connections = self.wanted.connections;
        }

        // The current forwards have more up-to-date real server state than the configuration.
        wanted.forwards =
            merge_forwards(std::mem::take(&mut self.wanted.forwards), &wanted.forwards);

        if let Some(old) = self.wanted.probes.take()
            && let Some(new) = &mut wanted.probes
        {
            new.hosts = old.hosts;
            new.relaying = old.relaying;
            new.traced = old.traced;
        }
    }

    fn set_routes(&mut self, mut routes: Routes) {
        let from = self.wanted.clone();
        if let Some(probes) = &mut self.wanted.probes {
            probes.hosts = routes.hosts;
        }
        for service in &mut self.wanted.services {
            if let Some(new) = routes.services.remove(&service.name) {
                service.routes = Some(new);
            }
        }

        if self.wanted != from {
            self.write(&from);
        }
    }

    fn set_early_takeovers(&mut self, mut takeovers: BTreeMap<String, EarlyTakeover>) {
        let from = self.wanted.clone();
        for service in &mut self.wanted.services {
            if let Some(early) = &mut service.early {
                *early = takeovers.remove(&service.name).unwrap_or_default();
            }
        }

        if self.wanted != from {
            self.write(&from);
        }
    }

    /// Applies new slice states with the first step of their lists, and returns whether that
    /// succeeded.
    fn change(&mut self, mut services: Vec<Service>, lists: SuccessorLists) -> bool {
        let from = self.wanted.clone();
        for service in &mut services {
            inherit_routes(&from.services, service, None);
            inherit_early_takeover(&from.services, service);
        }
        self.wanted.services = services;
        self.wanted.just_moved =
            !self.wanted.moves_connections() && (from.just_moved || from.moves_connections());
        self.lists.set_lists(lists);

        // If the lease is being revoked, apply that first, since it stops this host from accepting
        // anything.
        if self.refused.is_none()
            && self.lease.lease().is_none()
            && let Err(error) = self.lease.flush()
        {
            return self.repair(&error);
        }

        let step = self.lists.take_additions();
        self.write_with_step(from, step)
    }

    fn probe_counters(&mut self, trace: bool) -> Option<Traces> {
        if trace {
            self.set_traced(true);
            let now = clock::now();
            self.trace = Some(ProbeTrace {
                started_at: self.trace.map_or(now, |trace| trace.started_at),
                last_requested_at: now,
            });
        }

        let traced_for = match self.trace {
            Some(trace) => clock::now().since(trace.started_at),
            None => Duration::ZERO,
        };
        Some(Traces {
            probed: self.rules.probe_arrivals().ok()?,
            traced_for,
        })
    }

    fn expire_trace(&mut self) {
        if let Some(trace) = self.trace
            && clock::now().since(trace.last_requested_at) >= TRACE_TIMEOUT
        {
            self.trace = None;
        }
        self.set_traced(self.trace.is_some());
    }

    /// Adds or removes the chain that traces delivery probes.
    fn set_traced(&mut self, traced: bool) {
        let probes = self.wanted.probes.as_ref();
        if probes.is_none_or(|probes| probes.traced == traced) {
            return;
        }

        let from = self.wanted.clone();
        if let Some(probes) = &mut self.wanted.probes {
            probes.traced = traced;
        }
        self.write(&from);
    }

    fn set_reverse_path_counter(&mut self, is_wanted: bool) {
        if self.wanted.counts_reverse_path_failures == is_wanted {
            return;
        }

        let from = self.wanted.clone();
        self.wanted.counts_reverse_path_failures = is_wanted;
        self.write(&from);
    }

    /// Updates the kernel's set elements from the previous desired state to the current one.
    fn write(&mut self, from: &DesiredState) -> bool {
        let is_applied = self.apply(|rules, wanted| rules.change(from, wanted).map(|()| true));
        self.request_renewal_notification();
        is_applied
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

        self.xdp_filter.prepare(&self.wanted);
        match unwatched(self.watch.as_ref(), || act(&mut self.rules, &self.wanted)) {
            Ok(true) => {
                self.xdp_filter.sync(&self.wanted);
                self.publish_addresses();
                true
            }
            Ok(false) => self.install(),
            Err(error) => self.repair(&error),
        }
    }

    /// Requests a notification of the next renewal if there will be work to do after it.
    fn request_renewal_notification(&self) {
        if self.lists.awaits_renewal() || self.wanted.just_moved || self.xdp_filter.is_loaded() {
            self.lease.notify_on_next_renewal();
        }
    }

    fn handle_renewal(&mut self) {
        self.xdp_filter.renew(self.wanted.longest_lease);

        self.continue_lists_after_renewal();

        if self.wanted.just_moved {
            let from = self.wanted.clone();
            self.wanted.just_moved = false;
            self.write(&from);
        }

        self.request_renewal_notification();
    }

    fn publish_addresses(&self) {
        let fenced = Fenced::new(&self.wanted, self.refused.is_none());
        self.shared.fenced.send_if_modified(|published| {
            let has_changed = *published != fenced;
            *published = fenced;
            has_changed
        });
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
        let probes = self.wanted.probes.as_ref();
        if let Some(probes) = probes {
            senders.retain(|(mac, _)| !probes.hosts.contains(mac));
        }

        let now = clock::now();
        let has_lease = self.lease.lease().is_some();
        let Some(sender) = self.misdirected.update(now, has_lease, &senders) else {
            self.shared.warnings.clear(&MISDIRECTED_TRAFFIC);
            return;
        };

        self.shared.warnings.raise(ClientFault::Misdirected {
            sender: sender.0,
            cluster_mac: self.wanted.cluster_mac.0,
            is_relayed: probes.is_some_and(|probes| !probes.relaying.is_empty()),
        });
    }
}

/// Replies to a request, whose sender may have stopped waiting.
fn reply<T>(done: oneshot::Sender<T>, value: T) {
    let _ = done.send(value);
}

/// Whether a previous run has left exactly the wanted rules. Nothing renews its lease meanwhile, so
/// they are compared only if they can match.
fn is_installed(
    rules: &mut Rules,
    wanted: &DesiredState,
    previous: Option<&ReadBack>,
) -> std::result::Result<bool, Error> {
    // Without a lease, the token is a new one.
    let Some(previous) = previous.filter(|previous| previous.lease.is_some()) else {
        return Ok(false);
    };

    let ruleset = ruleset(wanted);
    Ok(previous.has_sets_of(&ruleset) && rules.verify(&ruleset)?.is_empty())
}

/// Returns the previous run's token only if its lease is active. Otherwise another process may know
/// it, for example from a saved ruleset loaded at boot.
fn reusable_token(previous: &ReadBack) -> Option<Token> {
    let is_active = previous.lease.and_then(lease_expiry).is_some();
    if is_active { previous.token } else { None }
}

/// Copies the slice states, routes and hosts that a previous run left in the kernel into `wanted`,
/// and the capacity of its connection maps.
fn adopt_previous_state(wanted: &mut DesiredState, previous: &ReadBack) -> Leftover {
    let mut services = previous.services.clone();
    services.retain(|name, _| wanted.services.iter().any(|service| service.name == *name));
    let leftover = Leftover {
        services,
        lease_until: previous.lease.and_then(lease_expiry),
    };

    wanted.connections = previous.connections.unwrap_or(wanted.connections);
    if let Some(probes) = &mut wanted.probes {
        probes.hosts = previous.hosts.clone();
        probes.relaying = previous.relaying.clone();
    }

    for service in &mut wanted.services {
        let slices = previous.services.get(&service.name);
        service.slices = slices.cloned().unwrap_or_default();
        if let Some(routes) = &mut service.routes {
            *routes = previous
                .routes
                .get(&service.name)
                .cloned()
                .unwrap_or_default();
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
    leftover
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
    queue
        .iter()
        .take_while(|request| !matches!(request, Request::Change { .. }))
        .any(|request| matches!(request, Request::Forward(_)))
}

#[cfg(test)]
mod tests;
