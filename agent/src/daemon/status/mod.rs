//! Builds the status shown to operators from the core's state, and adds advice.

mod local_output;
mod problems;
mod standing;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use onemac_checks::LocalOutputs;
use onemac_config::Mode;
use onemac_core::node::{HostStatus, ServiceStatus, Status as CoreStatus};
use onemac_core::report::{Claims, HostState, RemainingConnections};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_decisions::comparison::tally::Finding;
use onemac_decisions::core_config::check_service;

use self::problems::{Detector, departed_hosts};
use super::connections::conntrack_scan::{ConntrackScanner, LiveConnections};
use super::context::Context;
use super::network::probes::{Probes, report};
use super::network::transports::Transports;
use super::reporting::housekeeping::Housekeeping;
use super::reporting::leaving::quorum_loss_warning;
use super::reporting::protocol;
use super::reporting::shares::Shares;
use super::services::checks::Checks;
use super::services::real_servers::RealServers;
use crate::config::secret::SecretId;
use crate::config::setup;
use crate::control::messages::{
    Counters, Host, MovingSlice, Owner, Problem, Protocol, Service, Slice, Slices, StagedConfig,
    State, Status, View, Warning,
};
use crate::director::engine;
use crate::gossip::auth::PeerSecrets;
use crate::kernel::monitors::conntrack;
use crate::kernel::{PathState, xdp};
use crate::observe::conditions::codes::config::SLOW_RULESET_UPDATE;
use crate::observe::conditions::{Condition, Severity, Text, Unhealthy, event};
use crate::observe::overview;
use crate::observe::problems::Detected;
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
    pub findings: &'a [Finding],
    pub path: &'a PathState,
    /// State of the XDP program, which drops packets before they reach the rules.
    pub xdp: xdp::XdpStatus,
}

