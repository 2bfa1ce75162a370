//! The decision logic of one agent. It combines the core with peer messaging, config handling,
//! service health, roles, probes and relay mode.

mod cutting;
mod default_router;
mod delivery;
mod early_takeover;
mod first_hooks;
mod hook_order;
mod inheritance;
mod load;
mod overload;
mod parts;
mod primaries;
mod probing;
mod relay;
mod requests;
mod resolution;
mod roles;
mod step;

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;
use std::ops::Deref;
use std::time::Duration;

use onemac_core::grade::ProbeState;
use onemac_core::node::{Action, Event, Input, LARGE_CLUSTER, Node, Sources};
use onemac_core::report::{Details, EncodedFault, HostState, Report, ServingRole};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

pub use self::cutting::Cut;
use self::cutting::Cutting;
use self::first_hooks::FirstHooks;
pub use self::hook_order::HOOK_WAIT_MARGIN;
use self::hook_order::HookOrder;
pub use self::inheritance::{Findings, Inheritance};
pub use self::requests::Requester;
use self::requests::Requests;
use self::step::Progress;
use crate::commands::{AdminCommand, Edit};
use crate::configs::Configs;
use crate::core_config;
use crate::defect::Defect;
use crate::delivery::{DeliveryMonitor, ProbeConfig, Round};
use crate::early_takeover::{EarlyTakeoverRules, EarlyTakeovers};
use crate::exchange::{Exchange, Outgoing, RunId, Unicast, Via};
use crate::frames::Frames;
use crate::health::{HealthTracker, SessionMoves, primary_services};
use crate::message::Message;
use crate::overload::Overloads;
use crate::reachability::{Probe, Reachability};
use crate::refusal::CommandResult;
use crate::relay::{Relay, RelayAction, Routes};
use crate::resolution::{ResolutionMonitor, Transmit};
use crate::roles::{Roles, SplitBrains, Transition, holds, single_services};
use crate::shares::ShareRules;

/// Minimum interval between two [`Output::Ignored`] outputs.
const IGNORED_REPORT_INTERVAL: Duration = Duration::from_mins(1);

/// While no slices are moving, heartbeats that arrive within this fraction of a heartbeat interval
/// are read as one batch.
const BATCH_WINDOW_DIVISOR: u32 = 16;

/// An action for the driver to execute.
#[derive(Debug)]
pub enum Output {
    /// Send this host's report using these messages. If any of them is sent, pass [`Input::Sent`]
    /// to the agent.
    Report(Box<Report>, Outgoing),
    /// Send these messages to one host.
    Unicast(Unicast),
    /// The resolution probes have run. Send these frames, and if [`Agent::is_reply_proxy`], answer
    /// the clients' requests that have arrived.
    ResolutionProbes(Vec<Transmit>),
    /// The delivery probes have run. Accept the probes of [`Agent::probed_peers`] from now on, and
    /// send this round's packets.
    DeliveryProbes(Round),
    /// Send a probe to a router, or to a client in its place.
    RouterProbe(Probe),
    /// Execute an action of relay mode.
    Relay(RelayAction),
    /// Give the kernel these routes before the [`Action::Apply`] that follows.
    RoutesForChange(Routes),
    /// Replace the kernel's state of early takeover, in order with its changes and configs. The
    /// kernel of a starting agent must have none.
    EarlyTakeover(EarlyTakeovers),
    /// Destroy the sockets of services with `cut_connections`, in order with the kernel's changes
    /// and configs.
    Cut(Cut),
    /// The report is too large to send, so this host's lease will expire.
    TooLarge,
    /// Send a command with the given ID to the named host.
    Command(String, u64, AdminCommand),
    /// Reply to a command.
    Reply(Requester, CommandResult),
    /// Edit the config file, pass its contents to the agent ([`Agent::reload`]), and reply to the
    /// command.
    Edit(Requester, Edit),
    /// A new config has taken effect and must be applied. The value lists the services from which
    /// its services take over traffic, or is `None` if only host-local keys changed. Unless it is
    /// `None`, pass [`Input::ConfigInstalled`] to the agent once the kernel has the new config.
    ConfigApplied(Option<Sources>),
    /// [`Configs::peers`] or the saved config state has changed.
    SavedStateChanged,
    /// The named host has the secret but is not listed in any local config, so its reports are
    /// ignored.
    Ignored(String),
    /// End the kernel's lease now, because this host has left. Its agent may keep running, for hooks
    /// or for relaying, but no longer gives way to a peer that takes its slices or connections. Only
    /// the last host keeps its lease, so that a new agent can resume.
    RevokeLease,
    /// Report a change of role. These come after the core's outputs of a step.
    Role(Transition),
    /// Queue the hooks of a change of role, and call [`Agent::finish_hooks`] when they have ended.
    Hooks(Transition),
    /// Execute an action from the core. This is never [`Action::Publish`] or
    /// [`Action::ConfigApplied`], which have their own outputs.
    Action(Action),
}

