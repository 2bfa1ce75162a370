//! Builds the status shown to operators from the core's state, and adds advice.

mod problems;
mod standing;

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::Mode;
use onemac_core::node::{HostStatus, ServiceStatus, Status as CoreStatus};
use onemac_core::report::{Claims, HostState, RemainingConnections};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_decisions::core_config::check_service;

use self::problems::departed_hosts;
use super::checks::Checks;
use super::conntrack_scan::{ConntrackScanner, LiveConnections};
use super::context::Context;
use super::housekeeping::Housekeeping;
use super::leaving::quorum_loss_warning;
use super::probes::{Probes, resolution};
use super::real_servers::RealServers;
use super::shares::Shares;
use super::transports::Transports;
use super::{protocol, secrets};
use crate::config::secret::SecretId;
use crate::config::setup;
use crate::control::messages::{
    Counters, Host, MovingSlice, Owner, Problem, Service, Slice, Slices, StagedConfig, State,
    Status, View, Warning,
};
use crate::director::engine;
use crate::director::updates::Servers;
use crate::gossip::auth::PeerSecrets;
use crate::kernel::{PathState, conntrack, xdp};
use crate::observe::conditions::{Condition, Severity, Text, Unhealthy, event};
use crate::observe::overview;
use crate::observe::status::ServiceAddress;

pub struct Snapshot<'a> {
    pub now: Time,
    pub context: &'a Context,
    pub agent: &'a Agent,
    pub transports: &'a Transports,
    pub scanner: &'a ConntrackScanner,
    pub checks: &'a Checks,
    pub real_servers: &'a RealServers,
    pub housekeeping: &'a Housekeeping,
    pub probes: &'a Probes,
    pub path: &'a PathState,
    /// State of the XDP program, which drops packets before they reach the rules.
    pub xdp: xdp::XdpStatus,
    pub receivers: &'a BTreeMap<IpAddr, String>,
}

/// Returns the hosts that claim a slice.
fn claimants(claims: &BTreeMap<&str, Claims>, service: &str, slice: u32) -> Vec<String> {
    let has = |c: &Claims| c.get(service).is_some_and(|slices| slices.contains(slice));
    claims
        .iter()
        .filter(|(_, c)| has(c))
        .map(|(name, _)| (*name).to_string())
        .collect()
}

