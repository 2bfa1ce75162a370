//! Decides which real servers get clients, based on their known state and the current time.

mod refusals;
mod removed;
mod timeouts;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{AllFailed, Backends, Check, Engine, Method, ServerAddress, Service};
use onemac_core::health::{Change, Health, Rules, State};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::changes::{self, Changes};
use super::client_probe::{self, ClientProbe};
use super::flows::Fates;
use super::hosts::Hosts;
use super::meters::Meters;
use super::open_connections::OpenConnections;
use super::overflow::Overflow;
use super::pool::{self, Key, Server, Target, health_check_for};
use super::remaining::RemainingClients;
use super::server_health::{CheckHistory, ServerHealth, round_to_tens, slow_start_progress};
use super::status::{Backend, ChangedServer, ClusterShare, HealthChange, Servers};
use super::{names, ramp};

/// This host's view of the real servers of all services.
#[derive(Default)]
pub struct Selector {
    /// The services that have real servers.
    pub services: Vec<Service>,
    /// Addresses of the cluster hosts.
    pub hosts: Hosts,
    /// Operators' runtime changes to the servers.
    pub changes: Changes,
    /// What happens to each server's flows, for the services whose servers have all been checked.
    pub fates: BTreeMap<String, Fates>,
    known: BTreeMap<Key, ServerHealth>,
    /// Servers that were unhealthy when the previous agent exited.
    previously_unhealthy: BTreeSet<Key>,
    /// Those of them whose check had never run.
    previously_unchecked: BTreeSet<Key>,
    /// Whether all other servers were healthy at that time.
    continued: bool,
    /// Services for which every server has had its first check result.
    fully_checked: BTreeSet<String>,
    /// Services that have lost their quorum.
    below_quorum: BTreeSet<String>,
    /// Servers that have been removed from the configuration, by service. They keep their existing
    /// connections.
    pub former: BTreeSet<Key>,
    removed: removed::RemovedServers,
    /// Time at which the current configuration became active.
    configured_at: Time,
    /// Number of live TCP connections per server.
    pub connections: BTreeMap<Key, u32>,
    /// The UDP and persistent clients of each drained server.
    pub remaining: BTreeMap<Key, RemainingClients>,
    /// The TCP connections of each drained server.
    pub open_connections: BTreeMap<Key, OpenConnections>,
    /// Traffic per server.
    pub meters: Meters,
    /// State of the connection table, which only direct routing with nftables uses.
    pub overflow: Overflow,
}

/// What the previous agent on this host knew when it exited.
#[derive(Clone, Debug, Default)]
pub struct PreviousRun {
    /// Runtime changes to the servers.
    pub changes: Changes,
    /// Servers that were unhealthy.
    pub unhealthy: BTreeSet<Key>,
    /// Those of them whose check had never run.
    pub unchecked: BTreeSet<Key>,
    /// Servers that a reload had removed while they still had connections.
    pub former: BTreeSet<Key>,
    /// Whether this agent resumes that agent's incarnation, so that all other servers are assumed
    /// to be healthy.
    pub continued: bool,
}

/// Which of the servers' machines respond to ARP or NDP.
#[derive(Clone, Copy, Debug)]
pub struct Machines<'a> {
    /// Machines on the service network that respond.
    pub responding: &'a BTreeSet<IpAddr>,
    /// Machines on any segment that have stopped responding.
    pub silent: &'a BTreeSet<IpAddr>,
}

/// The result of evaluating all servers.
#[derive(Default)]
pub struct Selection {
    /// State of the servers, for the event loop.
    pub servers: BTreeMap<String, Servers>,
    /// For each service, the reason why this host cannot forward it to any server, or `None` if it
    /// can.
    pub unhealthy: BTreeMap<String, Option<String>>,
    /// Services that are unhealthy only because their servers' checks are refused and have never
    /// run.
    pub refused: BTreeSet<String>,
    /// Servers that get no clients because they are unhealthy.
    pub unhealthy_servers: BTreeSet<Key>,
    /// Those of them whose check has never run.
    pub unchecked_servers: BTreeSet<Key>,
    /// Servers that are down, so that their connections are lost.
    pub down: BTreeSet<Key>,
    /// Health changes to report to operators.
    pub health_changes: Vec<HealthChange>,
    /// Each server's share of new clients, by service.
    pub targets: BTreeMap<String, Vec<Target>>,
}

