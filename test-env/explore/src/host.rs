//! Model of a host, consisting of an agent that can crash and restart and a kernel whose state persists.
//!
//! A host's next step depends only on its own state and its input, so [`crate::store`] computes each step only once.

use std::collections::VecDeque;
use std::sync::Arc;

use onemac_core::node::{Action, Change, Checkpoint, Event, Follow, Input, Node, Rename, Start};
use onemac_core::report::{Heard, HostState, Report, Stamp};
use onemac_core::slice_states::{ServiceSlices, SliceStates};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::{View, ViewId};
use serde::Serialize;

use crate::config::{Config, SERVICE, Violation};
use crate::step::{Who, name, other};

/// A request to the kernel.
#[derive(Clone, Debug, Serialize)]
pub enum Work {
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
    pub queue: VecDeque<(u64, Work)>,
}

impl Kernel {
    /// Whether the lease is still valid. A real kernel expires a lease less than half a heartbeat late, which the
    /// safety margin covers, so the model still accepts traffic at the exact time of expiry.
    fn is_open(&self, now: Time) -> bool {
        now <= self.lease_until
    }

    /// Whether the lease is valid and the set selected by `set` contains the slice.
    pub fn open(&self, now: Time, set: impl Fn(&ServiceSlices) -> SliceSet) -> bool {
        self.is_open(now) && self.holds.get(SERVICE).is_some_and(|held| !set(held).is_empty())
    }
}

/// An event that occurs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Happens {
    /// The agent receives this report. The flag is set if another frame arrives too.
    Hear(u32, bool),
    /// The agent's timer fires. The flag is set if a frame arrives first.
    Wake(bool),
    /// The kernel handles its oldest request. The flags specify whether it applies the request and whether it reports
    /// success.
    Commit(bool, bool),
    /// The agent reads a reply that the kernel sent while the agent was paused.
    Answer,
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
    /// Reports are renumbered (see [`crate::store::Store::live`]). If the flag is set, time also advances by half a
    /// heartbeat.
    Pass(u32, bool),
}

/// Output produced by an event on a host.
#[derive(Debug, Default)]
pub struct Made {
    /// Reports sent to the other host, in order.
    pub said: Vec<Report>,
    /// Views that the agent was using when it sent those reports.
    pub views: Vec<View>,
    /// An event that should only occur as the result of a fault, if there was one.
    pub lapse: Option<String>,
    /// Log of the agent's decisions, if requested.
    pub story: Option<Vec<String>>,
}

impl Made {
    fn tell(&mut self, line: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            story.push(line());
        }
    }
}

/// A host: its agent and its kernel.
#[derive(Clone, Debug)]
pub struct Host {
    /// Index of the host.
    pub who: Who,
    /// Number of half heartbeats that have elapsed on this host.
    pub tick: u64,
    /// Tick of the agent's last step.
    pub stirred: u64,
    /// The running agent, if any.
    pub node: Option<Arc<Node>>,
    /// The kernel.
    pub kernel: Kernel,
    /// Whether the kernel has confirmed a change from this agent, so that the agent knows the kernel's state.
    pub knows_kernel: bool,
    /// Whether the agent is paused.
    pub paused: bool,
    /// Replies that the kernel sent while the agent was paused, as pairs of change ID and success flag.
    pub answers: VecDeque<(u64, bool)>,
    /// The previous agent's checkpoint and the highest incarnation so far. Only used while no agent is running.
    pub left: (Option<Box<Checkpoint>>, u64),
}

/// Initial clock value, which is large enough that no timestamp falls before zero.
const ORIGIN_NS: u64 = 1_000_000_000_000;

impl Host {
    /// Creates a host that has never run an agent.
    pub fn new(who: Who) -> Self {
        Host {
            who,
            tick: 0,
            stirred: 0,
            node: None,
            kernel: Kernel::default(),
            knows_kernel: false,
            paused: false,
            answers: VecDeque::new(),
            left: (None, 0),
        }
    }

    /// Current time on the host's clock.
    pub fn now(&self, config: &Config) -> Time {
        Time(ORIGIN_NS + self.tick * config.tick_ns())
    }

