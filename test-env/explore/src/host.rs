//! Model of a host, consisting of an agent that can crash and restart and a kernel whose state persists.
//!
//! A host's next step depends only on its own state and its input, so [`crate::store`] computes each step only once.

use std::collections::VecDeque;
use std::sync::Arc;

use onemac_core::node::{
    Action, Change, Checkpoint, ConnectionTracking, Event, Input, Node, Rename, StartParams,
};
use onemac_core::report::{HostState, ReceivedReport, Report, Stamp};
use onemac_core::slice_states::{ServiceSlices, SliceStates};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::{View, ViewId};
use serde::Serialize;

use crate::config::{Config, SERVICE, Violation};
use crate::step::{HostIndex, name, other};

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
    /// Whether the lease is still valid. A real kernel expires a lease less than half a heartbeat late, which the
    /// safety margin covers, so the model still accepts traffic at the exact time of expiry.
    fn is_lease_valid(&self, now: Time) -> bool {
        now <= self.lease_until
    }

    /// Whether the lease is valid and the set selected by `set` contains the slice.
    pub fn is_active_in(&self, now: Time, set: impl Fn(&ServiceSlices) -> SliceSet) -> bool {
        self.is_lease_valid(now) && self.holds.get(SERVICE).is_some_and(|held| !set(held).is_empty())
    }
}

/// An event that occurs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HostEvent {
    /// The agent receives this report. The flag is set if another frame arrives too.
    Receive(u32, bool),
    /// The agent's timer fires. The flag is set if a frame arrives first.
    Wake(bool),
    /// The kernel handles its oldest request. The flags specify whether it applies the request and whether it reports
    /// success.
    Commit(bool, bool),
    /// The agent reads a reply that the kernel sent while the agent was paused.
    ReadKernelReply,
    /// The operator drains the host, or resumes it.
    Command(bool),
    /// The agent is paused.
    Pause,
    /// The agent resumes after a pause.
    Continue,
    /// The agent crashes. The flag specifies whether the kernel still completes the pending requests.
    Crash(bool),
    /// An agent is started.
    Restart,
    /// Reports are renumbered (see `Store::live`). If the flag is set, time also advances by half a
    /// heartbeat.
    Advance(u32, bool),
}

/// Output produced by an event on a host.
#[derive(Debug, Default)]
pub struct StepOutput {
    /// Reports sent to the other host, in order.
    pub sent: Vec<Report>,
    /// Views that the agent was using when it sent those reports.
    pub views: Vec<View>,
    /// An event that should only occur as the result of a fault, if there was one.
    pub fault_event: Option<String>,
    /// Log of the agent's decisions, if requested.
    pub trace: Option<Vec<String>>,
}

impl StepOutput {
    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(story) = &mut self.trace {
            story.push(line());
        }
    }
}

/// A host: its agent and its kernel.
#[derive(Clone, Debug)]
pub struct Host {
    /// Index of the host.
    pub who: HostIndex,
    /// Number of half heartbeats that have elapsed on this host.
    pub tick: u64,
    /// Tick of the agent's last step.
    pub last_step_tick: u64,
    /// The running agent, if any.
    pub node: Option<Arc<Node>>,
    /// The kernel.
    pub kernel: Kernel,
    /// Whether the kernel has confirmed a change from this agent, so that the agent knows the kernel's state.
    pub knows_kernel: bool,
    /// Whether the agent is paused.
    pub paused: bool,
    /// Replies that the kernel sent while the agent was paused, as pairs of change ID and success flag.
    pub kernel_replies: VecDeque<(u64, bool)>,
    /// The previous agent's checkpoint and the highest incarnation so far. Only used while no agent is running.
    pub left: (Option<Box<Checkpoint>>, u64),
}

/// Initial clock value, which is large enough that no timestamp falls before zero.
const ORIGIN_NS: u64 = 1_000_000_000_000;