impl Selector {
    /// Creates the state from what the previous agent saved.
    pub fn new(previous: PreviousRun, now: Time) -> Self {
        Selector {
            changes: previous.changes,
            previously_unhealthy: previous.unhealthy,
            previously_unchecked: previous.unchecked,
            continued: previous.continued,
            former: previous.former,
            configured_at: now,
            ..Selector::default()
        }
    }

    /// Applies a new configuration. All servers of the previous one are recorded as former servers,
    /// which is harmless for those that are still configured.
    pub fn reconfigure(&mut self, services: Vec<Service>, now: Time) {
        self.configured_at = now;
        for old in std::mem::replace(&mut self.services, services) {
            let Some(backends) = &old.backends else {
                continue;
            };
            for server in pool::configured(backends) {
                self.former.insert(server.key(&old));
            }

            // The forwarding path may have changed.
            if !self.services.contains(&old) {
                for server in self.servers(&old) {
                    if let Some(probe) = self.client_probe(&server.key(&old)) {
                        probe.reschedule(now);
                    }
                }
            }
        }
    }

    /// Returns the servers of a service, including removed ones that may still have connections.
    pub fn servers(&self, service: &Service) -> Vec<Server> {
        let mut servers = self.changes.servers_and_former(service, &self.former);
        servers.retain(|server| !self.is_retired(service, server));
        servers
    }

    /// Updates the health state to match the current set of servers, and returns the health checks
    /// to run.
    pub fn checks(&mut self, now: Time) -> Vec<(&Service, Server, &Check)> {
        let mut previously_known = std::mem::take(&mut self.known);
        let mut jobs = Vec::new();

        for service in &self.services {
            let Some(backends) = &service.backends else {
                continue;
            };
            for server in self.servers(service) {
                if server.removed {
                    continue;
                }

                let key = server.key(service);
                let check = health_check_for(service, (server.address, server.port));
                let was_unhealthy = self.previously_unhealthy.remove(&key);
                let was_known = self.continued || previously_known.contains_key(&key);
                let was_healthy = if self.previously_unchecked.remove(&key) {
                    None
                } else {
                    (was_known || was_unhealthy).then_some(!was_unhealthy)
                };

                let mut known = previously_known
                    .remove(&key)
                    .unwrap_or_else(|| ServerHealth {
                        // A server that joins a running service is subject to slow start.
                        is_cold: self.fully_checked.contains(&service.name),
                        ..ServerHealth::default()
                    });

                if was_healthy == Some(false) {
                    known.history = CheckHistory::HasRun;
                }
                known.health =
                    check.map(|check| resume_health(known.health, check, was_healthy, now));

                let is_probed = server.address != ServerAddress::Local
                    && client_probe::is_probed(service, backends);
                known.client_probe = is_probed.then(|| match known.client_probe {
                    Some(probe) => probe.resume_with(check, now),
                    None => ClientProbe::new(check, was_healthy, now),
                });

                self.known.insert(key, known);
                if let Some(check) = check {
                    jobs.push((service, server, check));
                }
            }
        }

        if std::mem::take(&mut self.continued) {
            // The previous agent was already serving these services.
            self.fully_checked
                .extend(self.services.iter().map(|service| service.name.clone()));
        }
        jobs
    }

    fn health_check(&self, (name, server): &Key) -> Option<&Check> {
        let service = self.services.iter().find(|service| service.name == *name)?;
        health_check_for(service, changes::parse(server)?)
    }