    /// Returns the agent if it is running and not paused.
    pub fn awake(&self) -> Option<&Node> {
        self.node.as_deref().filter(|_| !self.paused)
    }

    /// Applies an event. `heard` is the received report, if the event delivers one. `story` enables the decision log.
    pub fn happens(
        &mut self,
        config: &Config,
        what: Happens,
        heard: Option<Arc<Report>>,
        story: bool,
    ) -> Result<Made, Violation> {
        let mut made = Made { story: story.then(Vec::new), ..Made::default() };
        let frame = |host: &mut Host, made: &mut Made, there: bool| match there {
            true => host.feed(config, Input::Frame, made),
            false => Ok(()),
        };
        match what {
            Happens::Hear(_, there) => {
                let heard = heard.into_iter().map(|report| Heard::by(name(self.who), report));
                // Delivering the frame before the report would be a separate step, which would send a heartbeat that
                // does not acknowledge the report.
                self.feed(config, Input::Heard(heard.collect()), &mut made)?;
                frame(self, &mut made, there)?;
            }
            Happens::Wake(there) => {
                frame(self, &mut made, there)?;
                self.feed(config, Input::Tick, &mut made)?;
            }
            Happens::Commit(done, ok) => self.commit(config, done, ok, &mut made)?,
            Happens::Answer => {
                if let Some((change, ok)) = self.answers.pop_front() {
                    self.feed(config, Input::Committed { change, ok }, &mut made)?;
                }
            }
            Happens::Command(drain) => {
                let service = None;
                let command = if drain { Input::Drain { service } } else { Input::Resume { service } };
                self.feed(config, command, &mut made)?;
            }
            Happens::Pause => self.paused = true,
            Happens::Continue => self.paused = false,
            Happens::Crash(goes_on) => {
                let node = self.node.take();
                self.left = node.map_or((None, 0), |node| (node.saved_checkpoint(), node.incarnation()));
                self.kernel.queue.truncate(usize::from(goes_on));
                self.answers.clear();
                self.knows_kernel = false;
                self.want_nothing();
            }
            Happens::Restart => self.start(config, &mut made)?,
            Happens::Pass(_, false) => {}
            Happens::Pass(_, true) => {
                self.tick += 1;
                if self.node.is_none() {
                    // A new agent only uses the checkpoint while the lease is valid. The time of the previous agent's
                    // last step no longer matters.
                    self.stirred = self.tick;
                    if self.kernel.queue.is_empty() && self.kernel.lease_until <= self.now(config) {
                        self.left.0 = None;
                    }
                }
            }
        }
        Ok(made)
    }

    /// Renumbers reports; see [`crate::store::Store::live`].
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
    fn want_nothing(&mut self) {
        self.answers.iter_mut().for_each(|(id, _)| *id = 0);
        for (_, work) in &mut self.kernel.queue {
            if let Work::Apply { wanted, .. } = work {
                *wanted = false;
            }
        }
    }

    /// Starts an agent on a host that has none running. The kernel completes all pending requests before the agent
    /// reads its rules.
    fn start(&mut self, config: &Config, made: &mut Made) -> Result<(), Violation> {
        while !self.kernel.queue.is_empty() {
            self.commit(config, true, true, made)?;
        }
        let (mut checkpoint, incarnation) = std::mem::take(&mut self.left);
        if let Some(checkpoint) = &mut checkpoint {
            // Sequence numbers are reserved in blocks of ten thousand, and earlier reports have small numbers.
            checkpoint.seq_limit = 10_000;
        }
        let start = Start {
            host: name(self.who).into(),
            mac: [0; 6],
            cluster: config.cluster(),
            timing: config.timing,
            partition: config.partition,
            follow: Follow { drain_timeout: config.timing.lease, ..Follow::default() },
            incarnation: incarnation + 1,
            leftover: (*self.kernel.holds).clone(),
            lease_until: Some(self.kernel.lease_until),
            checkpoint,
        };
        let mut node = Node::start(start, self.now(config));
        if let Some(rule) = config.mutation {
            node.break_rule(rule);
        }
        let more = node.more();
        node.handle(self.now(config), Input::More { host: name(other(self.who)).into(), more });
        self.stirred = self.tick;
        self.knows_kernel = node.state() != HostState::Joining;
        self.node = Some(Arc::new(node));
        self.obey(config, made)?;
        Ok(())
    }

