//! Model of a host, consisting of an agent that can crash and restart and a kernel whose state
//! persists.
//!
//! A host's next step depends only on its own state and its input, so [`crate::store`] computes
//! each step only once.

use std::collections::VecDeque;
use std::sync::Arc;

use onemac_core::grade::Grade;
use onemac_core::node::{
    Action, Change, Checkpoint, ConnectionTracking, Event, Input, Node, Recipients, StartParams,
};
use onemac_core::report::{Details, HostState, PROTOCOL_VERSION, ReceivedReport, Report, Stamp};
use onemac_core::slice_states::{ServiceSlices, SliceStates};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::{View, ViewId};
use serde::Serialize;

use crate::config::{Config, SERVICE};
use crate::invariants::{Invariant, Violation};
use crate::network::{HostIndex, Link, MAX_HOSTS, index_of, name};
use crate::numbering::{Numbering, Reference, SentReports};

/// A report on a link.
#[derive(Clone, Debug, Serialize)]
pub struct Message {
    /// The link that carries it.
    pub link: Link,
    /// The report, with the link's sequence numbers.
    pub report: Arc<Report>,
    /// The sender's grade, which the daemon attaches to each report.
    pub grade: Grade,
}

/// A request to the kernel.
#[derive(Clone, Debug, Serialize)]
pub enum KernelRequest {
    /// Install exactly these slice states.
    Apply {
        /// Whether this is the latest request of the running agent.
        wanted: bool,
        /// ID of the change.
        id: u64,
        /// States of the slices.
        slices: Arc<SliceStates>,
        /// When the lease expires.
        lease_until: Option<Time>,
    },
    /// Set the lease to expire at this time.
    Renew(Time),
}

/// A kernel's installed rules and its queue of pending requests.
#[derive(Clone, Debug, Default)]
pub struct Kernel {
    /// States of the slices.
    pub holds: Arc<SliceStates>,
    /// When the lease expires.
    pub lease_until: Time,
    /// Pending requests, each with the tick in which it was made.
    pub queue: VecDeque<(u64, KernelRequest)>,
}

impl Kernel {
    /// Whether the lease is still valid. A real kernel expires a lease less than half a heartbeat
    /// late, which the safety margin covers, so the model still accepts traffic at the exact time
    /// of expiry.
    fn is_lease_valid(&self, now: Time) -> bool {
        now <= self.lease_until
    }

    /// Whether the lease is valid and the set selected by `set` contains the slice.
    pub fn is_active_in(&self, now: Time, set: impl Fn(&ServiceSlices) -> SliceSet) -> bool {
        self.is_lease_valid(now)
            && self
                .holds
                .get(SERVICE)
                .is_some_and(|held| !set(held).is_empty())
    }
}

/// An event that occurs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HostEvent {
    /// The agent receives these reports in one batch. The flag is set if another frame arrives too.
    Receive([Option<u32>; MAX_HOSTS - 1], bool),
    /// The agent's timer fires. The flag is set if a frame arrives first.
    Wake(bool),
    /// The kernel handles its oldest request.
    Commit {
        /// Whether it applies the request.
        applied: bool,
        /// Whether it reports success.
        ok: bool,
    },
    /// The agent reads a reply that the kernel sent while the agent was paused.
    ReadKernelReply,
    /// The operator drains the host, or resumes it.
    Command(bool),
    /// The agent is paused.
    Pause,
    /// The agent resumes after a pause.
    Continue,
    /// The agent crashes. The flag specifies whether the kernel still completes its oldest request.
    Crash(bool),
    /// An agent is started.
    Restart,
}

/// Output produced by an event on a host.
#[derive(Debug, Default)]
pub struct StepOutput {
    /// Reports sent, in order.
    pub sent: Vec<Message>,
    /// Views that the agent was using when it sent those reports.
    pub views: Vec<View>,
    /// An event that should only occur as the result of a fault, if there was one.
    pub fault_event: Option<String>,
    /// Log of the agent's decisions, if requested.
    pub trace: Option<Vec<String>>,
}