/// Returns the hosts that claim a slice.
fn claimants(claims: &BTreeMap<&str, Claims>, service: &str, slice: u32) -> Vec<String> {
    claims
        .iter()
        .filter(|(_, claimed)| {
            claimed
                .get(service)
                .is_some_and(|slices| slices.contains(slice))
        })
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
            early_takeovers: self.agent.early_takeover_counts(),
            checks_lost: self.checks.lost(),
            events_delivered: deliveries.delivered,
            events_undelivered: deliveries.undelivered,
            log_lines_lost: self.context.log.losses().lines,
            ..self.housekeeping.counts.counters.clone()
        }
    }

    /// Returns the status without what commands have printed, so that it may leave this host.
    pub fn status(&self) -> Status {
        self.status_with(&LocalOutputs::default())
    }

    /// Returns the output of `onemac status`.
    pub fn local_status(&self) -> Status {
        let outputs = LocalOutputs::latest();
        let mut status = self.status_with(&outputs);
        local_output::add_to_reasons(&outputs, &mut status);
        status
    }

    fn status_with(&self, outputs: &LocalOutputs) -> Status {
        let Snapshot {
            now,
            context,
            agent,
            ..
        } = *self;
        let core = agent.status(now);
        let secrets_in_use = self.transports.socket.peer_secrets();

        let mut raised = context.warnings.conditions();
        let mut detected = self.detect(&core).conditions;
        for condition in raised.iter_mut().chain(&mut detected) {
            local_output::add_to_condition(outputs, &context.host.name, condition);
        }

        let problems: Vec<Problem> = detected
            .into_iter()
            .map(|condition| Problem {
                since: Some(self.since(&condition)),
                ..condition.into()
            })
            .collect();
        let mut warnings: Vec<Warning> = raised
            .into_iter()
            .map(|condition| Warning {
                since: Some(self.since(&condition)),
                ..condition.into()
            })
            .collect();
        warnings.extend(problems.iter().cloned().map(Into::into));

        let protocol = protocol::protocol(&context.host.name, agent, &core);
        let notes = self.notes(&core, &protocol);

        let hosts = core
            .hosts
            .iter()
            .map(|host| self.host(host, secrets_in_use.get(&host.name)))
            .collect();
        let services = core
            .services
            .iter()
            .map(|service| self.service(service, &core))
            .collect();

        Status {
            cluster: context.config.cluster.clone(),
            host: context.host.name.clone(),
            state: core.state.into(),
            view: self.view(&core),
            lease_ms: self.lease_ms(),
            expiry_ms: setup::timing(&context.config).expiry().as_millis() as u64,
            problems,
            warnings,
            notes,
            hosts,
            leaving: self.leaving_hosts(),
            services,
            probes_received: report::reception_matrix(self.agent, now, &core, &context.host.name),
            conntrack: conntrack::table(),
            xdp: self.xdp.mode.into(),
            xdp_dropped: self.xdp.dropped,
            incarnation: agent.incarnation(),
            run: context.run,
            config: short_id(agent.config()),
            staged: self.staged_config(),
            moving: self.moving(),
            slices: context.config.slices,
            interface: self.path.name.clone(),
            counters: self.counters(),
            mac: context.config.mac.to_string(),
            vips: context.config.client_addresses(),
            receivers: (context.config.link == onemac_config::Link::Relay)
                .then(|| self.agent.client_address_receivers()),
            secrets: names(&context.secrets.ids()),
            process: context.process_info(),
            protocol,
        }
        .downgrade_losses_without_clients()
    }

    /// Returns the problems that follow from the state of the cluster.
    pub fn detect(&self, core: &CoreStatus) -> Detected {
        let Snapshot {
            now,
            context,
            transports,
            probes,
            ..
        } = *self;

        let hosts = core.hosts.iter().map(|host| host.name.as_str());
        let reachable =
            hosts.filter(|host| report::is_reachable_without_frames(self.agent, now, host));

        let services = context.config.services.iter();
        let forwarded = services.filter(|service| service.backends.is_some());
        let real_servers = forwarded.map(|service| {
            let name = service.name.as_str();
            (name, self.real_servers.for_service(name))
        });

        let detector = Detector {
            now,
            config: &context.config,
            host: &context.host,
            agent: self.agent,
            core,
            lease_ms: self.lease_ms(),
            is_stalled_by_update: context.warnings.get(&SLOW_RULESET_UPDATE).is_some(),
            path: self.path,
            last_frame: transports.frame_watch.last_frame_time(),
            probe_port: setup::probe_port(&context.config),
            flooding_config: probes.flooding_config(),
            reachable_without_frames: reachable.collect(),
            rejected_datagrams: transports.refusals.recent(),
            last_unknown_sender: transports.socket.last_unknown_sender(),
            secret_file: context.secret_path(),
            own_secrets: context.secrets.ids(),
            peer_secrets: transports.socket.peer_secrets(),
            real_servers: real_servers.collect(),
            findings: self.findings,
            stale_zones: self.checks.zones.stale(),
        };
        detector.detect()
    }

    fn lease_ms(&self) -> u64 {
        let until = self.agent.lease_until();
        until.map_or(0, |until| until.since(self.now).as_millis() as u64)
    }

    /// Returns the time at which a problem began.
    fn since(&self, condition: &Condition) -> String {
        let since = self.context.warnings.since(condition);
        humantime::format_rfc3339_seconds(since.unwrap_or_else(SystemTime::now)).to_string()
    }

    fn view(&self, core: &CoreStatus) -> View {
        let disagreed_ms = if core.agreed {
            0
        } else {
            self.now.since(self.agent.last_agreed()).as_millis() as u64
        };

        View {
            id: core.view.map(|id| id.to_string()),
            agreed: core.agreed,
            disagreed_ms,
        }
    }

    /// Returns what is worth knowing but is not a fault.
    fn notes(&self, core: &CoreStatus, protocol: &Protocol) -> Vec<Warning> {
        let recently_left =
            departed_hosts(core).filter(|condition| condition.severity() == Severity::Notice);

        let mut notes = Vec::new();
        notes.extend(quorum_loss_warning(self.agent.configs(), core).map(Warning::from));
        notes.extend(recently_left.map(Warning::from));
        notes.extend(protocol::upgrade_note(protocol));

        for note in self.context.config.notes() {
            let text = Text {
                what: note.what,
                advice: note.advice,
            };
            notes.push(Warning::from(Condition::ConfigAdvice(text)));
        }
        notes
    }

    /// Returns the hosts that have been removed from the configuration but are still running.
    fn leaving_hosts(&self) -> Vec<String> {
        let removed = self.agent.configs().saved_state().leaving.values();
        removed
            .filter(|host| self.agent.is_peer_alive(host))
            .cloned()
            .collect()
    }

    fn staged_config(&self) -> Option<StagedConfig> {
        let (id, waits_for) = self.agent.staged()?;
        Some(StagedConfig {
            config: short_id(id),
            waits_for: Vec::from_iter(waits_for),
        })
    }

    fn host(&self, host: &HostStatus, secrets_in_use: Option<&PeerSecrets>) -> Host {
        let state = standing::state_of(host);

        // Ignore a failed host's last claims, because other hosts have taken over those slices.
        let live = host.alive.then_some(&host.report);
        let slices: BTreeMap<_, _> = setup::services(&self.context.config)
            .into_iter()
            .map(|service| {
                let claimed = live.and_then(|report| report.claims.get(&service));
                (service, claimed.map_or(0, SliceSet::len))
            })
            .collect();

        let is_draining = live.is_some_and(|report| report.state == HostState::Draining);

        // The latest measurement may include services that have been removed since.
        let mut packets_per_second =
            live.and_then(|_| self.transports.anti_entropy.traffic_of(&host.name));
        if let Some(rates) = &mut packets_per_second {
            rates.retain(|service, _| slices.contains_key(service));
        }

        let remaining = live.map_or(RemainingConnections::default(), |report| report.left);
        let last_frame = self.agent.exchange().last_frame_from(&host.name);

        Host {
            name: host.name.clone(),
            state,
            alive: host.alive,
            unheard: self.agent.awaits_first_report(&host.name),
            weight: host.report.weight,
            heard_ms: host.heard_ms,
            last_frame_ms: last_frame.map(|at| self.now.since(at).as_millis() as u64),
            seen_ms: report::seen_ms(self.agent, self.now, &host.name),
            no_delivery: live.is_some_and(|report| report.no_delivery),
            relay_test: report::relay_test(self.agent, self.now, &host.name),
            still_relaying: is_draining
                && report::has_vip_traffic(self.agent, self.now, &host.name),
            slices,
            packets_per_second,
            zones: self.checks.zones.serials_of(&host.name),
            moving: live.map_or(0, |report| report.moving.values().map(SliceSet::len).sum()),
            connections: remaining.connections,
            oldest_s: remaining.oldest_s,
            given_up: self.transports.anti_entropy.given_up_by(&host.name),
            drained: host.report.drained.iter().cloned().collect(),
            services: self.eligibility_by_service(host),
            secret: secrets_in_use
                .and_then(|secrets| secrets.last)
                .map(|id| id.to_string()),
            secrets: secrets_in_use
                .map(|secrets| names(&secrets.accepts))
                .unwrap_or_default(),
        }
    }

    /// Returns a service's status on this host. Only the real servers' totals include the other
    /// live directors.
    fn service(&self, service: &ServiceStatus, core: &CoreStatus) -> Service {
        let why = self.agent.healths().unhealthy_reason(&service.name);
        let role = self.agent.role(&service.name);
        let held_down_s = match self.agent.healths().held_down_until(&service.name) {
            Some(until) if until > self.now => Some(until.since(self.now).as_secs() + 1),
            _ => None,
        };
        let configured = self.context.config.service(&service.name);

        let others = core
            .hosts
            .iter()
            .filter(|host| host.alive && host.name != self.context.host.name);
        let others: Vec<&str> = others.map(|host| host.name.as_str()).collect();
        let (servers, uncounted) = self.real_servers.cluster_totals(&service.name, &others);

        Service {
            name: service.name.clone(),
            mode: configured
                .map_or(Mode::Shared, |service| service.mode)
                .into(),
            ports: configured.map(standing::ports).unwrap_or_default(),
            checked_ports: configured.map(standing::checked_ports).unwrap_or_default(),
            vips: configured
                .map(|service| service.vips.clone())
                .unwrap_or_default(),
            addresses: configured.map(ServiceAddress::list).unwrap_or_default(),
            all_traffic: configured.is_some_and(|service| service.matches_all_traffic()),
            incidental: overview::is_incidental(&self.context.config, &service.name),
            follows: configured.and_then(|service| service.follows.clone()),
            owned: service.owned,
            moving: service.moving,
            unsettled: service.unsettled,
            drained: service.drained,
            persistent_drain: self.agent.persistent_drain().covers(&service.name),
            role: role.map(|role| role.to_string()),
            healthy: why.as_ref().is_none_or(Unhealthy::is_standby),
            why: why.map(Unhealthy::encode),
            held_down_s,
            forwarded_by: configured
                .and_then(|service| service.backends.as_ref())
                .map(engine::describe),
            backends: servers.listed,
            uncounted,
            deviations: servers.deviations,
            last_resort: servers.last_resort,
            traffic: servers.traffic,
            per_second: servers.per_second,
        }
    }

    /// Returns the slices that have been handed over, with their remaining connections.
    fn moving(&self) -> Vec<MovingSlice> {
        let mut moving = Vec::new();
        for (service, slices) in self.agent.moving_slices() {
            for &slice in slices.keys() {
                moving.push(self.moving_slice(service, slice));
            }
        }
        moving
    }

    fn moving_slice(&self, service: &str, slice: u32) -> MovingSlice {
        // The connections are unknown until the first scan has finished.
        let key = (service.to_owned(), slice);
        let scan = self.scanner.live.as_ref();
        let open = scan.map(|scan| scan.get(&key).cloned().unwrap_or_default());
        let oldest_age = open.as_ref().and_then(LiveConnections::oldest_age);
        let drain_timeout = self.context.config.timing.drain_timeout;
        let timeout_start = self.agent.drain_timeout_start(service, slice);

        MovingSlice {
            service: service.to_owned(),
            slice,
            connections: open.as_ref().map(|open| open.count),
            oldest_s: oldest_age.map(|age| age.as_secs()),
            clients: open.map(|open| open.clients()).unwrap_or_default(),
            closes_in_s: drain_timeout
                .saturating_sub(self.now.since(timeout_start.unwrap_or(self.now)))
                .as_secs(),
        }
    }

    /// Returns the status line shown by `systemctl status`.
    pub fn status_line(&self) -> String {
        let status = self.agent.status(self.now);
        let alive = status.hosts.iter().filter(|host| host.alive).count();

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
        let service = service.unwrap_or_else(|| {
            setup::services(&self.context.config)
                .into_iter()
                .next()
                .unwrap_or_default()
        });
        check_service(&self.context.config, &service)?;
        setup::require_port(&self.context.config, &service, port)?;

        let slice = self.context.slice_of(&service, client, port);
        let owner = self.owner_of(&service, slice);
        let claimed_by = claimants(&self.agent.claims(), &service, slice)
            .into_iter()
            .next();

        let hosts = self.agent.status(self.now).hosts;
        let not_serving = hosts
            .iter()
            .filter_map(|host| {
                let why = self.eligibility(host, &service).why?;
                Some((host.name.clone(), why))
            })
            .collect();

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

        let by_service = setup::services(&self.context.config)
            .into_iter()
            .map(|service| {
                let slices = self.slices_of(&service, &claims);
                (service, slices)
            });
        by_service.collect()
    }

    fn slices_of(&self, service: &str, claims: &BTreeMap<&str, Claims>) -> Vec<Slice> {
        (0..self.context.config.slices)
            .map(|slice| Slice {
                slice,
                owner: self.owner_of(service, slice),
                claimed_by: claimants(claims, service, slice),
            })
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
