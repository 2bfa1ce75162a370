//! A simulated host. Its agent can exit and restart, while its kernel state persists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use onemac_config::Definition;
use onemac_core::connection_lists::ConnectionLists;
use onemac_core::node::{Checkpoint, Input, Node, Start};
use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::sight::Sight;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::definitions::{Definitions, History, Kept, Named};
use onemac_decisions::frames::Frames;
use onemac_decisions::message::VERSION;
use onemac_decisions::operator::Decided;

use super::probes::Seen;
use super::{Event, Moved, World};
use crate::clock::{At, Clock, MS, nanos};
use crate::config::slowest;
use crate::dice::Dice;
use crate::fault::Incarnation;
use crate::files::{ODD, OLD_SECRET, SECRET};
use crate::kernel::{Holds, Kernel, Work};
use crate::mask::Mask;
use crate::name::name;
use crate::network::{Damage, Datagram, Newest};

/// Delay before a failed checkpoint write is retried.
const KEEP_AGAIN: At = 1000 * MS;

/// The files that an agent leaves in its run directory, besides the checkpoint.
#[derive(Default)]
struct RunFiles {
    /// The active configuration, or `None` if the agent has cleaned up everything it created.
    in_force: Option<Named>,
    kept: Kept,
    decided: Decided,
}

/// State of a host. The agent's part of it is lost when the agent crashes.
#[derive(Default)]
pub struct Host {
    /// Clock of the host.
    pub clock: Clock,
    /// Kernel of the host.
    pub kernel: Kernel,
    /// The running agent, if any.
    pub node: Option<Agent>,
    /// Sequence number of the current or most recent agent.
    pub agent: u64,
    /// When the agent started. The transport rejects earlier reports as replays.
    pub(super) began: At,
    /// Whether the kernel has applied this agent's first request, which clears the previous slice states.
    pub emptied: bool,
    /// Time until which the agent is paused.
    pub paused_until: At,
    /// Time of the agent's last heartbeat, on the host's clock.
    pub last_sent: Time,
    /// Number of active faults that prevent the host from receiving anything.
    pub deaf: u32,
    /// Number of active faults that prevent the host's datagrams and frames from being delivered.
    pub mute: u32,
    /// Number of active faults that prevent client frames from reaching the host.
    pub unreached: u32,
    /// Number of active faults that prevent other hosts' messages from reaching the service interface, while they still
    /// arrive by other paths.
    pub off_the_wire: u32,
    /// Number of active faults that prevent IPv6 client frames from reaching the host.
    pub unreached6: u32,
    /// Number of active faults that prevent the host's delivery probes from reaching any other host.
    pub muffled: u32,
    /// Time since which the host's replies to clients have been lost.
    pub answers_vanish: Option<At>,
    /// Whether the agent knows of a machine that already responds for the VIP.
    pub(super) is_answered: bool,
    /// Hosts that are unknown to the agent's socket. It neither sends datagrams to them nor reads datagrams from them.
    pub(super) unknown: Vec<usize>,
    run_files: RunFiles,
    /// Time of the last delivery probe from each host.
    pub(super) seen: Seen,
    /// The probe results that were last passed to the agent.
    pub(super) sight: Sight,
    /// Number of active faults that make each service's health check fail.
    pub ill: Vec<u32>,
    /// Whether the service interface has no carrier.
    pub unplugged: bool,
    pub(super) plugs: u32,
    /// Earliest time at which the agent is notified of the next frame on its service interface.
    frames_from: At,
    /// Time until which checkpoint writes fail.
    pub no_checkpoint_until: At,
    /// Whether the last checkpoint could not be written.
    pub(super) forgetful: bool,
    /// Number of the config file on the host's disk.
    pub file: u8,
    /// Whether the agent is replacing itself, in which case a new configuration has to wait.
    pub(super) restarting: bool,
    /// Protocol version of the binary.
    pub version: u8,
    /// Whether the agent runs with a configuration that differs from the cluster's.
    pub other_definition: bool,
    pub(super) wake: Option<At>,
    /// Time until which frames are buffered so that they can be read in one batch.
    pub(super) rests_until: At,
    /// Packets waiting to be read by the agent.
    pub(super) socket: Vec<Datagram>,
    /// Kernel replies and frame notifications that arrived while the agent was paused.
    pub(super) answers: Vec<Input>,
    pub(super) kernel_goes_on: bool,
    pub(super) kernel_turn: u64,
    /// Sequence numbers of the other hosts' agents, as known to this agent.
    pub(super) agents: BTreeMap<usize, u64>,
    /// Inbound and outbound impairments of the host's switch port.
    pub port: (Damage, Damage),
    /// Whether a client on a network without a router is in the ARP table.
    pub(super) knows_neighbour: bool,
    /// The config's generation on the host's disk.
    history: History,
    /// Whether the secret on the host's disk is outdated, and whether the running agent is using an outdated secret.
    pub(super) has_old_secret: bool,
    pub(super) uses_old_secret: bool,
    /// For each peer, the earliest time at which the agent is notified again that its datagrams fail authentication.
    pub(super) unauthenticated_from: BTreeMap<usize, At>,
    /// Time at which each of this host's reports was sent.
    pub(super) said: BTreeMap<Stamp, At>,
    /// The newest report from each host that has been passed to the core.
    pub(super) given: BTreeMap<usize, Arc<Report>>,
    /// Connection lists received from other hosts.
    pub(super) lists: ConnectionLists<Newest>,
    /// Hosts that the agent has seen go down and that have not come back.
    pub(super) gone: BTreeSet<usize>,
    /// Slices whose connections were lost with a failed host, as far as the agent could know.
    pub(super) orphaned: Mask,
    /// When this agent learned of the most recent of those failures.
    pub(super) deaths_known_since: At,
    /// The previous agent's checkpoint.
    pub(super) checkpoint: Option<Box<Checkpoint>>,
    pub(super) greatest_incarnation: u64,
}

