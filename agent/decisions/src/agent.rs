//! One agent: the core, its messages to other hosts, its definitions and the health of its services.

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

/// Least time between two [`Output::Ignored`].
const IGNORED: Duration = Duration::from_secs(60);

/// Part of a heartbeat, as a divisor, within which heartbeats are read together while no slices move.
const TOGETHER: u32 = 16;

/// Action for the driver to carry out.
#[derive(Debug)]
pub enum Output {
    /// Send this host's report, by these messages. If one leaves, the agent needs [`Input::Sent`].
    Report(Box<Report>, Outgoing),
    /// Send these messages to one host.
    Unicast(Unicast),
    /// The report is too large to be sent: this host's lease will run out.
    TooLarge,
    /// Send this host a command, with its number.
    Command(String, u64, AdminCommand),
    /// Answer a command.
    Answer(Asker, Said),
    /// Change the definition's file, give the agent its contents ([`Agent::reload`]), and answer the command.
    Edit(Asker, Edit),
    /// Another definition is in force: follow it. Its services take traffic from these; none if only keys have changed that concern
    /// this host alone.
    InForce(Option<Sources>),
    /// [`Definitions::peers`] or [`Definitions::kept`] have changed.
    Kept,
    /// This host has the secret, but no definition here names it: its reports are ignored.
    Ignored(String),
    /// Carry out a decision of the core. [`Action::Publish`] and [`Action::DefinitionInForce`] never come: they have outputs of their
    /// own.
    Act(Action),
}

/// An agent's decisions. The state of the core is readable through it; every change goes through its own methods.
pub struct Agent {
    node: Node,
    /// Frames on the service wire. Their messages go to [`Self::receive`].
    pub frames: Frames,
    /// State of the messages to and from other hosts.
    pub exchange: Exchange,
    /// The definition in force, and others.
    pub definitions: Definitions,
    /// Health of the services.
    pub healths: Healths,
    /// Probes of the router.
    pub reachability: Reachability,
    /// Start of this agent.
    pub started: Time,
    /// Time at which the hosts last agreed on a view.
    pub last_agreed: Time,
    /// Time until which the kernel serves without this agent.
    pub lease_until: Option<Time>,
    requests: Requests,
    /// Outputs that go before those of the core, and those that go after them.
    unicasts: VecDeque<Unicast>,
    outputs: VecDeque<Output>,
    /// Time from which an ignored host may be told again.
    ignored_due: Time,
    /// Time from which the core may again be told of hosts that serve by another secret.
    apart_due: Time,
    /// Inputs of the core since the last [`Self::take_record`], if they are recorded.
    record: Option<Vec<(Time, Input)>>,
    /// Whether the agent behaves as one of release 0.1, which adds nothing to its reports and reads no additions.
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
    /// Creates an agent that has sent nothing yet. `run` must differ from that of every other agent.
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

    /// Takes over from the last agent of this boot, before anything is polled: its lease and its knowledge of the services' health if
    /// its incarnation goes on, else its operator's decisions.
    pub fn begin(&mut self, now: Time, lease_until: Option<Time>, decided: Decided) {
        self.tell_generation(now);
        let ill = (self.state() != HostState::Joining).then(|| self.as_member().ill);
        self.follow_health(now, ill.as_ref(), ill.as_ref());
        match ill {
            Some(_) => self.lease_until = lease_until,
            None => decided.inputs(&self.definitions).into_iter().for_each(|input| self.handle(now, input)),
        }
    }

    /// Returns the operator's decisions, for an agent that starts later in this boot.
    pub fn decided(&self) -> Decided {
        Decided::present(&self.node, &self.definitions)
    }

    /// Makes the agent behave as one of release 0.1.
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

    /// Begins or ends to record the inputs of the core.
    pub fn record(&mut self, on: bool) {
        self.record = on.then(Vec::new);
    }

    /// Returns the inputs of the core since the last call, if they are recorded.
    pub fn take_record(&mut self) -> Vec<(Time, Input)> {
        self.record.as_mut().map(take).unwrap_or_default()
    }

    /// Takes an input of the core.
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

    /// Takes the result of a service's check, which has ended at `at`.
    pub fn checked(&mut self, now: Time, at: Time, service: String, result: Result<(), String>) {
        if let Some(input) = self.healths.checked(at, service, result) {
            self.handle(now, input);
        }
    }

    /// Takes the reason why this host cannot forward a service to its real servers; none if it can.
    pub fn forwards(&mut self, now: Time, service: String, ill: Option<String>) {
        if let Some(input) = self.healths.forwards(service, ill) {
            self.handle(now, input);
        }
    }

    /// Reads messages of other hosts that came together; one report answers them all.
    pub fn receive<'a>(&mut self, now: Time, messages: impl IntoIterator<Item = (Via<'a>, &'a [u8])>) {
        let mut reports = Vec::new();
        for (via, message) in messages {
            let Some(received) = self.exchange.receive(now, via, message) else { continue };
            self.unicasts.extend(received.unicasts);
            let Some(message) = received.message else { continue };
            let host = message.host();
            let is_member = self.definitions.knows(host);
            // The first digest is that of the cluster's name.
            let is_ours = |(more, _): &Additions| {
                is_member || more.keys.first() == self.definitions.named().keys.first()
            };
            if let Some((more, extras)) = received.more.filter(is_ours).filter(|_| !self.is_plain()) {
                self.handle(now, Input::More { host: host.into(), more });
                if extras != self.extras_of(host) {
                    self.handle(now, Input::Extras { host: host.into(), extras });
                }
            }
            // A host that no definition here names counts if it speaks a later protocol: its definition may be newer.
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

    /// Returns the time for [`Input::Tick`], if nothing happens before.
    pub fn next_deadline(&self) -> Time {
        self.healths.due().into_iter().chain(self.requests.due()).fold(self.node.next_deadline(), Time::min)
    }

    /// Returns the time for which frames may wait to be read together, after one was read.
    pub fn pause(&self) -> Duration {
        let definition = self.definitions.in_force();
        // Among many hosts a step for each frame would take longer than the pause.
        if definition.hosts.len() > LARGE || self.is_settled() {
            definition.timing.heartbeat / TOGETHER
        } else {
            Duration::ZERO
        }
    }

    /// Returns the next action to carry out, until there is none.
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
                // Services that are served already count as healthy until their checks fail.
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

    /// Draws the conclusions of a step.
    fn settle(&mut self, now: Time) {
        if self.agreed() {
            self.last_agreed = now;
        }
        // Once a heartbeat: anybody can send such frames.
        let apart = if now >= self.apart_due { self.frames.serve_apart() } else { BTreeMap::new() };
        for (host, part) in apart {
            // Of two hosts that are about to serve with different secrets, the first by name goes ahead.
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

    /// Follows the services of the definition in force. The sets have those known to be unhealthy; none: all are untried.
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

    /// Returns the additions to this host's reports.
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