    /// Records the result of a health check that finished at `at`. `percentage` is the load
    /// feedback in the response.
    pub fn record_check(
        &mut self,
        key: &Key,
        mut result: Result<(), String>,
        percentage: Option<u8>,
        at: Time,
    ) {
        let uses_feedback = self.health_check(key).is_some_and(|check| check.feedback);
        if uses_feedback && result.is_ok() && percentage.is_none() {
            result = Err(
                "the response does not begin with a percentage from 0 to 100, which `feedback` \
                 requires"
                    .into(),
            );
        }

        let Some(known) = self.known.get_mut(key) else {
            return;
        };
        let Some(health) = &mut known.health else {
            return;
        };

        known.history = CheckHistory::HasRun;
        if let Some(probe) = &mut known.client_probe {
            probe.follow_health_check(at, result.is_ok());
        }

        // The first result is the initial state and does not count as a recovery.
        let is_first = health.state() == State::Unknown;
        if health.record_check(at, result.is_ok()) == Some(Change::BecameHealthy) {
            known.recovered_at = if is_first { None } else { Some(at) };
        }

        match result {
            Ok(()) if uses_feedback => known.feedback_percent = percentage.map(round_to_tens),
            Ok(()) => known.feedback_percent = None,
            Err(why) => known.why = Some(why),
        }
    }

    /// Records that a server's check could not be run. Returns whether the server is healthy, in
    /// which case it stays so.
    pub fn keep_healthy(&mut self, key: &Key, at: Time) -> bool {
        let health = self.known.get_mut(key).and_then(|it| it.health.as_mut());
        let Some(health) = health.filter(|health| health.is_healthy()) else {
            return false;
        };

        let _ = health.record_check(at, true);
        true
    }

    /// Returns whether it is time to probe a server through the client forwarding path.
    pub fn is_probe_due(&self, server: &Key, now: Time) -> bool {
        let known = self.known.get(server);
        let probe = known.and_then(|known| known.client_probe.as_ref());
        probe.is_some_and(|probe| probe.is_due(now))
    }

    /// Records the results of client probes.
    pub fn record_probe_results(&mut self, answers: &[(Key, bool)], now: Time) {
        for (key, answered) in answers {
            if let Some(probe) = self.client_probe(key) {
                probe.record(now, *answered);
            }
        }
    }

    /// Records that a probe could not be sent. The server is treated as responding, and its probe
    /// stays due.
    pub fn record_unsent_probe(&mut self, server: &Key, now: Time) {
        if let Some(probe) = self.client_probe(server) {
            probe.health.record_check(now, true);
        }
    }

    fn client_probe(&mut self, server: &Key) -> Option<&mut ClientProbe> {
        self.known.get_mut(server)?.client_probe.as_mut()
    }

    /// Returns the addresses of all servers, excluding this host's own address.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        let servers = self
            .services
            .iter()
            .flat_map(|service| self.servers(service));
        self.remote_addresses(servers.map(|server| server.address))
    }

    /// Returns the servers that are reached directly by MAC address.
    pub fn on_segment(&self) -> BTreeSet<IpAddr> {
        let mut addresses = Vec::new();
        for service in &self.services {
            if let Some(backends) = &service.backends
                && backends.method == Method::Direct
            {
                addresses.extend(self.servers(service).iter().map(|server| server.address));
                addresses.extend(backends.sorry.map(|sorry| sorry.address));
            }
        }

        self.remote_addresses(addresses.into_iter())
    }

    fn remote_addresses(&self, addresses: impl Iterator<Item = ServerAddress>) -> BTreeSet<IpAddr> {
        addresses
            .filter_map(pool::ip)
            .filter(|ip| !self.hosts.is_local(*ip))
            .collect()
    }

    /// Describes a server for operators. `why` is the reason if it is unhealthy.
    fn listing(&self, service: &Service, server: &Server, why: Option<String>) -> Backend {
        let key = server.key(service);
        let meter = self.meters.for_server(&key);
        let service_port = service.ports.first().map(|range| range.first);

        Backend {
            name: names::name_of(service, server).map(str::to_owned),
            address: pool::format_server(server.address, None),
            port: server.port.or(service_port),
            weight: server.weight,
            healthy: server.healthy,
            why,
            connections: self.connections.get(&key).copied(),
            wants_percent: self
                .known
                .get(&key)
                .and_then(|known| known.feedback_percent),
            traffic: meter.total,
            per_second: meter.per_second,
            // The event loop adds the counts reported by the other hosts.
            cluster: ClusterShare::default(),
            drain_unconfirmed_by: Vec::new(),
            open_connections: self.open_connections.get(&key).cloned().unwrap_or_default(),
            remaining_clients: self
                .remaining
                .get(&key)
                .filter(|_| server.weight == 0)
                .cloned(),
        }
    }

    /// Evaluates all servers. `machines` holds the neighbour state of their machines.
    pub fn evaluate(&mut self, machines: Machines<'_>, now: Time) -> Selection {
        self.forget_former(now);

        for known in self.known.values_mut() {
            // The hold-down period of a flapping server has just ended.
            if let Some(health) = &mut known.health
                && health.tick(now) == Some(Change::BecameHealthy)
            {
                known.recovered_at = Some(now);
            }
        }

        // The services are set aside, so that each evaluation can update the rest of the state.
        let services = std::mem::take(&mut self.services);
        let mut selection = Selection::default();
        for service in &services {
            let service = with_effective_quorum(service, &self.below_quorum);
            let Some(backends) = &service.backends else {
                continue;
            };

            let evaluation = Evaluation {
                servers: self.servers(&service),
                selector: self,
                selection: &mut selection,
                service: &service,
                backends,
                machines,
                now,
            };
            evaluation.run();
        }

        self.services = services;
        selection
    }
}