impl Host {
    pub(super) fn new(dice: &mut Dice, drift_ppm: u64) -> Self {
        let fast_ppm = dice.roll(2 * drift_ppm + 1) as i64 - drift_ppm as i64;
        let origin = dice.between(1_000, 1_000_000) * MS;
        Host {
            clock: Clock { origin, fast_ppm },
            kernel: Kernel { late: dice.roll(11) * MS, slow_ms: 3, ..Kernel::default() },
            kernel_goes_on: true,
            version: VERSION,
            ..Host::default()
        }
    }

    /// Returns whether client packets reach the host.
    pub fn is_reached(&self) -> bool {
        self.deaf == 0 && self.unreached == 0 && !self.unplugged
    }

    /// Returns whether some clients cannot reach the host or do not receive its replies.
    pub fn is_useless(&self) -> bool {
        !self.is_reached() || self.unreached6 > 0 || self.mute > 0 || self.answers_vanish.is_some()
    }

    /// Whether the agent is handing its slices over.
    pub fn is_leaving(&self) -> bool {
        self.node.as_ref().is_some_and(|n| n.state() == HostState::Leaving)
    }

    /// Removes the previous agent's checkpoint and the operator overrides that it saved for its successor.
    pub(super) fn forget(&mut self) {
        (self.checkpoint, self.run_files.decided) = (None, Decided::default());
    }

    /// Returns whether an agent is running and not paused.
    pub fn awake(&self, now: At) -> bool {
        self.node.is_some() && self.paused_until <= now
    }
}