/// The state machine of an agent. It dereferences to the core for read access, but all changes go
/// through its own methods.
///
/// # Driving an agent
///
/// Create it with [`Self::new`], call [`Self::set_vip_holder`] if another machine answers for a VIP,
/// and then [`Self::restore`]. From then on, repeat these steps. The time must never decrease.
///
/// 1. **Poll** with [`Self::poll`] until it returns `None`, and execute each [`Output`] in order.
/// 2. **Sleep** until an event arrives, or until [`Self::next_deadline`].
/// 3. **Feed** the event: messages to [`Self::receive`], commands to [`Self::submit_command`],
///    check results to [`Self::record_check`] or [`Self::record_refused_check`], the core's inputs to [`Self::handle`], and the
///    deadline to [`Self::handle_timeout`].
///
/// Exit once the state is [`HostState::Left`] and [`Relay::is_lingering`] is false, after
/// [`Self::give_up_sockets`] and [`Self::give_up_roles`]. A driver that exits earlier gets no
/// [`Output::RevokeLease`], and must revoke the lease itself.
pub struct Agent {
    node: Node,
    frames: Frames,
    exchange: Exchange,
    configs: Configs,
    healths: HealthTracker,
    overloads: Overloads,
    reachability: Reachability,
    delivery: DeliveryMonitor,
    resolution: ResolutionMonitor,
    relay: Relay,
    early_takeover: EarlyTakeoverRules,
    faults: Vec<EncodedFault>,
    /// The services that this host and another were found to be serving at the same time.
    split_brains: SplitBrains,
    started: Time,
    last_agreed: Time,
    lease_until: Option<Time>,
    /// The state of the router probes that was last passed to the core.
    probe_state: ProbeState,
    roles: Roles,
    hook_order: HookOrder,
    first_hooks: FirstHooks,
    cutting: Cutting,
    /// The state of the packet path, as of the last [`Input::Link`].
    is_link_up: bool,
    /// Number of configs for which the driver still owes an [`Input::ConfigInstalled`].
    uninstalled_configs: u32,
    shares: ShareRules,
    requests: Requests,
    progress: Progress,
    /// When the routers are next read from the sensors.
    routers_due: Time,
    /// Queued outputs. `early_outputs` are emitted before the core's actions, and `outputs` after them.
    early_outputs: VecDeque<Output>,
    outputs: VecDeque<Output>,
    /// The earliest time at which an ignored host may be reported again.
    ignored_due: Time,
    /// The earliest time at which the core may be notified again of hosts that are serving with a
    /// different secret.
    other_secret_due: Time,
    /// The core's inputs since the last [`Self::take_recording`], if recording is enabled.
    record: Option<Vec<(Time, Input)>>,
    defect: Option<Defect>,
}