/// The evaluation of one service, which adds its results to `selection`.
struct Evaluation<'a> {
    selector: &'a mut Selector,
    selection: &'a mut Selection,
    service: &'a Service,
    backends: &'a Backends,
    servers: Vec<Server>,
    machines: Machines<'a>,
    now: Time,
}

impl Evaluation<'_> {
    fn run(mut self) {
        let name = &self.service.name;
        let listed = self.update_health();
        self.mark_down_servers();

        // Wait until every server has been checked. The other directors already know all of them,
        // so with a partial set this host would send some connections to a different server than
        // they do.
        if !self.servers.iter().any(|server| self.is_pending(server)) {
            self.selector.fully_checked.insert(name.clone());
        }

        if self.lacks_only_refused_checks() {
            self.selection.refused.insert(name.clone());
        }

        let status = self.status(listed);
        let fault = self.update_quorum(&status);
        let targets = ramp::targets(self.backends, &self.servers);
        self.update_fates(&status, &targets);

        self.selection.unhealthy.insert(name.clone(), fault);
        self.selection.servers.insert(name.clone(), status);
        self.selection.targets.insert(name.clone(), targets);
    }

    fn update_fates(&mut self, status: &Servers, targets: &[Target]) {
        if self.is_starting() {
            return;
        }

        let port = self.service.ports.first().map(|range| range.first);
        let fates = self
            .selector
            .fates
            .entry(self.service.name.clone())
            .or_default();
        fates.update(
            self.backends,
            &self.servers,
            targets,
            |server| !server.healthy && status.is_unhealthy(server, port),
            self.now,
        );
    }

    /// Copies the known health and feedback into `servers`, and begins or advances their slow
    /// start. Records unhealthy servers and health changes in `selection`, and returns the servers
    /// as they are listed for operators.
    fn update_health(&mut self) -> Vec<Backend> {
        let mut listed = Vec::new();
        let mut recovered = Vec::new();
        let mut failed = Vec::new();

        for server in &mut self.servers {
            let key = server.key(self.service);
            let Some(known) = self.selector.known.get_mut(&key) else {
                continue;
            };

            let hosts = &self.selector.hosts;
            let reason =
                known.failure_reason(server, self.backends, hosts, self.machines, self.now);
            let is_fault = reason.as_ref().is_some_and(Unhealthy::is_fault);
            let why = reason.map(Unhealthy::encode);

            server.healthy = why.is_none();
            let is_unchecked = known.history != CheckHistory::HasRun;

            // A health check that passes again always begins slow start, when it is recorded. This
            // also covers added and resumed servers.
            let has_entered_service = known.record_availability(server);
            if has_entered_service {
                known.recovered_at = Some(self.now);
            }
            server.slow_start_progress =
                slow_start_progress(known.recovered_at, self.backends.slow_start, self.now);
            server.feedback_percent = known.feedback_percent.unwrap_or(100);

            // A server that awaits its first check is unhealthy, but has no fault. A faulty server
            // with weight 0 is reported neither as failed nor as recovered.
            if !is_fault {
                if known.record_recovery() {
                    recovered.push(changed_server(self.service, server, None));
                }
            } else if server.weight > 0 && known.record_failure(self.now) {
                failed.push(changed_server(self.service, server, why.clone()));
            }

            listed.push(self.selector.listing(self.service, server, why));
            if !server.healthy {
                if is_unchecked {
                    self.selection.unchecked_servers.insert(key.clone());
                }
                self.selection.unhealthy_servers.insert(key);
            }
        }

        for (unhealthy, servers) in [(false, recovered), (true, failed)] {
            if !servers.is_empty() {
                self.selection.health_changes.push(HealthChange {
                    service: self.service.name.clone(),
                    unhealthy,
                    servers,
                });
            }
        }
        listed
    }

    fn mark_down_servers(&mut self) {
        // If no server is healthy, the fault may be on this host, so do not treat any as down.
        if !self.servers.iter().any(Server::is_available) {
            return;
        }

        for server in &mut self.servers {
            let key = server.key(self.service);
            let known = self.selector.known.get(&key);
            let has_failed = !server.healthy && known.is_some_and(|known| known.outage.is_some());
            let is_silent =
                pool::ip(server.address).is_some_and(|ip| self.machines.silent.contains(&ip));

            server.down = is_silent || (has_failed && !self.backends.inhibit_on_failure);
            if server.down {
                self.selection.down.insert(key);
            }
        }
    }

    /// Whether the server's first check, or the resolution of its MAC address, may still be in
    /// progress.
    fn is_pending(&self, server: &Server) -> bool {
        if server.healthy || server.weight == 0 {
            return false;
        }

        let known = self.selector.known.get(&server.key(self.service));
        known.is_some_and(|known| known.outage.is_none_or(|outage| !outage.is_reported))
    }

    fn is_starting(&self) -> bool {
        !self.selector.fully_checked.contains(&self.service.name)
    }

    fn status(&self, listed: Vec<Backend>) -> Servers {
        let meter = self.selector.meters.for_service(&self.service.name);
        let uses_table = self.backends.method == Method::Direct
            && self.backends.effective_engine() == Engine::Nft;

        Servers {
            listed,
            deviations: self.selector.changes.deviations(self.service),
            last_resort: self.last_resort(),
            table_full: uses_table && self.selector.overflow.is_full(self.now),
            traffic: meter.total,
            per_second: meter.per_second,
        }
    }

    fn last_resort(&self) -> Option<String> {
        if self.is_starting() {
            return None;
        }

        let last_resort = pool::last_resort(self.backends, &self.servers)?;
        let is_silent = self.service.all_failed == AllFailed::Silent
            && !self.selection.refused.contains(&self.service.name);
        if is_silent && self.backends.sorry.is_none() {
            return Some("no server (`all_failed: silent`)".into());
        }
        Some(last_resort)
    }

    /// Records whether the service has lost its quorum. Returns why it is unhealthy, if it is.
    fn update_quorum(&mut self, status: &Servers) -> Option<String> {
        let name = &self.service.name;
        if self.is_starting() {
            self.selector.below_quorum.remove(name);
            return Some(Unhealthy::Pending.encode());
        }
        if pool::has_quorum(self.backends, &self.servers) {
            self.selector.below_quorum.remove(name);
            return None;
        }
        self.selector.below_quorum.insert(name.clone());

        let healthy = self
            .servers
            .iter()
            .filter(|server| server.is_available())
            .count();
        let total = status.listed.len();
        let mut reason = format!("{healthy} of {total} real servers are healthy");
        if let Some(last_resort) = &status.last_resort {
            reason += &format!("; new connections go to {last_resort}");
        }
        Some(reason)
    }
}