impl StepOutput {
    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line());
        }
    }
}

/// A host: its agent and its kernel.
#[derive(Clone, Debug)]
pub struct Host {
    /// Index of the host.
    pub index: HostIndex,
    /// Number of half heartbeats that have elapsed on this host.
    pub tick: u64,
    /// Tick of the agent's last step.
    pub last_step_tick: u64,
    /// The running agent, if any.
    pub node: Option<Arc<Node>>,
    /// The kernel.
    pub kernel: Kernel,
    /// Whether the kernel has confirmed a change from this agent, so that the agent knows the
    /// kernel's state.
    pub knows_kernel: bool,
    /// Whether the agent is paused.
    pub paused: bool,
    /// Replies that the kernel sent while the agent was paused, as pairs of change ID and success
    /// flag.
    pub kernel_replies: VecDeque<(u64, bool)>,
    /// The previous agent's checkpoint. Only used while no agent is running.
    pub checkpoint: Option<Box<Checkpoint>>,
    /// The previous agent's incarnation. Only used while no agent is running.
    pub last_incarnation: u64,
    /// For each peer, the reports that it may still acknowledge.
    pub sent: [SentReports; MAX_HOSTS],
}

/// Initial clock value, which is large enough that no timestamp falls before zero.
const ORIGIN_NS: u64 = 1_000_000_000_000;

impl Host {
    /// Creates a host that has never run an agent.
    pub fn new(index: HostIndex) -> Self {
        Host {
            index,
            tick: 0,
            last_step_tick: 0,
            node: None,
            kernel: Kernel::default(),
            knows_kernel: false,
            paused: false,
            kernel_replies: VecDeque::new(),
            checkpoint: None,
            last_incarnation: 0,
            sent: Default::default(),
        }
    }

    /// Current time on the host's clock.
    pub fn now(&self, config: &Config) -> Time {
        Time(ORIGIN_NS + self.tick * config.tick_ns())
    }

    /// Returns the agent if it is running and not paused.
    pub fn active_node(&self) -> Option<&Node> {
        self.node.as_deref().filter(|_| !self.paused)
    }

    /// Applies an event. `received` holds the reports that it delivers, and `tracing` enables the
    /// decision log.
    pub fn handle_event(
        &mut self,
        config: &Config,
        event: HostEvent,
        received: Vec<Message>,
        tracing: bool,
    ) -> Result<StepOutput, Violation> {
        let mut output = StepOutput {
            trace: tracing.then(Vec::new),
            ..StepOutput::default()
        };
        let frame = |host: &mut Host, output: &mut StepOutput, has_frame: bool| match has_frame {
            true => host.feed(config, Input::Frame, output),
            false => Ok(()),
        };
        match event {
            HostEvent::Receive(_, has_frame) => {
                for message in &received {
                    self.receive_grade(config, message, &mut output)?;
                }
                let reports = received
                    .into_iter()
                    .map(|message| self.receive(message))
                    .collect();
                // Delivering the frame before the report would be a separate step, which would send
                // a heartbeat that does not acknowledge the report.
                self.feed(config, Input::ReportsReceived(reports), &mut output)?;
                frame(self, &mut output, has_frame)?;
            }
            HostEvent::Wake(has_frame) => {
                frame(self, &mut output, has_frame)?;
                self.feed(config, Input::Tick, &mut output)?;
            }
            HostEvent::Commit { applied, ok } => self.commit(config, applied, ok, &mut output)?,
            HostEvent::ReadKernelReply => {
                if let Some((change, ok)) = self.kernel_replies.pop_front() {
                    self.feed(config, Input::Committed { change, ok }, &mut output)?;
                }
            }
            HostEvent::Command(drain) => {
                let service = None;
                let command = if drain {
                    Input::Drain { service }
                } else {
                    Input::Resume { service }
                };
                self.feed(config, command, &mut output)?;
            }
            HostEvent::Pause => self.paused = true,
            HostEvent::Continue => self.paused = false,
            HostEvent::Crash(completes) => {
                let node = self.node.take();
                (self.checkpoint, self.last_incarnation) = node.map_or((None, 0), |node| {
                    (node.saved_checkpoint(), node.incarnation())
                });
                self.kernel.queue.truncate(usize::from(completes));
                self.kernel_replies.clear();
                self.knows_kernel = false;
                self.supersede_requests();
            }
            HostEvent::Restart => self.start(config, &mut output)?,
        }
        Ok(output)
    }

