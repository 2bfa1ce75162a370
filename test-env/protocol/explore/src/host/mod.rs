//! Model of a host, consisting of an agent that can crash and restart and a kernel whose state
//! persists.
//!
//! A host's next step depends only on its own state and its input, so [`crate::store`] computes
//! each step only once.

mod actions;

use std::collections::VecDeque;
use std::sync::Arc;

use onemac_core::grade::Grade;
use onemac_core::node::{Checkpoint, ConnectionTracking, Input, Node, StartParams};
use onemac_core::report::{
    Claims, Details, HostState, PROTOCOL_VERSION, ReceivedReport, Report, Stamp,
};
use onemac_core::slice_states::{ServiceSlices, SliceStates};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_core::view::{View, ViewId};
use serde::Serialize;

use crate::config::{Config, SERVICE};
use crate::invariants::Violation;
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
        is_latest: bool,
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
    pub installed: Arc<SliceStates>,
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
                .installed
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
    /// The operator drains the host.
    Drain,
    /// The operator resumes the host.
    Resume,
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
    pub is_paused: bool,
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
            is_paused: false,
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
        if self.is_paused {
            None
        } else {
            self.node.as_deref()
        }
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

        match event {
            HostEvent::Receive(_, has_frame) => {
                self.receive_batch(config, received, has_frame, &mut output)?
            }
            HostEvent::Wake(has_frame) => {
                if has_frame {
                    self.feed(config, Input::Frame, &mut output)?;
                }
                self.feed(config, Input::Tick, &mut output)?;
            }

            HostEvent::Commit { applied, ok } => self.commit(config, applied, ok, &mut output)?,
            HostEvent::ReadKernelReply => {
                if let Some((change, ok)) = self.kernel_replies.pop_front() {
                    self.feed(config, Input::Committed { change, ok }, &mut output)?;
                }
            }

            HostEvent::Drain => self.feed(config, Input::Drain { service: None }, &mut output)?,
            HostEvent::Resume => self.feed(config, Input::Resume { service: None }, &mut output)?,
            HostEvent::Pause => self.is_paused = true,
            HostEvent::Continue => self.is_paused = false,
            HostEvent::Crash(completes_request) => self.crash(completes_request),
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
            let from = index_of(host);
            let to = self.index;
            references.push(match stamp.seq {
                0 => Reference::Incarnation(from, stamp.incarnation),
                _ => Reference::Report(Link { from, to }, stamp),
            });
        };

        if let Some(checkpoint) = &self.checkpoint {
            checkpoint.visit_stamps(&mut add);
        }
        if let Some(node) = &self.node {
            node.visit_stamps(&mut add);
        }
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

    fn receive_batch(
        &mut self,
        config: &Config,
        messages: Vec<Message>,
        has_frame: bool,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        for message in &messages {
            self.receive_grade(config, message, output)?;
        }

        let reports = messages.into_iter().map(|it| self.receive(it)).collect();
        self.feed(config, Input::ReportsReceived(reports), output)?;

        // Delivering the frame before the report would be a separate step, which would send a
        // heartbeat that does not acknowledge the report.
        if has_frame {
            self.feed(config, Input::Frame, output)?;
        }
        Ok(())
    }

    /// Passes the sender's grade to the agent if the message is new and changes it.
    fn receive_grade(
        &mut self,
        config: &Config,
        message: &Message,
        output: &mut StepOutput,
    ) -> Result<(), Violation> {
        let Message { report, grade, .. } = message;
        let Some(node) = &self.node else {
            return Ok(());
        };

        let is_stale = node
            .peer_reports()
            .any(|(last, stamp)| last.host == report.host && stamp >= report.stamp);
        if !is_stale && node.grade_of(&report.host) != *grade {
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

    fn crash(&mut self, completes_request: bool) {
        if let Some(node) = self.node.take() {
            self.checkpoint = node.saved_checkpoint();
            self.last_incarnation = node.incarnation();
        }

        self.kernel.queue.truncate(usize::from(completes_request));
        self.kernel_replies.clear();
        self.knows_kernel = false;
        self.supersede_requests();
    }

    /// Marks the pending requests as superseded, and invalidates the queued replies by setting
    /// their ID to 0, which no change uses.
    fn supersede_requests(&mut self) {
        self.kernel_replies.iter_mut().for_each(|(id, _)| *id = 0);
        for (_, request) in &mut self.kernel.queue {
            if let KernelRequest::Apply { is_latest, .. } = request {
                *is_latest = false;
            }
        }
    }

    /// Starts an agent on a host that has none running. The kernel completes all pending requests
    /// before the agent reads its rules.
    fn start(&mut self, config: &Config, output: &mut StepOutput) -> Result<(), Violation> {
        while !self.kernel.queue.is_empty() {
            self.commit(config, true, true, output)?;
        }

        let mut node = Node::start(self.take_start_params(config), self.now(config));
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

    fn take_start_params(&mut self, config: &Config) -> StartParams {
        let incarnation = std::mem::take(&mut self.last_incarnation);
        let mut checkpoint = self.checkpoint.take();
        if let Some(checkpoint) = &mut checkpoint {
            // Sequence numbers are reserved in blocks of ten thousand, and earlier reports have
            // small numbers.
            checkpoint.seq_limit = 10_000;
        }

        StartParams {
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
            leftover: (*self.kernel.installed).clone(),
            lease_until: Some(self.kernel.lease_until),
            checkpoint,
        }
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
                is_latest,
                id,
                slices,
                lease_until,
            } => {
                if applied {
                    self.kernel.installed = slices;
                    self.kernel.lease_until = lease_until.unwrap_or_default();
                    self.knows_kernel |= is_latest;
                }

                if is_latest && self.active_node().is_some() {
                    self.feed(config, Input::Committed { change: id, ok }, output)?;
                } else if is_latest && self.node.is_some() {
                    self.kernel_replies.push_back((id, ok));
                }
            }
        }
        Ok(())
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

/// Returns whether the claims include the model's only slice.
pub(crate) fn includes_slice(claims: &Claims) -> bool {
    claims.get(SERVICE).is_some_and(|slices| !slices.is_empty())
}