impl World {
    /// Starts an agent, unless one is already running.
    pub fn start(&mut self, host: usize, kind: Incarnation) {
        if self.hosts[host].node.is_some() {
            return;
        }
        let file = self.file(if kind == Incarnation::OtherDefinition { ODD } else { self.hosts[host].file });
        let run_files = std::mem::take(&mut self.hosts[host].run_files);
        let RunFiles { in_force, kept, decided } =
            if kind == Incarnation::Same { run_files } else { RunFiles::default() };
        // After a crash, the active configuration stays in effect and the file is loaded as if by a reload.
        let in_force =
            in_force.filter(|_| !self.hosts[host].other_definition).unwrap_or_else(|| file.clone());
        let Some(me) = in_force.definition.host(&name(host)).cloned() else { return };
        let unread = Some(file).filter(|file| file.whole != in_force.whole);
        let kept = Kept { history: Some(self.hosts[host].history), ..kept };
        let definitions = Definitions::new(in_force, SECRET, me, String::new(), kept);
        self.tell(|| format!("{} starts", name(host)));
        self.kernel_finishes(host);
        if kind != Incarnation::Same {
            self.observer.ends(host);
        }
        let h = &mut self.hosts[host];
        h.restarting = false;
        h.agent += 1;
        h.agents.clear();
        h.began = self.now;
        let incarnation = match kind {
            Incarnation::Earlier => (h.greatest_incarnation / 2).max(1) + h.agent,
            Incarnation::Later | Incarnation::OtherDefinition | Incarnation::Same => {
                h.greatest_incarnation + 1000
            }
        };
        h.greatest_incarnation = h.greatest_incarnation.max(incarnation);
        let now = h.clock.read(self.now);
        let c = &self.config;
        let start = Start {
            incarnation,
            leftover: h.kernel.holds.told.clone(),
            lease_until: Some(h.kernel.lease_until),
            // If checkpoint writes are currently failing, the stored checkpoint may be older than the last report.
            checkpoint: h
                .checkpoint
                .take()
                .filter(|_| kind == Incarnation::Same && self.now >= h.no_checkpoint_until),
            ..definitions.start()
        };
        let mut node = Node::start(start, now);
        if let Some(rule) = c.mutation {
            node.break_rule(rule);
        }
        let run = ((host as u64) << 32 | h.agent).to_le_bytes();
        h.emptied = node.state() != HostState::Joining;
        let goes_on = h.emptied;
        // An agent that resumes an incarnation knows about the host failures that its predecessor recorded.
        if !goes_on || h.forgetful {
            h.orphaned = Mask::default();
        }
        h.gone.clear();
        h.deaths_known_since = self.now;
        h.uses_old_secret = h.has_old_secret;
        h.unauthenticated_from.clear();
        let secret = if h.uses_old_secret { OLD_SECRET } else { SECRET };
        let frames = Frames::new(&definitions.in_force().cluster, &[secret], [0; 6]);
        let mut agent = Agent::new(now, node, definitions, frames, run);
        agent.exchange.set_own_network(c.own_network);
        agent.exchange.set_version(h.version);
        agent.begin(now, Some(h.kernel.lease_until), decided);
        if c.is_earlier_release(host) {
            agent.set_plain();
        }
        h.node = Some(agent);
        (h.sight, h.is_answered) = (Sight::default(), false);
        h.other_definition = kind == Incarnation::OtherDefinition;
        h.wake = None;
        h.frames_from = 0;
        let version = h.version;
        let takes = self.takes(host);
        match goes_on {
            true => self.knowledge.runs(host, self.now, takes),
            false => self.knowledge.starts(host, version, self.now, takes),
        }
        self.follow_peers(host);
        self.ask_for_address(host);
        self.follow_up(host);
        if let Some(file) = unread {
            self.reload(host, &file.definition, false);
        }
        if self.hosts[host].unplugged {
            self.feed(host, Input::Link { up: false });
        }
        // Report health check results immediately, because an agent that resumes its incarnation may have outdated
        // ones.
        self.tell_healths(host);
    }

    /// Kills the agent. Only the first of its queued kernel requests may still be applied.
    pub(super) fn agent_dies(&mut self, host: usize) {
        if self.agent_goes(host).is_some() {
            let h = &mut self.hosts[host];
            h.kernel.queue.truncate(usize::from(self.dice.chance(500)));
            (h.kernel_goes_on, h.paused_until) = (true, 0);
        }
    }

    /// Cuts a host's power. Its kernel stops immediately and its run directory is lost.
    pub(super) fn power_cut(&mut self, host: usize) {
        self.agent_dies(host);
        let h = &mut self.hosts[host];
        h.kernel.queue.clear();
        (h.kernel.holds, h.kernel.lease_until) = (Holds::default(), Time(0));
        (h.run_files, h.checkpoint, h.knows_neighbour) = (RunFiles::default(), None, false);
        self.connections_die(host);
    }

    /// Shuts the agent down gracefully and removes everything it created. The last host leaves its kernel state in
    /// place until the lease expires.
    pub(super) fn agent_ends(&mut self, host: usize) {
        self.tell(|| format!("{} ends", name(host)));
        self.observer.ends(host);
        let Some(agent) = self.agent_goes(host) else { return };
        let h = &mut self.hosts[host];
        h.checkpoint = agent.left_behind().filter(|_| agent.lease_until > Some(h.clock.read(self.now)));
        if h.checkpoint.is_none() {
            h.run_files.in_force = None;
            self.ask_kernel(host, Work::Clear);
        }
    }