    /// Handles the kernel's oldest request. `done` specifies whether the kernel applies it, and `ok` whether it reports
    /// success.
    fn commit(&mut self, config: &Config, done: bool, ok: bool, made: &mut Made) -> Result<(), Violation> {
        let Some((_, work)) = self.kernel.queue.pop_front() else { return Ok(()) };
        match work {
            Work::Renew(until) => {
                self.kernel.lease_until = until;
                if self.awake().is_some() {
                    self.feed(config, Input::Renewed { until }, made)?;
                }
            }
            Work::Apply { wanted, id, slices, lease_until } => {
                if done {
                    self.kernel.holds = slices;
                    self.kernel.lease_until = lease_until.unwrap_or_default();
                    self.knows_kernel |= wanted;
                }
                if wanted && self.awake().is_some() {
                    self.feed(config, Input::Committed { change: id, ok }, made)?;
                } else if wanted && self.node.is_some() {
                    self.answers.push_back((id, ok));
                }
            }
        }
        Ok(())
    }

    /// Passes an input to the agent, and carries out its actions.
    fn feed(&mut self, config: &Config, input: Input, made: &mut Made) -> Result<(), Violation> {
        let now = self.now(config);
        self.stirred = self.tick;
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if let Some(node) = &mut self.node {
                Arc::make_mut(node).handle(now, input);
            }
            inputs.extend(self.obey(config, made)?);
        }
        Ok(())
    }

    /// Carries out the agent's actions and returns the inputs that result from them immediately.
    fn obey(&mut self, config: &Config, made: &mut Made) -> Result<Vec<Input>, Violation> {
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
                        return Err(Violation { promise: "words cover deeds", text });
                    }
                    made.said.push(*report);
                    made.views.extend(self.node.as_ref().and_then(|node| node.view().cloned()));
                }
                Action::Apply(change) => {
                    made.tell(|| format!("asks its kernel for {}", told(&change)));
                    self.want_nothing();
                    let Change { id, slices, lease_until } = change;
                    let work = Work::Apply { wanted: true, id, slices: Arc::new(slices), lease_until };
                    self.kernel.queue.push_back((self.tick, work));
                }
                Action::Renew { lease_until } => {
                    if lease_until > now + config.timing.lease {
                        let promise = "no lease is longer than a lease";
                        return Err(Violation { promise, text: name(self.who).into() });
                    }
                    // An idle kernel renews the lease immediately. A delayed renewal could only make it accept less
                    // traffic.
                    match self.kernel.queue.is_empty() && lease_until >= self.kernel.lease_until {
                        true => {
                            self.kernel.lease_until = lease_until;
                            learns.push(Input::Renewed { until: lease_until });
                        }
                        false => self.kernel.queue.push_back((self.tick, Work::Renew(lease_until))),
                    }
                }
                Action::Note(event) => {
                    made.tell(|| format!("{event:?}"));
                    if let Event::LeaseLapsed
                    | Event::Unrenewed
                    | Event::Stalled { .. }
                    | Event::HostGone { .. } = event
                    {
                        made.lapse = Some(format!("{}: {event:?}", name(self.who)));
                    }
                }
                // The last checkpoint is fetched when the agent crashes.
                Action::SaveCheckpoint(_)
                | Action::AskForConnections { .. }
                | Action::DefinitionInForce(_)
                | Action::Stop => {}
            }
        }
        Ok(learns)
    }

    /// Whether the kernel accepts the slice.
    pub fn accepts(&self, now: Time) -> bool {
        self.kernel.open(now, |held| held.accepted.clone())
    }

    /// Whether the kernel relays packets of the slice to the other host.
    pub fn sends_on(&self, now: Time) -> bool {
        self.kernel.open(now, |held| held.relaying.get(name(other(self.who))).cloned().unwrap_or_default())
    }
}

/// Returns the requested state of the slice as a single word.
fn told(change: &Change) -> String {
    let state = change.slices.get(SERVICE).map(|held| format!("{:?}", held.state(0)));
    state.unwrap_or_else(|| "nothing".into()).to_lowercase()
}
