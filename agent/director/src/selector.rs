//! Decides which real servers get clients, based on their known state and the current time.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{AllFailed, Check, Engine, Method, ServerAddress, Service};
use onemac_core::health::{Change, Health, Rules, State};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::changes::{self, Changes};
use super::client_probe;
use super::hosts::Hosts;
use super::meters::{Meter, Meters};
use super::overflow::Overflow;
use super::pool::{self, Key, Server, Target, health_check_for};
use super::server_health::{ServerHealth, round_to_tens, slow_start_progress};
use super::status::{Backend, ClusterShare, HealthChange, Servers};

/// Minimum time to keep a server that a reload has removed, so that its connections have been
/// counted before it is forgotten.
const REMOVED_SERVER_GRACE: Duration = Duration::from_secs(60);

/// This host's view of the real servers of all services.
#[derive(Default)]
pub struct Selector {
    /// The services that have real servers.
    pub services: Vec<Service>,
    /// Addresses of the cluster hosts.
    pub hosts: Hosts,
    /// Operators' runtime changes to the servers.
    pub changes: Changes,
    known: BTreeMap<Key, ServerHealth>,
    /// Servers that were unhealthy when the previous agent exited.
    previously_unhealthy: BTreeSet<Key>,
    /// Whether all other servers were healthy at that time.
    continued: bool,
    /// Services for which every server has had its first check result.
    tried: BTreeSet<String>,
    /// Services that have lost their quorum.
    below_quorum: BTreeSet<String>,
    /// Servers that have been removed from the configuration, by service. They keep their existing
    /// connections.
    pub former: BTreeSet<Key>,
    /// Time at which the current configuration became active.
    configured_at: Time,
    /// Number of live TCP connections per server.
    pub connections: BTreeMap<Key, u32>,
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
    /// Servers that get no clients because they are unhealthy.
    pub unhealthy_servers: BTreeSet<Key>,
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
            let had = old
                .backends
                .as_ref()
                .map(pool::configured)
                .unwrap_or_default();
            self.former
                .extend(had.iter().map(|server| server.key(&old)));
        }
    }

    /// Returns the servers of a service, including removed ones that may still have connections.
    pub fn servers(&self, service: &Service) -> Vec<Server> {
        self.changes.servers_and_former(service, &self.former)
    }

    /// Forgets servers that a reload has removed, once they have no connections left.
    fn forget_former(&mut self, now: Time) {
        let Selector {
            former,
            connections,
            ..
        } = self;
        if now.since(self.configured_at) >= REMOVED_SERVER_GRACE {
            former.retain(|server| connections.get(server).is_some_and(|count| *count > 0));
        }
    }

    /// Updates the health state to match the current set of servers, and returns the health checks
    /// to run.
    pub fn checks(&mut self, now: Time) -> Vec<(&Service, Server, &Check)> {
        let mut before = std::mem::take(&mut self.known);
        let mut jobs = Vec::new();
        for service in &self.services {
            let Some(backends) = &service.backends else {
                continue;
            };
            for server in self
                .servers(service)
                .iter()
                .filter(|server| !server.removed)
            {
                let key = server.key(service);
                let check = health_check_for(service, (server.address, server.port));
                let known = before.remove(&key);
                let was_unhealthy = self.previously_unhealthy.remove(&key);
                let health = check.map(|check| {
                    let rules = Rules {
                        interval: check.interval,
                        timeout: check.timeout,
                        fall: check.fall,
                        rise: check.rise,
                    };
                    match known.as_ref().and_then(|known| known.health.clone()) {
                        Some(health) => health.resume_with(rules, now),
                        None if was_unhealthy || self.continued => {
                            Health::with_state(rules, !was_unhealthy, now)
                        }
                        None => Health::new(rules, now),
                    }
                });
                jobs.extend(check.map(|check| (service, server.clone(), check)));
                let known = known.unwrap_or_default();
                let rules = client_probe::rules(check);
                let remote = server.address != ServerAddress::Local;
                let client_probe =
                    (remote && client_probe::is_probed(service, backends)).then(|| {
                        match known.client_probe.clone() {
                            Some(health) => health.resume_with(rules, now),
                            // Most servers are configured correctly, so assume that this one is
                            // healthy until a probe fails, unless it was unhealthy before.
                            None => Health::with_state(rules, !was_unhealthy, now),
                        }
                    });
                self.known.insert(
                    key,
                    ServerHealth {
                        health,
                        client_probe,
                        ..known
                    },
                );
            }
        }
        if std::mem::take(&mut self.continued) {
            // The previous agent was already serving these services.
            self.tried
                .extend(self.services.iter().map(|service| service.name.clone()));
        }
        jobs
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
        let (service, server) = key;
        let of_service = self.services.iter().find(|known| known.name == *service);
        let check =
            of_service.and_then(|service| health_check_for(service, changes::parse(server)?));
        let feedback = check.is_some_and(|check| check.feedback);
        if feedback && result.is_ok() && percentage.is_none() {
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
        // The first result is the initial state and does not count as a recovery.
        let began = health.state() == State::Unknown;
        if health.record_check(at, result.is_ok()) == Some(Change::BecameHealthy) {
            known.recovered_at = Some(at).filter(|_| !began);
        }
        match result {
            Ok(()) => known.feedback_percent = percentage.filter(|_| feedback).map(round_to_tens),
            Err(why) => known.why = Some(why),
        }
    }

    /// Returns whether a server is probed through the client forwarding path.
    pub fn has_client_probe(&self, server: &Key) -> bool {
        self.known
            .get(server)
            .is_some_and(|known| known.client_probe.is_some())
    }

    /// Records the results of client probes.
    pub fn record_probe_results(&mut self, answers: &[(Key, bool)], now: Time) {
        for (key, answered) in answers {
            if let Some(health) = self
                .known
                .get_mut(key)
                .and_then(|known| known.client_probe.as_mut())
            {
                health.record_check(now, *answered);
            }
        }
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
        let backends = self
            .services
            .iter()
            .filter_map(|service| Some((service, service.backends.as_ref()?)));
        let direct = backends.filter(|(_, backends)| backends.method == Method::Direct);
        self.remote_addresses(direct.flat_map(|(service, backends)| {
            let sorry = backends.sorry.map(|sorry| sorry.address);
            self.servers(service)
                .into_iter()
                .map(|server| server.address)
                .chain(sorry)
        }))
    }

    fn remote_addresses(&self, addresses: impl Iterator<Item = ServerAddress>) -> BTreeSet<IpAddr> {
        addresses
            .filter_map(pool::ip)
            .filter(|ip| !self.hosts.is_local(*ip))
            .collect()
    }

    /// Evaluates all servers. `heard` holds the neighbour state of their machines.
    pub fn evaluate(&mut self, heard: Machines<'_>, now: Time) -> Selection {
        self.forget_former(now);
        for known in self.known.values_mut() {
            // The hold-down period of a flapping server has just ended.
            if known.health.as_mut().and_then(|health| health.tick(now))
                == Some(Change::BecameHealthy)
            {
                known.recovered_at = Some(now);
            }
        }
        let mut all = Selection::default();
        for service in &self.services {
            let service = with_effective_quorum(service, &self.below_quorum);
            let Some(backends) = &service.backends else {
                continue;
            };
            let mut servers = self.changes.servers_and_former(&service, &self.former);
            let mut changed: [Vec<(String, Option<String>)>; 2] = Default::default();
            let (mut listed, mut untried) = (Vec::new(), false);
            for server in &mut servers {
                let key = server.key(&service);
                let Some(known) = self.known.get_mut(&key) else {
                    continue;
                };
                let reason = known.failure_reason(server, backends, (&self.hosts, heard), now);
                let is_fault = reason.as_ref().is_some_and(Unhealthy::is_fault);
                let why = reason.map(Unhealthy::encode);
                server.healthy = why.is_none();
                server.slow_start_progress =
                    slow_start_progress(known.recovered_at, backends.slow_start, now);
                server.feedback_percent = known.feedback_percent.unwrap_or(100);
                let unhealthy = why.as_deref().filter(|_| is_fault);
                // Do not report a server with weight 0 as unhealthy, and do not report it as
                // recovered just because its weight is 0.
                let is_reportable = server.weight > 0 || unhealthy.is_none();
                if is_reportable
                    && let Some(is_unhealthy) = known.change_to_report(now, unhealthy.is_some())
                {
                    changed[usize::from(is_unhealthy)]
                        .push((server.text(), unhealthy.map(str::to_owned)));
                }
                // The server's first check, or the resolution of its MAC address, may still be in
                // progress.
                let lasts = known
                    .unhealthy_since
                    .is_some_and(|(_, is_reported)| is_reported);
                untried |= why.is_some() && !lasts && server.weight > 0;
                if why.is_some() {
                    all.unhealthy_servers.insert(key.clone());
                }
                listed.push(Backend {
                    address: pool::format_server(server.address, None),
                    port: server
                        .port
                        .or(service.ports.first().map(|range| range.first)),
                    weight: server.weight,
                    healthy: server.healthy,
                    why,
                    connections: self.connections.get(&key).copied(),
                    wants_percent: known.feedback_percent,
                    traffic: self.meters.for_server(&key).total,
                    per_second: self.meters.for_server(&key).per_second,
                    // The event loop adds the counts reported by the other hosts.
                    cluster: ClusterShare::default(),
                });
            }
            for (unhealthy, servers) in [false, true]
                .into_iter()
                .zip(changed)
                .filter(|(_, servers)| !servers.is_empty())
            {
                all.health_changes.push(HealthChange {
                    service: service.name.clone(),
                    unhealthy,
                    servers,
                });
            }
            let healthy = servers.iter().filter(|s| s.healthy && s.weight > 0).count();
            // If no server is healthy, the fault may be on this host, so do not treat any as down.
            for server in servers.iter_mut().filter(|_| healthy > 0) {
                let key = server.key(&service);
                let is_unhealthy = self
                    .known
                    .get(&key)
                    .is_some_and(|known| known.unhealthy_since.is_some());
                let is_silent =
                    matches!(server.address, ServerAddress::Ip(ip) if heard.silent.contains(&ip));
                server.down =
                    is_silent || is_unhealthy && !server.healthy && !backends.inhibit_on_failure;
                all.down.extend(server.down.then_some(key));
            }
            // Wait until every server has been checked. The other directors already know all of
            // them, so with a partial set this host would send some connections to a different
            // server than they do.
            if !untried {
                self.tried.insert(service.name.clone());
            }
            let begins = !self.tried.contains(&service.name);
            let targets = pool::targets(backends, &servers);
            let is_silent = service.all_failed == AllFailed::Silent && backends.sorry.is_none();
            let last_resort = pool::last_resort(backends, &servers)
                .filter(|_| !begins)
                .map(|all| {
                    if is_silent {
                        "no server (`all_failed: silent`)".into()
                    } else {
                        all
                    }
                });
            let answering = format!("{healthy} of {} real servers are healthy", listed.len());
            let why = match &last_resort {
                _ if begins => Unhealthy::Pending.encode(),
                None => answering,
                Some(who) => format!("{answering}; new connections go to {who}"),
            };
            let has_quorum = pool::has_quorum(backends, &servers);
            match has_quorum || begins {
                true => drop(self.below_quorum.remove(&service.name)),
                false => drop(self.below_quorum.insert(service.name.clone())),
            }
            let is_unhealthy = begins || !has_quorum;
            all.unhealthy
                .insert(service.name.clone(), Some(why).filter(|_| is_unhealthy));
            let Meter {
                total, per_second, ..
            } = self.meters.for_service(&service.name);
            let deviations = self.changes.deviations(&service);
            let uses_table =
                backends.method == Method::Direct && backends.effective_engine() == Engine::Nft;
            let table_full = uses_table && self.overflow.is_full(now);
            let status = Servers {
                listed,
                deviations,
                last_resort,
                table_full,
                traffic: total,
                per_second,
            };
            all.servers.insert(service.name.clone(), status);
            all.targets.insert(service.name.clone(), targets);
        }
        all
    }
}

/// Returns the service with the quorum that currently applies to it.
fn with_effective_quorum<'a>(service: &'a Service, lacking: &BTreeSet<String>) -> Cow<'a, Service> {
    let quorum = service.backends.as_ref().map(|backends| backends.quorum);
    let now = quorum.map(|quorum| pool::effective_quorum(quorum, lacking.contains(&service.name)));
    let mut service = Cow::Borrowed(service);
    if now != quorum
        && let (Some(now), Some(backends)) = (now, &mut service.to_mut().backends)
    {
        backends.quorum = now;
    }
    service
}

#[cfg(test)]
mod tests {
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
            now = now + Duration::from_secs(3600);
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