impl Deref for Agent {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Agent {
    /// Creates an agent that has not sent anything yet. `run` must be unique among all agents.
    pub fn new(now: Time, node: Node, configs: Configs, frames: Frames, run: RunId) -> Self {
        let timing = core_config::timing(configs.active());
        let mut exchange = Exchange::new(&configs.me.name, run, timing, now);
        exchange.set_hosts(configs.peers().into_values(), timing);

        Agent {
            reachability: Reachability::new(timing),
            delivery: DeliveryMonitor::new(now, ProbeConfig::new(configs.active())),
            resolution: ResolutionMonitor::default(),
            relay: Relay::default(),
            early_takeover: EarlyTakeoverRules::default(),
            node,
            frames,
            exchange,
            configs,
            healths: HealthTracker::default(),
            overloads: Overloads::default(),
            faults: Vec::new(),
            split_brains: SplitBrains::default(),
            started: now,
            last_agreed: now,
            lease_until: None,
            probe_state: ProbeState::default(),
            roles: Roles::default(),
            hook_order: HookOrder::default(),
            first_hooks: FirstHooks::default(),
            cutting: Cutting::default(),
            is_link_up: true,
            uninstalled_configs: 0,
            shares: ShareRules::default(),
            requests: Requests::new(now, u64::from_le_bytes(run)),
            // The first heartbeat must not wait while the probes open their sockets.
            progress: Progress::Deciding,
            routers_due: now,
            early_outputs: VecDeque::new(),
            outputs: VecDeque::new(),
            ignored_due: Time::default(),
            other_secret_due: Time::default(),
            record: None,
            defect: None,
        }
    }

    /// Makes the agent exchange only the report fields of an earlier protocol version.
    #[cfg(feature = "mutations")]
    pub fn emulate_protocol(&mut self, protocol: u8) {
        self.exchange.set_protocol(protocol);
    }

    /// Makes the agent send and accept another version of the message format.
    #[cfg(feature = "mutations")]
    pub fn emulate_message_version(&mut self, version: u8) {
        self.exchange.set_version(version);
    }

    /// Gives the agent a bug. Call this immediately after creating it.
    #[cfg(feature = "mutations")]
    pub fn add_defect(&mut self, defect: Defect) {
        self.defect = Some(defect);
    }

    /// Returns whether the driver still owes an [`Input::ConfigInstalled`].
    fn is_installing_config(&self) -> bool {
        self.uninstalled_configs > 0
    }

    /// Starts or stops recording the core's inputs.
    pub fn set_recording(&mut self, on: bool) {
        self.record = on.then(Vec::new);
    }

    /// Returns the core's inputs since the last call, if recording is enabled.
    pub fn take_recording(&mut self) -> Vec<(Time, Input)> {
        self.record.as_mut().map(take).unwrap_or_default()
    }

    /// Passes an input to the core.
    pub fn handle(&mut self, now: Time, mut input: Input) {
        self.requests.record_step(now);

        match &mut input {
            Input::Tick if self.healths.next_deadline().is_some_and(|due| due <= now) => {
                let inputs = self.healths.tick(now);
                self.handle_all(now, inputs);
            }
            // One of a service's checks may succeed while another one fails.
            Input::Health {
                service,
                health_failure: unhealthy @ None,
            } => *unhealthy = self.healths.unhealthy_reason(service),
            Input::Health {
                service,
                health_failure: Some(why),
            } => {
                if let Some(link) = self.healths.link_failure(service) {
                    *why = Unhealthy::Failed(link);
                } else if *why == Unhealthy::PreemptDelay
                    && let Some(reason) = self.healths.outdated_reason(service)
                {
                    *why = reason;
                }
            }
            Input::Stage(_) => self.expect_checks(now),
            Input::Mac(mac) => self.frames.set_mac(*mac),
            Input::Link { up } => self.is_link_up = *up,
            Input::ConfigInstalled => {
                self.uninstalled_configs = self.uninstalled_configs.saturating_sub(1);
            }
            _ => {}
        }

        if let Some(record) = &mut self.record {
            record.push((now, input.clone()));
        }
        self.node.handle(now, input);
    }

    /// Tells the core which services of the loaded config will have to wait for their checks.
    fn expect_checks(&mut self, now: Time) {
        let configs = &self.configs;
        let expected = self
            .healths
            .expected_checks(configs.active(), configs.loaded());
        if expected != *self.node.expected_checks() {
            self.handle(now, Input::ExpectChecks(expected));
        }
    }

    fn handle_all(&mut self, now: Time, inputs: Vec<Input>) {
        for input in inputs {
            self.handle(now, input);
        }
    }