    fn agent_goes(&mut self, host: usize) -> Option<Agent> {
        let h = &mut self.hosts[host];
        let agent = h.node.take()?;
        h.greatest_incarnation = h.greatest_incarnation.max(agent.incarnation());
        h.history = agent.definitions.kept().history.unwrap_or_default();
        let in_force = Some(agent.definitions.named().clone());
        h.run_files = RunFiles { in_force, kept: agent.definitions.kept().clone(), decided: agent.decided() };
        (h.wake, h.lists) = (None, ConnectionLists::default());
        h.socket.clear();
        h.answers.clear();
        h.given.clear();
        self.knowledge.stops(host, self.now);
        Some(agent)
    }

    /// Queues a request for a host's kernel.
    pub(super) fn ask_kernel(&mut self, host: usize, work: Work) {
        let idle = self.hosts[host].kernel.queue.is_empty();
        let agent = self.hosts[host].agent;
        self.hosts[host].kernel.queue.push_back((agent, work));
        if idle {
            self.next_work(host);
        }
    }

    pub(super) fn next_work(&mut self, host: usize) {
        let takes = self.dice.between(200, self.hosts[host].kernel.slow_ms * 1000) * 1000;
        let h = &mut self.hosts[host];
        h.kernel_turn += 1;
        let turn = h.kernel_turn;
        let at = self.now.max(h.kernel.stuck_until) + takes;
        self.at(at, Event::Kernel { host, turn });
    }

    /// Applies all queued requests, because reading the kernel's rules waits for them to complete.
    fn kernel_finishes(&mut self, host: usize) {
        self.hosts[host].kernel.stuck_until = 0;
        while !self.hosts[host].kernel.queue.is_empty() {
            let turn = self.hosts[host].kernel_turn;
            self.kernel_works(host, turn);
        }
    }

    /// Applies the first request in a kernel's queue.
    pub(super) fn kernel_works(&mut self, host: usize, turn: u64) -> Moved {
        let h = &mut self.hosts[host];
        if h.kernel_turn != turn || h.kernel.queue.is_empty() {
            return Moved::Nothing;
        }
        if h.kernel.stuck_until > self.now || (h.paused_until > self.now && !h.kernel_goes_on) {
            let until = h.kernel.stuck_until.max(h.paused_until);
            let takes = self.dice.between(200, 3000) * 1000;
            self.at(until + takes, Event::Kernel { host, turn });
            return Moved::Nothing;
        }
        let Some((agent, work)) = h.kernel.queue.pop_front() else { return Moved::Nothing };
        if !h.kernel.queue.is_empty() {
            self.next_work(host);
        }
        self.counts.commits += 1;
        self.connections_die(host);
        let h = &mut self.hosts[host];
        // Use the newer lease from a later request if there is one, as the agent's netfilter thread does.
        let newer =
            h.kernel.queue.iter().rev().filter(|(by, _)| *by == agent).find_map(|(_, work)| work.lease());
        match work {
            Work::Renew(_) if newer.is_some() => {}
            Work::Clear => {
                (h.kernel.holds, h.kernel.lease_until) = (Holds::default(), Time(0));
            }
            Work::Renew(until) => {
                let refused = self.now < h.kernel.no_renewals_until || self.dice.chance(h.kernel.refuses);
                if !refused {
                    (h.kernel.lease_until, h.kernel.jumped) = (until, false);
                    self.kernel_answers(host, agent, Input::Renewed { until });
                }
            }
            Work::Apply(change, elsewhere, decided) => {
                let refused = self.dice.chance(h.kernel.refuses);
                let lease_until = newer.unwrap_or(change.lease_until);
                // A change that is reported as failed may still have been applied, with only the reply lost.
                if !refused || self.dice.chance(200) {
                    let c = &self.config;
                    h.kernel.holds = Holds::of(&change.slices, elsewhere, &c.services, c.slices);
                    h.kernel.decided = decided;
                    h.kernel.lease_until = lease_until.unwrap_or_default();
                    h.kernel.jumped = false;
                    h.emptied |= h.agent == agent;
                }
                if refused {
                    // The agent retries the request one heartbeat later.
                    let takes = self.takes(host);
                    self.knowledge.delayed(host, self.now, takes);
                }
                self.kernel_answers(host, agent, Input::Committed { change: change.id, ok: !refused });
                if let Some(until) = lease_until.filter(|_| !refused) {
                    self.kernel_answers(host, agent, Input::Renewed { until });
                }
            }
        }
        Moved::Kernel(host)
    }

    /// Returns the maximum time until a host's kernel applies a decision that its agent makes now.
    pub(super) fn takes(&self, host: usize) -> At {
        let heartbeats = self.config.timing.heartbeat * 2;
        slowest(heartbeats) + self.hosts[host].kernel.takes(self.now)
    }