    /// Advances the host's clock by half a heartbeat.
    pub fn tick(&mut self, config: &Config) {
        self.tick += 1;
        if self.node.is_none() {
            // A new agent only uses the checkpoint while the lease is valid. The time of the
            // previous agent's last step no longer matters.
            self.last_step_tick = self.tick;
            if self.kernel.queue.is_empty() && self.kernel.lease_until <= self.now(config) {
                self.checkpoint = None;
            }
        }
    }

    /// Returns the incarnations and the peers' reports that the agent or its checkpoint refers to.
    pub fn references(&self) -> Vec<Reference> {
        let mut references = vec![Reference::Incarnation(self.index, self.last_incarnation)];
        let mut add = |host: &str, stamp: Stamp| {
            references.push(match (index_of(host), stamp.seq) {
                (host, 0) => Reference::Incarnation(host, stamp.incarnation),
                (from, _) => Reference::Report(
                    Link {
                        from,
                        to: self.index,
                    },
                    stamp,
                ),
            });
        };
        self.checkpoint
            .iter()
            .for_each(|checkpoint| checkpoint.visit_stamps(&mut add));
        self.node
            .iter()
            .for_each(|node| node.visit_stamps(&mut add));
        references
    }

    /// Applies new numbers; see [`crate::numbering`].
    pub fn renumber(
        &mut self,
        config: &Config,
        numbering: &Numbering,
        view: &dyn Fn(ViewId) -> ViewId,
    ) {
        let me = self.index;
        let rename = |host: &str, stamp: Stamp| match (index_of(host), stamp.seq) {
            (host, 0) => Stamp {
                incarnation: numbering.incarnation(host, stamp.incarnation),
                seq: 0,
            },
            (from, _) => numbering.stamp(Link { from, to: me }, stamp),
        };
        for link in Link::outbound(me, config.hosts) {
            self.sent[usize::from(link.to)].renumber(link, numbering);
        }
        if let Some(node) = self.node.as_mut().map(Arc::make_mut) {
            node.renumber(&rename, view);
            let incarnation = node.incarnation();
            let by_peer = self
                .sent
                .iter_mut()
                .zip(0..)
                .map(|(sent, to)| (name(to), sent.agent_numbers(incarnation)));
            node.renumber_own_reports(&mut by_peer.collect::<Vec<_>>());
        }
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.renumber(name(me), &rename);
        }
        self.last_incarnation = numbering.incarnation(me, self.last_incarnation);
    }

    /// Converts a report to the form in which it travels on one link. A receiver only reads its own
    /// acknowledgement.
    fn send(&mut self, link: Link, mut report: Report) -> Message {
        report.stamp = self.sent[usize::from(link.to)].send(report.stamp);
        report.heard.retain(|host, _| host == name(link.to));
        let grade = self
            .node
            .as_ref()
            .map(|node| node.grade_of(name(self.index)))
            .unwrap_or_default();
        Message {
            link,
            report: Arc::new(report),
            grade,
        }
    }

    /// Passes the sender's grade to the agent if the message is new and changes it.
    fn receive_grade(
        &mut self,
        config: &Config,
        message: &Message,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let Message { report, grade, .. } = message;
        let is_news = self.node.as_ref().is_some_and(|node| {
            let is_stale = node
                .peer_reports()
                .any(|(last, stamp)| last.host == report.host && stamp >= report.stamp);
            !is_stale && node.grade_of(&report.host) != *grade
        });
        if is_news {
            self.feed(config, details(&report.host, *grade), output)
        } else {
            Ok(())
        }
    }

    /// Converts a report that has arrived to the form in which the agent receives it.
    fn receive(&self, Message { link, report, .. }: Message) -> ReceivedReport {
        let sent = &self.sent[usize::from(link.from)];
        let mut received = ReceivedReport::for_receiver(name(self.index), report);
        received.acknowledged = received.acknowledged.map(|ack| sent.translate(ack));
        received
    }

    /// Marks the pending requests as superseded, and invalidates the queued replies by setting
    /// their ID to 0, which no change uses.
    fn supersede_requests(&mut self) {
        self.kernel_replies.iter_mut().for_each(|(id, _)| *id = 0);
        for (_, request) in &mut self.kernel.queue {
            if let KernelRequest::Apply { wanted, .. } = request {
                *wanted = false;
            }
        }
    }

    /// Starts an agent on a host that has none running. The kernel completes all pending requests
    /// before the agent reads its rules.
    fn start(&mut self, config: &Config, output: &mut StepOutput) -> Result<(), Violation> {
        while !self.kernel.queue.is_empty() {
            self.commit(config, true, true, output)?;
        }
        let (mut checkpoint, incarnation) = (
            self.checkpoint.take(),
            std::mem::take(&mut self.last_incarnation),
        );
        if let Some(checkpoint) = &mut checkpoint {
            // Sequence numbers are reserved in blocks of ten thousand, and earlier reports have
            // small numbers.
            checkpoint.seq_limit = 10_000;
        }
        let start = StartParams {
            host: name(self.index).into(),
            mac: [0; 6],
            cluster: config.cluster(),
            timing: config.timing,
            partition: config.partition,
            follow: ConnectionTracking {
                drain_timeout: config.timing.lease,
                ..ConnectionTracking::default()
            },
            incarnation: incarnation + 1,
            leftover: (*self.kernel.holds).clone(),
            lease_until: Some(self.kernel.lease_until),
            checkpoint,
        };
        let mut node = Node::start(start, self.now(config));
        if let Some(rule) = config.mutation {
            node.disable_rule(rule);
        }
        for link in Link::inbound(self.index, config.hosts) {
            node.handle(self.now(config), details(name(link.from), Grade::default()));
        }
        self.last_step_tick = self.tick;
        self.knows_kernel = node.state() != HostState::Joining;
        self.node = Some(Arc::new(node));
        self.run_actions(config, output)?;
        Ok(())
    }

    /// Handles the kernel's oldest request. `applied` specifies whether the kernel applies it, and
    /// `ok` whether it reports success.
    fn commit(
        &mut self,
        config: &Config,
        applied: bool,
        ok: bool,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let Some((_, request)) = self.kernel.queue.pop_front() else {
            return Ok(());
        };
        match request {
            KernelRequest::Renew(until) => {
                self.kernel.lease_until = until;
                if self.active_node().is_some() {
                    self.feed(config, Input::Renewed { until }, output)?;
                }
            }
            KernelRequest::Apply {
                wanted,
                id,
                slices,
                lease_until,
            } => {
                if applied {
                    self.kernel.holds = slices;
                    self.kernel.lease_until = lease_until.unwrap_or_default();
                    self.knows_kernel |= wanted;
                }
                if wanted && self.active_node().is_some() {
                    self.feed(config, Input::Committed { change: id, ok }, output)?;
                } else if wanted && self.node.is_some() {
                    self.kernel_replies.push_back((id, ok));
                }
            }
        }
        Ok(())
    }

    /// Passes an input to the agent, and carries out its actions.
    fn feed(
        &mut self,
        config: &Config,
        input: Input,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let now = self.now(config);
        self.last_step_tick = self.tick;
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if let Some(node) = &mut self.node {
                Arc::make_mut(node).handle(now, input);
            }
            inputs.extend(self.run_actions(config, output)?);
        }
        Ok(())
    }

    /// Carries out the agent's actions and returns the inputs that result from them immediately.
    fn run_actions(
        &mut self,
        config: &Config,
        output: &mut StepOutput,
    ) -> Result<Vec<Input>, Violation> {
        let now = self.now(config);
        let mut inputs = Vec::new();
        while let Some(action) = self
            .node
            .as_mut()
            .and_then(|node| Arc::make_mut(node).poll_action())
        {
            match action {
                Action::Publish { report, to } => {
                    if !inputs.contains(&Input::Sent { at: now }) {
                        inputs.push(Input::Sent { at: now });
                    }
                    let claims = report
                        .claims
                        .get(SERVICE)
                        .is_some_and(|claims| !claims.is_empty());
                    if self.accepts(now) && (!claims || report.state == HostState::Left) {
                        let text =
                            format!("{} sends a report that does not claim it", name(self.index));
                        return Err(Invariant::ClaimsCoverKernel.violated(text));
                    }
                    for link in Link::outbound(self.index, config.hosts) {
                        if !matches!(&to, Recipients::One(host) if host != name(link.to)) {
                            output.sent.push(self.send(link, (*report).clone()));
                        }
                    }
                    output
                        .views
                        .extend(self.node.as_ref().and_then(|node| node.view().cloned()));
                }
                Action::Apply(change) => {
                    output
                        .log(|| format!("requests the slice state: {}", describe_change(&change)));
                    self.supersede_requests();
                    let Change {
                        id,
                        slices,
                        lease_until,
                    } = change;
                    let request = KernelRequest::Apply {
                        wanted: true,
                        id,
                        slices: Arc::new(slices),
                        lease_until,
                    };
                    self.kernel.queue.push_back((self.tick, request));
                }
                Action::Renew { lease_until } => {
                    if lease_until > now + config.timing.lease {
                        let text = format!(
                            "{} renews it for {:?}",
                            name(self.index),
                            lease_until.since(now)
                        );
                        return Err(Invariant::BoundedLease.violated(text));
                    }
                    // An idle kernel renews the lease immediately. A delayed renewal could only
                    // make it accept less traffic.
                    match self.kernel.queue.is_empty() && lease_until >= self.kernel.lease_until {
                        true => {
                            self.kernel.lease_until = lease_until;
                            inputs.push(Input::Renewed { until: lease_until });
                        }
                        false => self
                            .kernel
                            .queue
                            .push_back((self.tick, KernelRequest::Renew(lease_until))),
                    }
                }
                Action::EmitEvent(event) => {
                    output.log(|| format!("{event:?}"));
                    if let Event::LeaseExpired
                    | Event::RenewalFailed
                    | Event::Stalled { .. }
                    | Event::HostDown { .. } = event
                    {
                        output.fault_event = Some(format!("{}: {event:?}", name(self.index)));
                    }
                }
                // The last checkpoint is fetched when the agent crashes.
                Action::SaveCheckpoint(_)
                | Action::RequestConnections { .. }
                | Action::ConfigApplied(_)
                | Action::Stop => {}
            }
        }
        Ok(inputs)
    }

    /// Whether the kernel accepts the slice.
    pub fn accepts(&self, now: Time) -> bool {
        self.kernel.is_active_in(now, |held| held.accepted.clone())
    }

    /// Whether the kernel relays packets of the slice to a host.
    pub fn relays_to(&self, to: HostIndex, now: Time) -> bool {
        self.kernel.is_active_in(now, |held| {
            held.relaying.get(name(to)).cloned().unwrap_or_default()
        })
    }
}

/// Returns the requested state of the slice as a single word.
fn describe_change(change: &Change) -> String {
    let state = change
        .slices
        .get(SERVICE)
        .map(|held| format!("{:?}", held.state(0)));
    state.unwrap_or_else(|| "none".into()).to_lowercase()
}

/// Returns the input that describes a peer of this release.
fn details(peer: &str, grade: Grade) -> Input {
    let details = Box::new(Details {
        protocol: PROTOCOL_VERSION,
        grade,
        ..Details::UNKNOWN
    });
    Input::Details {
        host: peer.into(),
        details,
    }
}