    /// Records why this host cannot forward a service to its real servers, or `None` if it can.
    pub fn set_forwarding_failure(
        &mut self,
        now: Time,
        service: String,
        unhealthy: Option<String>,
    ) {
        let error = unhealthy.map(Unhealthy::from);
        if let Some(input) = self.healths.set_forwarding_error(service, error) {
            self.handle(now, input);
        }
    }

    /// Records which of this host's interfaces are up. This is only needed if a service has
    /// `track_interfaces`.
    pub fn set_links(&mut self, now: Time, up: BTreeSet<String>) {
        let inputs = self.healths.set_links(now, up);
        self.handle_all(now, inputs);
    }

    /// Returns the services whose connections in moved slices must be given up, because this host
    /// has lost a link.
    pub fn abandoned_services(&self, now: Time) -> BTreeSet<String> {
        let moved = self.moving_slices().keys().cloned();
        moved
            .filter(|name| {
                self.healths
                    .abandons_connections(now, &self.node, self.configs.active(), name)
            })
            .collect()
    }

    /// Returns the moved slices whose UDP sessions follow them, because a check has failed.
    pub fn session_moves(&self, now: Time) -> SessionMoves {
        self.healths
            .session_moves(now, &self.node, self.configs.active())
    }

    /// Processes a batch of messages from other hosts. A single report acknowledges them all.
    pub fn receive<'a>(
        &mut self,
        now: Time,
        messages: impl IntoIterator<Item = (Via<'a>, &'a [u8])>,
    ) {
        let mut reports = Vec::new();
        for (via, message) in messages {
            let Some(received) = self.exchange.receive(now, via, message) else {
                continue;
            };
            let unicasts = received.unicasts.into_iter();
            self.early_outputs.extend(unicasts.map(Output::Unicast));

            // A host on a lossy link rarely gets a whole report, and must not take a running peer
            // for dead.
            if let Some(host) = received.incomplete_from
                && self.node.own_grade().has_failed()
            {
                self.handle(now, Input::IncompleteReport { host });
            }

            let Some(message) = received.message else {
                continue;
            };
            let host = message.host();
            let is_member = self.configs.is_known_host(host);
            if let Some(details) = received.details
                && (is_member || self.is_same_cluster(&details))
            {
                let details = Box::new(details);
                self.handle(
                    now,
                    Input::Details {
                        host: host.into(),
                        details,
                    },
                );
            }

            // A host that no local config lists may have a newer config, so it is ignored only if
            // its details are unreadable or are those of another cluster.
            if !is_member && !self.is_heard(host) {
                self.report_ignored_host(now, host);
                continue;
            }

            match message {
                Message::Report(report) => {
                    self.split_brains
                        .observe(&self.node, self.configs.active(), &report);
                    if report.report.host != self.configs.me.name {
                        self.cutting.handle_peer_report(&report.report);
                        self.reachability.record_sign_of_life();
                    }
                    reports.push(report);
                }
                other => self.handle(now, other.into_input()),
            }
        }

        if !reports.is_empty() {
            self.handle(now, Input::ReportsReceived(reports));
        }
    }

    fn is_same_cluster(&self, details: &Details) -> bool {
        // The first digest is that of the cluster name.
        details.config_keys.first() == self.configs.active_with_digests().keys.first()
    }

    fn report_ignored_host(&mut self, now: Time, host: &str) {
        if now >= self.ignored_due {
            self.ignored_due = now + IGNORED_REPORT_INTERVAL;
            self.outputs.push_back(Output::Ignored(host.into()));
        }
    }

    /// Returns how long to wait after reading a frame, so that further frames can be read as a
    /// batch.
    pub fn batch_delay(&self) -> Duration {
        let config = self.configs.active();
        // With many hosts, running a step for each frame would take longer than the delay.
        if config.hosts.len() > LARGE_CLUSTER || self.is_settled() {
            config.timing.heartbeat / BATCH_WINDOW_DIVISOR
        } else {
            Duration::ZERO
        }
    }