    fn kernel_answers(&mut self, host: usize, agent: u64, answer: Input) {
        let h = &mut self.hosts[host];
        if h.agent != agent || h.node.is_none() {
            return;
        }
        match h.paused_until > self.now {
            true => h.answers.push(answer),
            false => self.feed(host, answer),
        }
    }

    /// Delivers a frame to the service interface. The agent is notified at most once per heartbeat, and a paused agent
    /// is notified when it resumes.
    pub(super) fn framed(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        if h.node.is_none() || self.now < h.frames_from {
            return;
        }
        // Use a fixed schedule, as the real binary does, so that a frame that arrives slightly early still counts.
        let heartbeat = h.clock.lasts(self.config.timing.heartbeat);
        h.frames_from =
            if self.now < h.frames_from + heartbeat { h.frames_from } else { self.now } + heartbeat;
        match h.paused_until > self.now {
            true => h.answers.push(Input::Frame),
            false => self.feed(host, Input::Frame),
        }
    }

    /// Replaces an agent with a new one as soon as no slices are moving on its host.
    pub(super) fn restart(&mut self, host: usize, agent: u64) {
        let h = &mut self.hosts[host];
        if h.agent != agent || h.node.is_none() {
            return;
        }
        let awake = h.paused_until <= self.now;
        let h = &self.hosts[host];
        let settled = h.node.as_ref().is_some_and(|node| node.is_settled()) && h.kernel.queue.is_empty();
        if !awake || !settled {
            let again = self.now + nanos(self.config.timing.heartbeat) / 4;
            return self.at(again, Event::Restart { host, agent });
        }
        let file = Definition::clone(&self.file(h.file).definition);
        let h = &self.hosts[host];
        let (now, file) = (h.clock.read(self.now), Some(file).filter(|_| !h.other_definition));
        if h.node.as_ref().is_some_and(|agent| agent.ensure_restartable(now, file).is_err()) {
            return;
        }
        if let Some(checkpoint) = h.node.as_ref().and_then(|node| node.checkpoint()) {
            self.keep(host, Some(checkpoint));
        }
        self.agent_dies(host);
        self.hosts[host].restarting = true;
        let at = self.now + self.dice.between(5, 30) * MS;
        self.at(at, Event::Start { host, incarnation: Incarnation::Same });
    }

    /// Writes an agent's checkpoint, or schedules a retry if that fails.
    pub(super) fn keep(&mut self, host: usize, checkpoint: Option<Box<Checkpoint>>) {
        let h = &mut self.hosts[host];
        h.forgetful = self.now < h.no_checkpoint_until;
        match h.forgetful {
            true => {
                let (at, agent) = (h.no_checkpoint_until + KEEP_AGAIN, h.agent);
                self.at(at, Event::Keep { host, agent });
            }
            false => h.checkpoint = checkpoint,
        }
    }

    pub(super) fn keep_again(&mut self, host: usize, agent: u64) {
        let h = &self.hosts[host];
        let Some(node) = h.node.as_ref().filter(|_| h.agent == agent && h.forgetful) else { return };
        match h.paused_until > self.now {
            true => self.at(h.paused_until + KEEP_AGAIN, Event::Keep { host, agent }),
            false => self.keep(host, node.saved_checkpoint()),
        }
    }

    /// Resumes a paused agent. Its timer, datagrams and kernel replies all become ready at the same time.
    pub(super) fn resume(&mut self, host: usize) {
        if self.hosts[host].node.is_none() || self.hosts[host].paused_until > self.now {
            return;
        }
        self.hosts[host].paused_until = 0;
        self.hosts[host].kernel_goes_on = true;
        let takes = self.takes(host);
        self.knowledge.runs(host, self.now, takes);
        let (answers, socket) = {
            let h = &mut self.hosts[host];
            (std::mem::take(&mut h.answers), std::mem::take(&mut h.socket))
        };
        let order = self.dice.roll(6);
        for what in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]][order as usize] {
            match what {
                0 => self.feed(host, Input::Tick),
                1 => answers.iter().for_each(|answer| self.feed(host, answer.clone())),
                _ => self.receive(host, socket.clone()),
            }
        }
        let up = !self.hosts[host].unplugged;
        self.feed(host, Input::Link { up });
        self.tell_healths(host);
    }
}