fn changed_server(service: &Service, server: &Server, why: Option<String>) -> ChangedServer {
    ChangedServer {
        address: server.text(),
        name: names::name_of(service, server).map(str::to_owned),
        why,
    }
}

/// Returns the state of a health check, continuing from what this or the previous agent knew. Only a
/// new server waits for its first result, so adding a check takes no server out of service.
fn resume_health(
    previous: Option<Health>,
    check: &Check,
    was_healthy: Option<bool>,
    now: Time,
) -> Health {
    let rules = Rules {
        interval: check.interval,
        healthy_interval: check.healthy_interval,
        timeout: check.timeout,
        fall: check.fall,
        rise: check.rise,
    };

    match (previous, was_healthy) {
        (Some(health), _) => health.resume_with(rules, now),
        (None, Some(is_healthy)) => Health::with_state(rules, is_healthy, now),
        (None, None) => Health::new(rules, now),
    }
}

/// Returns the service with the quorum that currently applies to it.
fn with_effective_quorum<'a>(
    service: &'a Service,
    below_quorum: &BTreeSet<String>,
) -> Cow<'a, Service> {
    let mut adjusted = Cow::Borrowed(service);
    let Some(configured) = &service.backends else {
        return adjusted;
    };

    let quorum = pool::effective_quorum(configured.quorum, below_quorum.contains(&service.name));
    if quorum != configured.quorum
        && let Some(backends) = &mut adjusted.to_mut().backends
    {
        backends.quorum = quorum;
    }
    adjusted
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::example;

    fn evaluate(backends: &str) -> Selector {
        let mut selector = Selector::default();
        selector.reconfigure(
            vec![example::web(&format!(
                "method: nat, snat: true, {backends}"
            ))],
            Time::default(),
        );
        selector
    }

    #[test]
    fn per_server_check_overrides_shared_check() {
        let servers = "[{ address: 10.0.0.1, check: { type: udp } }, { address: 10.0.0.2 }]";
        let mut selector = evaluate(&format!("check: {{ type: tcp }}, servers: {servers}"));
        let jobs = selector.checks(Time::default());
        let kinds: Vec<String> = jobs
            .iter()
            .map(|(_, _, check)| format!("{:?}", check.kind))
            .collect();
        assert!(
            kinds[0].starts_with("Udp") && kinds[1] == "Tcp",
            "{kinds:?}"
        );
    }

    #[test]
    fn sorry_server_follows_quorum_with_hysteresis() {
        let mut selector = evaluate(
            "check: { type: tcp, fall: 1, rise: 1 }, quorum: { weight: 3, hysteresis: 1 }, sorry: \
             { address: 10.0.0.9 }, servers: [{ address: 10.0.0.1, weight: 2 }, { address: \
             10.0.0.2 }, { address: 10.0.0.3 }]",
        );
        let mut now = Time::default() + Duration::from_secs(100);
        selector.checks(now);
        let mut is_sorry = |is_healthy: [bool; 3]| {
            // Advance the clock far enough that no server counts as flapping.
            now = now + Duration::from_hours(1);
            for (last, is_healthy) in (1..).zip(is_healthy) {
                let key = ("web".to_owned(), format!("10.0.0.{last}"));
                let result = if is_healthy { Ok(()) } else { Err("no".into()) };
                selector.record_check(&key, result, None, now);
            }
            let none = &BTreeSet::new();
            selector
                .evaluate(
                    Machines {
                        responding: none,
                        silent: none,
                    },
                    now,
                )
                .servers["web"]
                .last_resort
                .is_some()
        };
        assert!(!is_sorry([true; 3]));
        assert!(!is_sorry([true, false, false]), "2 is within the tolerance");
        assert!(is_sorry([false, true, false]));
        assert!(is_sorry([true, true, false]), "3 does not suffice again");
        assert!(!is_sorry([true; 3]));
    }
}