    fn next_output(&mut self, now: Time) -> Option<Output> {
        if let Some(output) = self.early_outputs.pop_front() {
            return Some(output);
        }
        let Some(action) = self.node.poll_action() else {
            return self.outputs.pop_front();
        };
        if action.is_outdated_by_stall() && self.has_stalled(now) {
            return self.next_output(now);
        }

        match action {
            Action::Publish { report, to } => {
                self.cutting
                    .handle_own_report(self.configs.active(), &report);
                let details = self.details();
                return match self.exchange.send(now, (&report, &details), &to) {
                    Some(outgoing) => Some(Output::Report(report, outgoing)),
                    None => Some(Output::TooLarge),
                };
            }
            Action::ConfigApplied(staged) => {
                self.activate_staged_config(now, &staged.sources);
                self.early_outputs
                    .push_back(Output::ConfigApplied(Some(staged.sources)));
                return self.early_outputs.pop_front();
            }
            Action::EmitEvent(Event::Paused { .. }) => self.reachability.handle_stall(),
            Action::Apply(ref change) => {
                self.lease_until = change.lease_until;
                let (cutting, local) = self.cutting_parts();
                let cuts = cutting.handle_change(local, change);
                let routes = self.routes_before_change();

                let outputs = &mut self.early_outputs;
                outputs.extend(cuts.into_iter().map(Output::Cut));
                outputs.extend(routes.map(Output::RoutesForChange));
                outputs.push_back(Output::Action(action));
                return outputs.pop_front();
            }
            Action::Renew { lease_until } => self.lease_until = Some(lease_until),
            Action::Stop if self.exit_checkpoint().is_none() => {
                self.lease_until = None;
                self.outputs.push_back(Output::RevokeLease);
            }
            _ => {}
        }
        Some(Output::Action(action))
    }

    /// Switches to the staged config, after the core has done so.
    fn activate_staged_config(&mut self, now: Time, sources: &Sources) {
        let before = self.configs.active().clone();
        self.configs.activate_staged(&self.node);
        self.uninstalled_configs += 1;
        self.roles
            .handle_reload(&single_services(&before), self.configs.active());
        self.hook_order
            .handle_reload(self.configs.active(), sources);

        let (cutting, local) = self.cutting_parts();
        let cut = cutting.handle_reload(local, &before);
        self.early_outputs.extend(cut.map(Output::Cut));

        let drained = self.node.as_member().drained;
        self.requests.persistent_drain.follow(drained, sources);
        self.publish_generation(now);
        self.sync_peers();
        self.healths
            .carry_over_bars(&before, self.configs.active(), sources);
        self.healths
            .carry_over_boot_waits(&before, self.configs.active(), sources);
        self.report_bars(now);

        if self.state() == HostState::Joining {
            self.sync_health(now, None, None);
            return;
        }

        let config = self.configs.active();
        let inputs = self.healths.add_new_services(now, &before, config);
        // Services that are already being served count as healthy until their checks fail.
        self.sync_health(now, None, Some(&BTreeSet::new()));
        self.handle_all(now, inputs);
    }

    /// Runs the follow-up work at the end of a step.
    fn finish_step(&mut self, now: Time) {
        if self.agreed() {
            self.last_agreed = now;
        }

        // This comes before any further input, because it relies on having seen every change.
        let (cutting, local) = self.cutting_parts();
        let cut = cutting.update(local);
        self.early_outputs.extend(cut.map(Output::Cut));

        if self.has_obsolete_holds() {
            self.handle(now, Input::DropObsoleteHolds);
        }

        self.report_other_secret_hosts(now);
        self.reconcile_configs(now);
        self.update_health(now);
        self.update_first_hooks(now);
        self.update_shares(now);
        self.send_commands(now);
    }

    /// Tells the core which configured hosts claim to serve with a different secret.
    fn report_other_secret_hosts(&mut self, now: Time) {
        // Check only once per heartbeat, because anyone can send such frames.
        if now < self.other_secret_due {
            return;
        }

        for (host, role) in self.frames.take_other_secret_hosts() {
            if self.configs.active().host(&host).is_some() {
                self.other_secret_due = now + self.configs.active().timing.heartbeat;
                let input = match role {
                    ServingRole::Serving => Input::ServingWithOtherSecret { host },
                    _ => Input::CandidateWithOtherSecret { host },
                };
                self.handle(now, input);
            }
        }
    }

