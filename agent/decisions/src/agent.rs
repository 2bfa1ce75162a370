//! The decision logic of one agent. It combines the core with peer messaging, config handling and service health.

mod probing;
mod requests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::ops::Deref;
use std::time::Duration;

use onemac_core::node::{Action, Input, LARGE, Node, Sources};
use onemac_core::report::{Extras, HostState, More, Part, Report};
use onemac_core::time::Time;

pub use self::requests::Asker;
use self::requests::Requests;
use crate::commands::{AdminCommand, Edit};
use crate::definitions::Definitions;
use crate::exchange::{Additions, Exchange, Outgoing, Run, Unicast, Via};
use crate::for_core;
use crate::frames::Frames;
use crate::health::Healths;
use crate::message::{Message, VERSION};
use crate::operator::Decided;
use crate::reachability::Reachability;
use crate::refusal::Said;

/// Minimum interval between two [`Output::Ignored`] outputs.
const IGNORED: Duration = Duration::from_secs(60);

/// While no slices are moving, heartbeats that arrive within `1 / TOGETHER` of a heartbeat interval are read as one
/// batch.
const TOGETHER: u32 = 16;

/// An action for the driver to execute.
#[derive(Debug)]
pub enum Output {
    /// Send this host's report using these messages. If any of them is sent, pass [`Input::Sent`] to the agent.
    Report(Box<Report>, Outgoing),
    /// Send these messages to one host.
    Unicast(Unicast),
    /// The report is too large to send, so this host's lease will expire.
    TooLarge,
    /// Send a command with the given ID to the named host.
    Command(String, u64, AdminCommand),
    /// Reply to a command.
    Answer(Asker, Said),
    /// Edit the config file, pass its contents to the agent ([`Agent::reload`]), and reply to the command.
    Edit(Asker, Edit),
    /// A new config has taken effect and must be applied. The value lists the services from which its services take
    /// over traffic, or is `None` if only host-local keys changed.
    InForce(Option<Sources>),
    /// [`Definitions::peers`] or [`Definitions::kept`] has changed.
    Kept,
    /// The named host has the secret but is not listed in any local config, so its reports are ignored.
    Ignored(String),
    /// Execute an action from the core. This is never [`Action::Publish`] or [`Action::DefinitionInForce`], which have
    /// their own outputs.
    Act(Action),
}

/// The state machine of an agent. It dereferences to the core for read access, but all changes go through its own
/// methods.
pub struct Agent {
    node: Node,
    /// Handles frames on the service network. Pass the messages that they contain to [`Self::receive`].
    pub frames: Frames,
    /// State of the message exchange with other hosts.
    pub exchange: Exchange,
    /// The active and staged configs.
    pub definitions: Definitions,
    /// Health of the services.
    pub healths: Healths,
    /// State of the router probes.
    pub reachability: Reachability,
    /// When this agent started.
    pub started: Time,
    /// When the hosts last agreed on a view.
    pub last_agreed: Time,
    /// The time until which the kernel keeps serving without this agent.
    pub lease_until: Option<Time>,
    requests: Requests,
    /// Queued outputs. `unicasts` are emitted before the core's actions, and `outputs` after them.
    unicasts: VecDeque<Unicast>,
    outputs: VecDeque<Output>,
    /// The earliest time at which an ignored host may be reported again.
    ignored_due: Time,
    /// The earliest time at which the core may be notified again of hosts that are serving with a different secret.
    apart_due: Time,
    /// The core's inputs since the last [`Self::take_record`], if recording is enabled.
    record: Option<Vec<(Time, Input)>>,
    /// Whether the agent emulates release 0.1, which neither sends nor reads report extensions.
    #[cfg(feature = "mutations")]
    is_plain: bool,
}

impl Deref for Agent {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Agent {
    /// Creates an agent that has not sent anything yet. `run` must be unique among all agents.
    pub fn new(now: Time, node: Node, definitions: Definitions, frames: Frames, run: Run) -> Self {
        let heartbeat = definitions.in_force().timing.heartbeat;
        let mut exchange = Exchange::new(&definitions.me.name, run, heartbeat, now);
        exchange.set_hosts(definitions.peers().into_values(), heartbeat);
        Agent {
            reachability: Reachability::new(for_core::timing(definitions.in_force())),
            node,
            frames,
            exchange,
            definitions,
            healths: Healths::default(),
            started: now,
            last_agreed: now,
            lease_until: None,
            requests: Requests::new(now, u64::from_le_bytes(run)),
            unicasts: VecDeque::new(),
            outputs: VecDeque::new(),
            ignored_due: Time::default(),
            apart_due: Time::default(),
            record: None,
            #[cfg(feature = "mutations")]
            is_plain: false,
        }
    }