impl Host {
    /// Creates a host that has never run an agent.
    pub fn new(who: HostIndex) -> Self {
        Host {
            who,
            tick: 0,
            last_step_tick: 0,
            node: None,
            kernel: Kernel::default(),
            knows_kernel: false,
            paused: false,
            kernel_replies: VecDeque::new(),
            left: (None, 0),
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

    /// Applies an event. `heard` is the received report, if the event delivers one. `story` enables the decision log.
    pub fn handle_event(
        &mut self,
        config: &Config,
        what: HostEvent,
        heard: Option<Arc<Report>>,
        story: bool,
    ) -> Result<StepOutput, Violation> {
        let mut made = StepOutput { trace: story.then(Vec::new), ..StepOutput::default() };
        let frame = |host: &mut Host, made: &mut StepOutput, there: bool| match there {
            true => host.feed(config, Input::Frame, made),
            false => Ok(()),
        };
        match what {
            HostEvent::Receive(_, there) => {
                let heard =
                    heard.into_iter().map(|report| ReceivedReport::for_receiver(name(self.who), report));
                // Delivering the frame before the report would be a separate step, which would send a heartbeat that
                // does not acknowledge the report.
                self.feed(config, Input::ReportsReceived(heard.collect()), &mut made)?;
                frame(self, &mut made, there)?;
            }
            HostEvent::Wake(there) => {
                frame(self, &mut made, there)?;
                self.feed(config, Input::Tick, &mut made)?;
            }
            HostEvent::Commit(done, ok) => self.commit(config, done, ok, &mut made)?,
            HostEvent::ReadKernelReply => {
                if let Some((change, ok)) = self.kernel_replies.pop_front() {
                    self.feed(config, Input::Committed { change, ok }, &mut made)?;
                }
            }
            HostEvent::Command(drain) => {
                let service = None;
                let command = if drain { Input::Drain { service } } else { Input::Resume { service } };
                self.feed(config, command, &mut made)?;
            }
            HostEvent::Pause => self.paused = true,
            HostEvent::Continue => self.paused = false,
            HostEvent::Crash(goes_on) => {
                let node = self.node.take();
                self.left = node.map_or((None, 0), |node| (node.saved_checkpoint(), node.incarnation()));
                self.kernel.queue.truncate(usize::from(goes_on));
                self.kernel_replies.clear();
                self.knows_kernel = false;
                self.supersede_requests();
            }
            HostEvent::Restart => self.start(config, &mut made)?,
            HostEvent::Advance(_, false) => {}
            HostEvent::Advance(_, true) => {
                self.tick += 1;
                if self.node.is_none() {
                    // A new agent only uses the checkpoint while the lease is valid. The time of the previous agent's
                    // last step no longer matters.
                    self.last_step_tick = self.tick;
                    if self.kernel.queue.is_empty() && self.kernel.lease_until <= self.now(config) {
                        self.left.0 = None;
                    }
                }
            }
        }
        Ok(made)
    }

    /// Renumbers reports; see `Store::live`.
    pub fn renumber(&mut self, rename: Rename<'_>, view: &dyn Fn(ViewId) -> ViewId) {
        if let Some(node) = &mut self.node {
            Arc::make_mut(node).renumber(rename, view);
        }
        let (checkpoint, incarnation) = &mut self.left;
        if let Some(checkpoint) = checkpoint {
            checkpoint.renumber(name(self.who), rename);
        }
        *incarnation = rename(name(self.who), Stamp { incarnation: *incarnation, seq: 0 }).incarnation;
    }

    /// Marks the pending requests as superseded, and invalidates the queued replies by setting their ID to 0, which no
    /// change uses.
    fn supersede_requests(&mut self) {
        self.kernel_replies.iter_mut().for_each(|(id, _)| *id = 0);
        for (_, work) in &mut self.kernel.queue {
            if let KernelRequest::Apply { wanted, .. } = work {
                *wanted = false;
            }
        }
    }

    /// Starts an agent on a host that has none running. The kernel completes all pending requests before the agent
    /// reads its rules.
    fn start(&mut self, config: &Config, made: &mut StepOutput) -> Result<(), Violation> {
        while !self.kernel.queue.is_empty() {
            self.commit(config, true, true, made)?;
        }
        let (mut checkpoint, incarnation) = std::mem::take(&mut self.left);
        if let Some(checkpoint) = &mut checkpoint {
            // Sequence numbers are reserved in blocks of ten thousand, and earlier reports have small numbers.
            checkpoint.seq_limit = 10_000;
        }
        let start = StartParams {
            host: name(self.who).into(),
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
        let more = node.report_extension();
        node.handle(self.now(config), Input::ReportExtension { host: name(other(self.who)).into(), more });
        self.last_step_tick = self.tick;
        self.knows_kernel = node.state() != HostState::Joining;
        self.node = Some(Arc::new(node));
        self.run_actions(config, made)?;
        Ok(())
    }

    /// Handles the kernel's oldest request. `done` specifies whether the kernel applies it, and `ok` whether it reports
    /// success.
    fn commit(
        &mut self,
        config: &Config,
        done: bool,
        ok: bool,
        made: &mut StepOutput,
    ) -> Result<(), Violation> {
        let Some((_, work)) = self.kernel.queue.pop_front() else { return Ok(()) };
        match work {
            KernelRequest::Renew(until) => {
                self.kernel.lease_until = until;
                if self.active_node().is_some() {
                    self.feed(config, Input::Renewed { until }, made)?;
                }
            }
            KernelRequest::Apply { wanted, id, slices, lease_until } => {
                if done {
                    self.kernel.holds = slices;
                    self.kernel.lease_until = lease_until.unwrap_or_default();
                    self.knows_kernel |= wanted;
                }
                if wanted && self.active_node().is_some() {
                    self.feed(config, Input::Committed { change: id, ok }, made)?;
                } else if wanted && self.node.is_some() {
                    self.kernel_replies.push_back((id, ok));
                }
            }
        }
        Ok(())
    }

    /// Passes an input to the agent, and carries out its actions.
    fn feed(&mut self, config: &Config, input: Input, made: &mut StepOutput) -> Result<(), Violation> {
        let now = self.now(config);
        self.last_step_tick = self.tick;
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if let Some(node) = &mut self.node {
                Arc::make_mut(node).handle(now, input);
            }
            inputs.extend(self.run_actions(config, made)?);
        }
        Ok(())
    }

    /// Carries out the agent's actions and returns the inputs that result from them immediately.
    fn run_actions(&mut self, config: &Config, made: &mut StepOutput) -> Result<Vec<Input>, Violation> {
        let now = self.now(config);
        let mut learns = Vec::new();
        while let Some(action) = self.node.as_mut().and_then(|node| Arc::make_mut(node).poll_action()) {
            match action {
                Action::Publish { report, .. } => {
                    if !learns.contains(&Input::Sent { at: now }) {
                        learns.push(Input::Sent { at: now });
                    }
                    let says = report.claims.get(SERVICE).is_some_and(|claims| !claims.is_empty());
                    if self.accepts(now) && (!says || report.state == HostState::Left) {
                        let text = format!("{} does not say that it accepts", name(self.who));
                        return Err(Violation { invariant: "words cover deeds", text });
                    }
                    made.sent.push(*report);
                    made.views.extend(self.node.as_ref().and_then(|node| node.view().cloned()));
                }
                Action::Apply(change) => {
                    made.log(|| format!("asks its kernel for {}", describe_change(&change)));
                    self.supersede_requests();
                    let Change { id, slices, lease_until } = change;
                    let work =
                        KernelRequest::Apply { wanted: true, id, slices: Arc::new(slices), lease_until };
                    self.kernel.queue.push_back((self.tick, work));
                }
                Action::Renew { lease_until } => {
                    if lease_until > now + config.timing.lease {
                        let invariant = "no lease is longer than a lease";
                        return Err(Violation { invariant, text: name(self.who).into() });
                    }
                    // An idle kernel renews the lease immediately. A delayed renewal could only make it accept less
                    // traffic.
                    match self.kernel.queue.is_empty() && lease_until >= self.kernel.lease_until {
                        true => {
                            self.kernel.lease_until = lease_until;
                            learns.push(Input::Renewed { until: lease_until });
                        }
                        false => self.kernel.queue.push_back((self.tick, KernelRequest::Renew(lease_until))),
                    }
                }
                Action::EmitEvent(event) => {
                    made.log(|| format!("{event:?}"));
                    if let Event::LeaseExpired
                    | Event::RenewalFailed
                    | Event::Stalled { .. }
                    | Event::HostDown { .. } = event
                    {
                        made.fault_event = Some(format!("{}: {event:?}", name(self.who)));
                    }
                }
                // The last checkpoint is fetched when the agent crashes.
                Action::SaveCheckpoint(_)
                | Action::RequestConnections { .. }
                | Action::ConfigApplied(_)
                | Action::Stop => {}
            }
        }
        Ok(learns)
    }

    /// Whether the kernel accepts the slice.
    pub fn accepts(&self, now: Time) -> bool {
        self.kernel.is_active_in(now, |held| held.accepted.clone())
    }

    /// Whether the kernel relays packets of the slice to the other host.
    pub fn relays(&self, now: Time) -> bool {
        self.kernel
            .is_active_in(now, |held| held.relaying.get(name(other(self.who))).cloned().unwrap_or_default())
    }
}

/// Returns the requested state of the slice as a single word.
fn describe_change(change: &Change) -> String {
    let state = change.slices.get(SERVICE).map(|held| format!("{:?}", held.state(0)));
    state.unwrap_or_else(|| "nothing".into()).to_lowercase()
}