impl Snapshot<'_> {
    /// Collects the counters from the driver and the other components.
    fn counters(&self) -> Counters {
        let deliveries = &self.housekeeping.exporters.deliveries;
        // Omit the checks of services that a reload has removed.
        let mut checks = self.housekeeping.counts.counters.checks.clone();
        checks.retain(|service, _| self.context.config.service(service).is_some());
        Counters {
            checks,
            datagrams: self.transports.socket.counts.list(),
            checks_lost: self.checks.lost(),
            events_delivered: deliveries.delivered,
            events_undelivered: deliveries.undelivered,
            log_lines_lost: self.context.log.losses().lines,
            ..self.housekeeping.counts.counters.clone()
        }
    }

    /// Returns the output of `onemac status`.
    pub fn status(&self) -> Status {
        let Snapshot {
            now,
            context,
            agent: node,
            ..
        } = *self;
        let core = node.status(now);
        let lease_ms = node
            .lease_until
            .map_or(0, |until| until.since(now).as_millis() as u64);
        let disagreed_ms = if core.agreed {
            0
        } else {
            now.since(node.last_agreed).as_millis() as u64
        };
        let secrets_in_use = self.transports.socket.peer_secrets();
        let mut problems = self.problems(&core, lease_ms);
        let (late, overdue): (Vec<_>, Vec<_>) =
            departed_hosts(&core).partition(|condition| condition.severity() == Severity::Notice);
        problems.extend(overdue.into_iter().map(Into::into));
        problems.extend(secrets::problem(context, &core, &secrets_in_use));
        problems.extend(self.probe_problems(&core));
        let mut warnings = context.warnings.list();
        warnings.extend(problems.iter().cloned().map(Into::into));
        let protocol = protocol::protocol(&context.host.name, node, &core);
        let mut notes: Vec<Warning> = quorum_loss_warning(&node.configs, &core)
            .into_iter()
            .map(Into::into)
            .collect();
        notes.extend(late.into_iter().map(Warning::from));
        notes.extend(protocol::upgrade_note(&protocol));
        let of_config = context.config.notes().into_iter();
        let advice = of_config.map(|note| {
            Condition::ConfigAdvice(Text {
                what: note.what,
                advice: note.advice,
            })
        });
        notes.extend(advice.map(Warning::from));
        let leaving = node.configs.saved_state().leaving.values();
        let staged = |(id, waits)| StagedConfig {
            config: short_id(id),
            waits_for: Vec::from_iter(waits),
        };
        Status {
            cluster: context.config.cluster.clone(),
            host: context.host.name.clone(),
            state: core.state.into(),
            view: View {
                id: core.view.map(|id| id.to_string()),
                agreed: core.agreed,
                disagreed_ms,
            },
            lease_ms,
            expiry_ms: setup::timing(&context.config).expiry().as_millis() as u64,
            problems,
            warnings,
            notes,
            hosts: core
                .hosts
                .iter()
                .map(|h| self.host(h, secrets_in_use.get(&h.name)))
                .collect(),
            leaving: leaving
                .filter(|host| node.is_peer_alive(host))
                .cloned()
                .collect(),
            services: core
                .services
                .iter()
                .map(|s| self.service(s, &core))
                .collect(),
            probes_received: self.probes.reception_matrix(now, &core, &context.host.name),
            conntrack: conntrack::table(),
            xdp: self.xdp.mode.into(),
            xdp_dropped: self.xdp.dropped,
            incarnation: node.incarnation(),
            run: context.run,
            config: short_id(node.config()),
            staged: node.staged().map(staged),
            moving: self.moving(),
            slices: context.config.slices,
            interface: self.path.name.clone(),
            counters: self.counters(),
            mac: context.config.mac.to_string(),
            vips: context.config.vips.clone(),
            receivers: (context.config.link == onemac_config::Link::Relay)
                .then(|| self.receivers.clone()),
            secrets: names(&context.secrets.ids()),
            process: context.process_info(),
            protocol,
        }
    }

    /// Returns the problems that the probes of all hosts reveal.
    pub fn probe_problems(&self, core: &CoreStatus) -> Vec<Problem> {
        let resolution = resolution::problems(
            &self.context.host.name,
            core,
            self.agent,
            &self.context.config,
        );
        self.probes
            .problems(core, self.agent)
            .into_iter()
            .chain(resolution)
            .map(Into::into)
            .collect()
    }

    fn state_of(&self, h: &HostStatus) -> State {
        match h.report.state {
            _ if h.heard_ms.is_none() => State::Unknown,
            HostState::Left => State::Left,
            _ if !h.alive => State::Down,
            state => state.into(),
        }
    }

    fn host(&self, h: &HostStatus, secrets_in_use: Option<&PeerSecrets>) -> Host {
        let state = self.state_of(h);
        // Ignore a failed host's last claims, because other hosts have taken over those slices.
        let live = Some(&h.report).filter(|_| h.alive);
        let count = |service: &String| {
            live.and_then(|report| report.claims.get(service))
                .map_or(0, SliceSet::len)
        };
        let services = setup::services(&self.context.config).into_iter();
        let left = live.map_or(RemainingConnections::default(), |report| report.left);
        let last_frame = self.agent.exchange.last_frame_from(&h.name);
        Host {
            name: h.name.clone(),
            state,
            alive: h.alive,
            weight: h.report.weight,
            heard_ms: h.heard_ms,
            last_frame_ms: last_frame.map(|at| self.now.since(at).as_millis() as u64),
            seen_ms: self.probes.seen_ms(self.now, &h.name),
            no_delivery: live.is_some_and(|report| report.no_delivery),
            relay_test: self.probes.relay_test(self.now, &h.name),
            still_relaying: live.is_some_and(|report| report.state == HostState::Draining)
                && self
                    .probes
                    .has_vip_traffic(self.now, &h.name, &self.context.host.name),
            slices: services
                .map(|service| (service.clone(), count(&service)))
                .collect(),
            packets_per_second: live.and_then(|_| self.transports.anti_entropy.traffic_of(&h.name)),
            moving: live.map_or(0, |report| report.moving.values().map(SliceSet::len).sum()),
            connections: left.connections,
            oldest_s: left.oldest_s,
            drained: h.report.drained.iter().cloned().collect(),
            services: self.eligibility_by_service(h),
            secret: secrets_in_use.and_then(|s| s.last).map(|id| id.to_string()),
            secrets: secrets_in_use
                .map(|s| names(&s.accepts))
                .unwrap_or_default(),
        }
    }

    fn service(&self, s: &ServiceStatus, core: &CoreStatus) -> Service {
        let why = self.agent.healths.unhealthy_reason(&s.name);
        let left = |until: Time| until.since(self.now).as_secs() + 1;
        let written = self.context.config.service(&s.name);
        let others = core
            .hosts
            .iter()
            .filter(|h| h.alive && h.name != self.context.host.name);
        let others: Vec<&str> = others.map(|h| h.name.as_str()).collect();
        let (servers, uncounted) = self.real_servers.cluster_totals(&s.name, &others);
        let Servers {
            listed,
            deviations,
            last_resort,
            traffic,
            per_second,
            ..
        } = servers;
        Service {
            name: s.name.clone(),
            mode: written.map_or(Mode::Shared, |service| service.mode).into(),
            ports: written.map(standing::ports).unwrap_or_default(),
            checked_ports: written.map(standing::checked_ports).unwrap_or_default(),
            vips: written
                .map(|service| service.vips.clone())
                .unwrap_or_default(),
            addresses: written.map(ServiceAddress::list).unwrap_or_default(),
            incidental: overview::is_incidental(&self.context.config, &s.name),
            owned: s.owned,
            moving: s.moving,
            unsettled: s.unsettled,
            drained: s.drained,
            persistent_drain: self.agent.persistent_drain().covers(&s.name),
            role: self
                .housekeeping
                .roles
                .get(&s.name)
                .map(|role| role.to_string()),
            healthy: why.as_ref().is_none_or(Unhealthy::is_standby),
            why: why.map(Unhealthy::encode),
            held_down_s: self
                .agent
                .healths
                .held_down_until(&s.name)
                .filter(|until| *until > self.now)
                .map(left),
            forwarded_by: written
                .and_then(|s| s.backends.as_ref())
                .map(engine::describe),
            backends: listed,
            uncounted,
            deviations,
            last_resort,
            traffic,
            per_second,
        }
    }

    /// Returns the slices that have been handed over, with their remaining connections.
    fn moving(&self) -> Vec<MovingSlice> {
        let drain = self.context.config.timing.drain_timeout;
        let moving = self.agent.moving_slices().iter();
        let slices = moving
            .flat_map(|(service, slices)| slices.iter().map(move |(s, at)| (service, *s, *at)));
        slices
            .map(|(service, slice, since)| {
                let live = self.scanner.live.as_ref();
                let found = live.map(|l| {
                    l.get(&(service.clone(), slice))
                        .cloned()
                        .unwrap_or_default()
                });
                MovingSlice {
                    service: service.clone(),
                    slice,
                    connections: found.as_ref().map(|f| f.count),
                    oldest_s: found
                        .as_ref()
                        .and_then(LiveConnections::oldest_age)
                        .map(|age| age.as_secs()),
                    clients: found.map(|f| f.clients()).unwrap_or_default(),
                    closes_in_s: drain.saturating_sub(self.now.since(since)).as_secs(),
                }
            })
            .collect()
    }

    /// Returns the status line shown by `systemctl status`.
    pub fn status_line(&self) -> String {
        let status = self.agent.status(self.now);
        let alive = status.hosts.iter().filter(|h| h.alive).count();
        let activity = match (&status.hold, status.state) {
            (Some(reason), _) => {
                let Text { what, advice } = event::hold_text(reason);
                return format!("{what}; {advice}");
            }
            (None, HostState::Serving) => Shares::current(self.agent).describe(),
            (None, HostState::Draining) => {
                format!("drained, {}", Shares::current(self.agent).describe())
            }
            (None, state) => State::from(state).to_string(),
        };
        format!("{activity}; {alive} of {} hosts up", status.hosts.len())
    }

    /// Returns the output of `onemac owner`, or an error if the service does not exist.
    pub fn owner(
        &self,
        client: IpAddr,
        port: Option<u16>,
        service: Option<String>,
    ) -> Result<Owner, String> {
        let first = || {
            setup::services(&self.context.config)
                .into_iter()
                .next()
                .unwrap_or_default()
        };
        let service = service.unwrap_or_else(first);
        check_service(&self.context.config, &service)?;
        setup::require_port(&self.context.config, &service, port)?;
        let slice = self.context.slice_of(&service, client, port);
        let owner = self.owner_of(&service, slice);
        let claimed_by = claimants(&self.agent.claims(), &service, slice)
            .into_iter()
            .next();
        let hosts = self.agent.status(self.now).hosts;
        let why = |h: &HostStatus| Some((h.name.clone(), self.eligibility(h, &service).why?));
        let not_serving = hosts.iter().filter_map(why).collect();
        Ok(Owner {
            client,
            service,
            slice,
            owner,
            claimed_by,
            not_serving,
        })
    }

    /// Returns the output of `onemac slices`.
    pub fn slices(&self) -> Slices {
        let claims = self.agent.claims();
        let of_service = |name: String| {
            let slice = |slice| Slice {
                slice,
                owner: self.owner_of(&name, slice),
                claimed_by: claimants(&claims, &name, slice),
            };
            let slices = (0..self.context.config.slices).map(slice).collect();
            (name, slices)
        };
        setup::services(&self.context.config)
            .into_iter()
            .map(of_service)
            .collect()
    }

    fn owner_of(&self, service: &str, slice: u32) -> Option<String> {
        self.agent
            .table(service)
            .and_then(|table| table.owner(slice))
            .map(String::from)
    }
}

fn names(ids: &[SecretId]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

/// Formats the first four bytes of a configuration ID, which is short enough to compare over the
/// phone.
fn short_id(id: ConfigId) -> String {
    id.0[..4].iter().map(|b| format!("{b:02x}")).collect()
}