    /// Takes over from the previous agent of this boot. Call this before polling.
    ///
    /// If the incarnation is resumed, this restores the lease and the known service health. Otherwise it restores the
    /// operator's overrides.
    pub fn begin(&mut self, now: Time, lease_until: Option<Time>, decided: Decided) {
        self.tell_generation(now);
        let ill = (self.state() != HostState::Joining).then(|| self.as_member().ill);
        self.follow_health(now, ill.as_ref(), ill.as_ref());
        match ill {
            Some(_) => self.lease_until = lease_until,
            None => decided.inputs(&self.definitions).into_iter().for_each(|input| self.handle(now, input)),
        }
    }

    /// Returns the operator's overrides, to be saved for a later agent during this boot.
    pub fn decided(&self) -> Decided {
        Decided::present(&self.node, &self.definitions)
    }

    /// Makes the agent emulate release 0.1.
    #[cfg(feature = "mutations")]
    pub fn set_plain(&mut self) {
        self.is_plain = true;
    }

    #[cfg(feature = "mutations")]
    fn is_plain(&self) -> bool {
        self.is_plain
    }

    #[cfg(not(feature = "mutations"))]
    #[expect(clippy::unused_self, reason = "the simulator can change the answer")]
    fn is_plain(&self) -> bool {
        false
    }

    /// Starts or stops recording the core's inputs.
    pub fn record(&mut self, on: bool) {
        self.record = on.then(Vec::new);
    }

    /// Returns the core's inputs since the last call, if recording is enabled.
    pub fn take_record(&mut self) -> Vec<(Time, Input)> {
        self.record.as_mut().map(take).unwrap_or_default()
    }

    /// Passes an input to the core.
    pub fn handle(&mut self, now: Time, mut input: Input) {
        self.requests.is_awake(now);
        match &mut input {
            Input::Tick if self.healths.due().is_some_and(|due| due <= now) => {
                self.healths.tick(now).into_iter().for_each(|input| self.handle(now, input));
            }
            // One of a service's checks may succeed while another one fails.
            Input::Health { service, ill: ill @ None } => *ill = self.healths.why(service),
            Input::Mac(mac) => self.frames.set_mac(*mac),
            _ => {}
        }
        if let Some(record) = &mut self.record {
            record.push((now, input.clone()));
        }
        self.node.handle(now, input);
    }

    /// Records the result of a service's health check that finished at `at`.
    pub fn checked(&mut self, now: Time, at: Time, service: String, result: Result<(), String>) {
        if let Some(input) = self.healths.checked(at, service, result) {
            self.handle(now, input);
        }
    }

    /// Records why this host cannot forward a service to its real servers, or `None` if it can.
    pub fn forwards(&mut self, now: Time, service: String, ill: Option<String>) {
        if let Some(input) = self.healths.forwards(service, ill) {
            self.handle(now, input);
        }
    }

    /// Processes a batch of messages from other hosts. A single report acknowledges them all.
    pub fn receive<'a>(&mut self, now: Time, messages: impl IntoIterator<Item = (Via<'a>, &'a [u8])>) {
        let mut reports = Vec::new();
        for (via, message) in messages {
            let Some(received) = self.exchange.receive(now, via, message) else { continue };
            self.unicasts.extend(received.unicasts);
            let Some(message) = received.message else { continue };
            let host = message.host();
            let is_member = self.definitions.knows(host);
            // The first digest is that of the cluster name.
            let is_ours = |(more, _): &Additions| {
                is_member || more.keys.first() == self.definitions.named().keys.first()
            };
            if let Some((more, extras)) = received.more.filter(is_ours).filter(|_| !self.is_plain()) {
                self.handle(now, Input::More { host: host.into(), more });
                if extras != self.extras_of(host) {
                    self.handle(now, Input::Extras { host: host.into(), extras });
                }
            }
            // Accept a host that no local config lists if it supports a later protocol version, because its config may
            // be newer.
            if !is_member && self.node.speaks(host) <= VERSION {
                if now >= self.ignored_due {
                    self.ignored_due = now + IGNORED;
                    self.outputs.push_back(Output::Ignored(host.into()));
                }
                continue;
            }
            match message {
                Message::Report(report) => reports.push(report),
                other => self.handle(now, other.into_input()),
            }
        }
        if !reports.is_empty() {
            self.handle(now, Input::Heard(reports));
        }
    }

    /// Returns when to pass in [`Input::Tick`] if no other input arrives first.
    pub fn next_deadline(&self) -> Time {
        self.healths.due().into_iter().chain(self.requests.due()).fold(self.node.next_deadline(), Time::min)
    }