    /// Forgets removed hosts that are down, and adopts the peers' config ID and generation.
    fn reconcile_configs(&mut self, now: Time) {
        // An agent that has just started has received no messages yet.
        let expiry = core_config::timing(self.configs.active()).expiry();
        let knows_live_hosts = now.since(self.started) >= expiry * 2;
        if knows_live_hosts && self.configs.prune_down_hosts(&self.node) {
            self.sync_peers();
            self.outputs.push_back(Output::SavedStateChanged);
        }

        if let Some(input) = self.configs.reconcile_id(now, &self.node) {
            self.handle(now, input);
        }

        if self.configs.adopt_generation(&self.node) {
            self.publish_generation(now);
            self.outputs.push_back(Output::SavedStateChanged);
        }
    }

    /// Applies the changes of service health that follow from the state of the cluster.
    fn update_health(&mut self, now: Time) {
        let mut claims = None;
        let inputs = self.healths.follow_roles(now, |service| {
            let claims = claims.get_or_insert_with(|| self.node.own_claims());
            let has_role = holds(claims, service) && !self.roles.is_undecided(service);
            // `start_period` is for the server, which the hooks have yet to start.
            let is_waiting = self.hook_order.is_waiting(self.configs.active(), service);
            (has_role || self.node.is_reclaiming(service)) && !is_waiting
        });
        self.handle_all(now, inputs);

        self.report_first_results(now);

        let config = self.configs.active();
        let me = &self.configs.me.name;
        let inputs = self.healths.update_waivers(now, &self.node, config, me);
        self.handle_all(now, inputs);

        let inputs = self.healths.end_damping(now, &self.node, &self.overloads);
        self.handle_all(now, inputs);

        let config = self.configs.active();
        let inputs = self.healths.update_preempt_delays(now, &self.node, config);
        self.handle_all(now, inputs);

        let config = self.configs.active();
        let is_running = self.has_running_hooks();
        let host = (config, self.configs.me.name.as_str());
        let healths = &mut self.healths;
        let inputs = healths.update_recoveries(now, &self.node, host, &self.roles, is_running);
        self.handle_all(now, inputs);

        self.update_primaries(now);
    }

    /// Lets the core acquire the slices of the new services whose checks have results.
    fn report_first_results(&mut self, now: Time) {
        let config = self.configs.active();
        let checked = self
            .node
            .unchecked_services()
            .filter(|service| self.healths.has_first_results(config, service));
        let inputs = checked.cloned().map(|service| Input::Checked { service });
        self.handle_all(now, inputs.collect());
    }

    fn publish_generation(&mut self, now: Time) {
        self.handle(now, Input::Generation(self.configs.generation()));
    }

    fn sync_peers(&mut self) {
        let timing = core_config::timing(self.configs.active());
        self.exchange
            .set_hosts(self.configs.peers().into_values(), timing);
    }

    /// Starts tracking the health of the services in the active config. Each set contains the
    /// services known to be unhealthy, or is `None` if no service has been checked yet.
    fn sync_health(
        &mut self,
        now: Time,
        forwarded: Option<&BTreeSet<String>>,
        checked: Option<&BTreeSet<String>>,
    ) {
        let primaries = primary_services(self.configs.active());
        if primaries != *self.node.primary_services() {
            self.handle(now, Input::PrimaryServices(primaries));
        }

        self.sync_early_takeover();

        let config = self.configs.active();
        self.overloads.sync(config, &self.configs.me.name);

        let mut inputs = self.healths.sync_forwarded_services(config, forwarded);
        inputs.extend(self.healths.sync_checks(now, config, checked));
        self.handle_all(now, inputs);
    }

    /// Returns the details for this host's reports.
    fn details(&self) -> Details {
        Details {
            config_keys: self.configs.active_with_digests().keys.clone(),
            default_routers: self.default_routers_of(&self.configs.me.name),
            generation: self.configs.generation(),
            faults: self.faults.clone(),
            retry_times: self.retry_times(),
            unclaimed_since: self.cutting.unclaimed_since.clone(),
            pending_hooks: self.pending_hooks(),
            last_active: self.healths.last_active_hosts(),
            awaited_hosts: self.healths.awaited_hosts(),
            nameservers: self.early_takeover.states(),
            ..self.node.own_details()
        }
    }
}