    /// Returns how long to wait after reading a frame, so that further frames can be read as a batch.
    pub fn pause(&self) -> Duration {
        let definition = self.definitions.in_force();
        // With many hosts, running a step for each frame would take longer than the delay.
        if definition.hosts.len() > LARGE || self.is_settled() {
            definition.timing.heartbeat / TOGETHER
        } else {
            Duration::ZERO
        }
    }

    /// Returns the next action to execute, or `None` if there are no more.
    pub fn poll(&mut self, now: Time) -> Option<Output> {
        self.next(now).or_else(|| {
            self.settle(now);
            self.next(now)
        })
    }

    fn next(&mut self, now: Time) -> Option<Output> {
        if let Some(unicast) = self.unicasts.pop_front() {
            return Some(Output::Unicast(unicast));
        }
        let Some(action) = self.node.poll_action() else { return self.outputs.pop_front() };
        match action {
            Action::Publish { report, to } => {
                let more = self.more();
                let outgoing = self.exchange.send(now, (&report, &more), &to);
                return Some(outgoing.map_or(Output::TooLarge, |outgoing| Output::Report(report, outgoing)));
            }
            Action::DefinitionInForce(staged) => {
                self.definitions.change(&self.node);
                self.tell_generation(now);
                self.follow_peers();
                // Services that are already being served count as healthy until their checks fail.
                let none = (self.state() != HostState::Joining).then(BTreeSet::new);
                self.follow_health(now, None, none.as_ref());
                return Some(Output::InForce(Some(staged.sources)));
            }
            Action::Apply(ref change) => self.lease_until = change.lease_until,
            Action::Renew { lease_until } => self.lease_until = Some(lease_until),
            _ => {}
        }
        Some(Output::Act(action))
    }

    /// Runs the follow-up work at the end of a step.
    fn settle(&mut self, now: Time) {
        if self.agreed() {
            self.last_agreed = now;
        }
        // Check only once per heartbeat, because anyone can send such frames.
        let apart = if now >= self.apart_due { self.frames.serve_apart() } else { BTreeMap::new() };
        for (host, part) in apart {
            // If two hosts with different secrets are about to serve, the first by name takes precedence.
            let is_ahead = part == Part::Serves || host < self.definitions.me.name;
            if is_ahead && self.definitions.in_force().host(&host).is_some() {
                self.apart_due = now + self.definitions.in_force().timing.heartbeat;
                self.handle(now, Input::ServesApart { host });
            }
        }
        // An agent that has just started has received no messages yet.
        let listening = for_core::timing(self.definitions.in_force()).expiry() * 2;
        if now.since(self.started) >= listening && self.definitions.forget_gone(&self.node) {
            self.follow_peers();
            self.outputs.push_back(Output::Kept);
        }
        if let Some(input) = self.definitions.settle_name(now, &self.node) {
            self.handle(now, input);
        }
        if self.definitions.adopt_generation(&self.node) {
            self.tell_generation(now);
            self.outputs.push_back(Output::Kept);
        }
        self.healths.end_damping(now, &self.node).into_iter().for_each(|input| self.handle(now, input));
        let returns = self.healths.follow_returns(now, &self.node, self.definitions.in_force());
        returns.into_iter().for_each(|input| self.handle(now, input));
        self.send_commands(now);
    }

    fn tell_generation(&mut self, now: Time) {
        let extras = Extras { generation: self.definitions.generation(), ..Extras::default() };
        self.handle(now, Input::Extras { host: self.definitions.me.name.clone(), extras });
    }

    fn follow_peers(&mut self) {
        let heartbeat = self.definitions.in_force().timing.heartbeat;
        self.exchange.set_hosts(self.definitions.peers().into_values(), heartbeat);
    }

    /// Starts tracking the health of the services in the active config. Each set contains the services known to be
    /// unhealthy, or is `None` if no service has been checked yet.
    fn follow_health(
        &mut self,
        now: Time,
        forwarded: Option<&BTreeSet<String>>,
        checked: Option<&BTreeSet<String>>,
    ) {
        let mut inputs = self.healths.follow_forwarded(self.definitions.in_force(), forwarded);
        inputs.extend(self.healths.follow_checks(now, self.definitions.in_force(), checked));
        inputs.into_iter().for_each(|input| self.handle(now, input));
    }

    /// Returns the extension fields for this host's reports.
    fn more(&self) -> Additions {
        if self.is_plain() {
            return Additions::default();
        }
        let extras = Extras {
            generation: self.definitions.generation(),
            self_check_failed: self.reachability.has_failed(),
        };
        (More { keys: self.definitions.named().keys.clone(), ..self.node.more() }, extras)
    }
}
