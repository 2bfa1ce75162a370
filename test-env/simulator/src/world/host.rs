//! A simulated host. Its agent can exit and restart, while its kernel state persists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use onemac_config::ClusterConfig;
use onemac_core::connection_lists::ConnectionLists;
use onemac_core::node::{Checkpoint, Input, Mutation, Node, StartParams};
use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::configs::{Configs, HashedConfig, History, SavedState};
use onemac_decisions::frames::Frames;
use onemac_decisions::message::VERSION;
use onemac_decisions::operator::OperatorOverrides;
use onemac_decisions::relay::{OwnVips, RelayRole, Routes};
use onemac_decisions::resolution::VipHolder;

use super::probes::DeliveryProbes;
use super::{Event, World, WorldChange};
use crate::clock::{Clock, MS, SimTime, nanos};
use crate::config::on_slowest_clock;
use crate::fault::Incarnation;
use crate::files::{NO_OP_CHANGE, OLD_SECRET, SECRET};
use crate::kernel::{InstalledSlices, Kernel, KernelRequest};
use crate::mask::Mask;
use crate::name::{mac, name};
use crate::network::{Datagram, Impairment, NewestConnection};
use crate::rng::SimRng;

const FIRST_PROTOCOL_WITH_PROMISES: u8 = 11;

/// Delay before a failed checkpoint write is retried.
const CHECKPOINT_RETRY_DELAY: SimTime = 1000 * MS;

/// The files that an agent leaves in its run directory, besides the checkpoint.
#[derive(Default)]
struct RunFiles {
    /// The active configuration, or `None` if the agent has cleaned up everything it created.
    in_force: Option<HashedConfig>,
    kept: SavedState,
    decided: OperatorOverrides,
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
    /// The agent's state in relay mode.
    pub(super) relay: Option<RelayRole>,
    /// The VIPs for which the agent answers in relay mode.
    pub(super) own_vips: OwnVips,
    /// Sequence number of the current or most recent agent.
    pub agent: u64,
    /// When the agent started. The transport rejects earlier reports as replays.
    pub(super) began: SimTime,
    /// Whether the kernel has applied this agent's first request, which clears the previous slice
    /// states.
    pub emptied: bool,
    /// Time until which the agent is paused.
    pub paused_until: SimTime,
    /// Number of further packets that the hypervisor keeps while the host is frozen.
    pub(super) queue_room: usize,
    /// When the host's clock stopped, if it is frozen together with it.
    pub(super) clock_stopped_at: Option<SimTime>,
    /// The end of the lease that the host woke up with after its clock had been stopped.
    pub outdated_lease_until: SimTime,
    /// When the router's token bucket for this host will be full again.
    pub(super) arp_limit_full_at: SimTime,
    /// Time of the agent's last heartbeat, on the host's clock.
    pub last_sent: Time,
    /// Number of active faults that prevent the host from receiving anything.
    pub cannot_receive: u32,
    /// Number of active faults that prevent the host's datagrams and frames from being delivered.
    pub cannot_send: u32,
    /// Fraction of the router's frames that are lost on their way to the host's switch, in
    /// thousandths.
    pub uplink_loss: u64,
    /// Whether the host's frames are lost on their way to the router's switch.
    pub(super) uplink_blocks: bool,
    /// Number of active faults that prevent client frames from reaching the host.
    pub no_delivery: u32,
    /// Number of active faults that prevent other hosts' messages from reaching the service
    /// interface, while they still arrive by other paths.
    pub off_segment: u32,
    /// Number of active faults that prevent IPv6 client frames from reaching the host.
    pub no_ipv6_delivery: u32,
    /// Number of active faults that drop the IPv6 frames that the host sends.
    pub ipv6_replies_lost: u32,
    /// Number of active faults that prevent the host's delivery probes from reaching any other
    /// host.
    pub probes_lost: u32,
    /// Number of active faults that have removed the host's route to its clients.
    pub no_return_path: u32,
    /// Time since which the host's replies to clients have been lost.
    pub replies_lost_since: Option<SimTime>,
    /// The machine that already responds for the VIP, as far as the agent knows.
    pub(super) vip_holder: VipHolder,
    /// Hosts that are unknown to the agent's socket. It neither sends datagrams to them nor reads
    /// datagrams from them.
    pub(super) unknown: Vec<usize>,
    run_files: RunFiles,
    /// The delivery probes of the current or most recent agent.
    pub(super) probes: Option<DeliveryProbes>,
    /// Number of active faults that make each service's health check fail.
    pub health_failures: Vec<u32>,
    /// Whether the service interface has no carrier.
    pub unplugged: bool,
    pub(super) plugs: u32,
    /// Earliest time at which the agent is notified of the next frame on its service interface.
    frames_from: SimTime,
    /// Time until which checkpoint writes fail.
    pub no_checkpoint_until: SimTime,
    /// Whether the last checkpoint could not be written.
    pub(super) checkpoint_failed: bool,
    /// Number of the config file on the host's disk.
    pub file: u8,
    /// Whether the agent is replacing itself, in which case a new configuration has to wait.
    pub(super) restarting: bool,
    /// Protocol version of the binary.
    pub version: u8,
    /// Whether the agent runs with a configuration that differs from the cluster's.
    pub other_config: bool,
    pub(super) wake: Option<SimTime>,
    /// Time until which frames are buffered so that they can be read in one batch.
    pub(super) batch_until: SimTime,
    /// Packets waiting to be read by the agent.
    pub(super) socket: Vec<Datagram>,
    /// Kernel replies and frame notifications that arrived while the agent was paused.
    pub(super) pending_inputs: Vec<Input>,
    pub(super) kernel_continues: bool,
    pub(super) kernel_turn: u64,
    /// Sequence numbers of the other hosts' agents, as known to this agent.
    pub(super) agents: BTreeMap<usize, u64>,
    /// Inbound and outbound impairments of the host's switch port.
    pub port: (Impairment, Impairment),
    /// The config's generation on the host's disk.
    history: History,
    /// Whether the secret on the host's disk is outdated, and whether the running agent is using an
    /// outdated secret.
    pub(super) has_old_secret: bool,
    pub(crate) uses_old_secret: bool,
    /// For each peer, the earliest time at which the agent is notified again that its datagrams
    /// fail authentication.
    pub(super) unauthenticated_from: BTreeMap<usize, SimTime>,
    /// Time at which each of this host's reports was sent.
    pub(super) report_times: BTreeMap<Stamp, SimTime>,
    /// The newest report from each host that has been passed to the core.
    pub(super) latest_reports: BTreeMap<usize, Arc<Report>>,
    /// Connection lists received from other hosts.
    pub(super) lists: ConnectionLists<NewestConnection>,
    /// Hosts that the agent has seen go down and that have not come back.
    pub(super) down_hosts: BTreeSet<usize>,
    /// Slices whose connections were lost with a failed host, as far as the agent could know.
    pub(super) orphaned: Mask,
    /// When this agent learned of the most recent of those failures.
    pub(super) deaths_known_since: SimTime,
    /// The previous agent's checkpoint.
    pub(super) checkpoint: Option<Box<Checkpoint>>,
    pub(super) greatest_incarnation: u64,
}

impl Host {
    pub(super) fn new(rng: &mut SimRng, drift_ppm: u64) -> Self {
        let fast_ppm = rng.below(2 * drift_ppm + 1) as i64 - drift_ppm as i64;
        let origin = rng.between(1_000, 1_000_000) * MS;
        Host {
            clock: Clock {
                origin,
                fast_ppm,
                stopped: 0,
            },
            kernel: Kernel {
                late: rng.below(11) * MS,
                slow_ms: 3,
                ..Kernel::default()
            },
            kernel_continues: true,
            version: VERSION,
            ..Host::default()
        }
    }

    /// Returns whether client packets reach the host.
    pub fn receives_client_traffic(&self) -> bool {
        self.receives_vip_frames() && self.uplink_loss < 1000
    }

    /// Returns whether frames for the cluster MAC that get as far as the host's switch reach the
    /// host.
    pub(super) fn receives_vip_frames(&self) -> bool {
        self.cannot_receive == 0 && self.no_delivery == 0 && !self.unplugged
    }

    /// Returns whether the host's frames get as far as its switch.
    pub(super) fn can_send_frames(&self) -> bool {
        self.cannot_send == 0 && self.replies_lost_since.is_none() && !self.unplugged
    }

    /// Returns whether some clients cannot reach the host or do not receive its replies.
    pub fn has_broken_client_path(&self) -> bool {
        !self.receives_client_traffic()
            || self.no_ipv6_delivery > 0
            || self.ipv6_replies_lost > 0
            || self.no_return_path > 0
            || self.cannot_send > 0
            || self.uplink_loss > 0
            || self.uplink_blocks
            || self.replies_lost_since.is_some()
    }

    /// Whether the agent is handing its slices over.
    pub fn is_leaving(&self) -> bool {
        self.node
            .as_ref()
            .is_some_and(|n| n.state() == HostState::Leaving)
    }

    /// Removes the previous agent's checkpoint and the operator overrides that it saved for its
    /// successor.
    pub(super) fn clear_saved_state(&mut self) {
        (self.checkpoint, self.run_files.decided) = (None, OperatorOverrides::default());
    }

    /// Returns whether an agent is running and not paused.
    pub fn is_running(&self, now: SimTime) -> bool {
        self.node.is_some() && self.paused_until <= now
    }
}

impl World {
    /// Starts an agent, unless one is already running.
    pub fn start(&mut self, host: usize, kind: Incarnation) {
        if self.hosts[host].node.is_some() {
            return;
        }
        let file = self.file(if kind == Incarnation::OtherConfig {
            NO_OP_CHANGE
        } else {
            self.hosts[host].file
        });
        let run_files = std::mem::take(&mut self.hosts[host].run_files);
        let RunFiles {
            in_force,
            kept,
            decided,
        } = if kind == Incarnation::Same {
            run_files
        } else {
            RunFiles::default()
        };
        // After a crash, the active configuration stays in effect and the file is loaded as if by a
        // reload.
        let in_force = in_force
            .filter(|_| !self.hosts[host].other_config)
            .unwrap_or_else(|| file.clone());
        let Some(me) = in_force.config.host(&name(host)).cloned() else {
            return;
        };
        let unread = Some(file).filter(|file| file.full_id != in_force.full_id);
        let kept = SavedState {
            history: Some(self.hosts[host].history),
            ..kept
        };
        let configs = Configs::new(in_force, SECRET, me, String::new(), kept);
        self.log(|| format!("{} starts", name(host)));
        self.flush_kernel_queue(host);
        if kind != Incarnation::Same {
            self.observer.on_agent_exit(host);
        }
        let h = &mut self.hosts[host];
        h.restarting = false;
        h.agent += 1;
        h.agents.clear();
        h.began = self.now;
        let incarnation = match kind {
            Incarnation::Earlier => (h.greatest_incarnation / 2).max(1) + h.agent,
            Incarnation::Later | Incarnation::OtherConfig | Incarnation::Same => {
                h.greatest_incarnation + 1000
            }
        };
        h.greatest_incarnation = h.greatest_incarnation.max(incarnation);
        let now = h.clock.read(self.now);
        let c = &self.config;
        let mac = c.relay.map_or([0; 6], |_| mac(host));
        (h.relay, h.own_vips) = (c.relay.map(|_| RelayRole::default()), OwnVips::default());
        let start = StartParams {
            mac,
            incarnation,
            leftover: h.kernel.holds.requested.clone(),
            lease_until: Some(h.kernel.lease_until),
            // If checkpoint writes are currently failing, the stored checkpoint may be older than
            // the last report.
            checkpoint: h
                .checkpoint
                .take()
                .filter(|_| kind == Incarnation::Same && self.now >= h.no_checkpoint_until),
            ..configs.start_params()
        };
        let mut node = Node::start(start, now);
        let earlier_behaviour = match c.protocol(host) {
            ..FIRST_PROTOCOL_WITH_PROMISES => Some(Mutation::NoPromise),
            FIRST_PROTOCOL_WITH_PROMISES => Some(Mutation::NoLimitedPromise),
            _ => None,
        };
        if let Some(rule) = c.mutation.or(earlier_behaviour) {
            node.disable_rule(rule);
        }
        let run = ((host as u64) << 32 | h.agent).to_le_bytes();
        h.emptied = node.state() != HostState::Joining;
        let goes_on = h.emptied;
        // An agent that resumes an incarnation knows about the host failures that its predecessor
        // recorded.
        if !goes_on || h.checkpoint_failed {
            h.orphaned = Mask::default();
        }
        h.down_hosts.clear();
        h.deaths_known_since = self.now;
        h.uses_old_secret = h.has_old_secret;
        h.unauthenticated_from.clear();
        let secret = if h.uses_old_secret {
            OLD_SECRET
        } else {
            SECRET
        };
        let frames = Frames::new(&configs.active().cluster, &[secret], mac);
        let mut agent = Agent::new(now, node, configs, frames, run);
        agent.exchange.set_dedicated_network(c.own_network);
        agent.exchange.set_version(h.version);
        agent.restore(now, Some(h.kernel.lease_until), decided);
        agent.emulate_protocol(c.protocol(host));
        (h.probes, h.vip_holder) = (Some(DeliveryProbes::new(now, &agent)), VipHolder::default());
        h.node = Some(agent);
        h.other_config = kind == Incarnation::OtherConfig;
        h.wake = None;
        h.frames_from = 0;
        let version = h.version;
        let takes = self.kernel_latency(host);
        match goes_on {
            true => self.knowledge.record_resume(host, self.now, takes),
            false => self.knowledge.record_start(host, version, self.now, takes),
        }
        self.update_unknown_peers(host);
        self.check_vip_in_use(host);
        self.follow_up(host);
        if let Some(file) = unread {
            self.reload(host, &file.config, false);
        }
        if self.hosts[host].unplugged {
            self.feed(host, Input::Link { up: false });
        }
        // Report health check results immediately, because an agent that resumes its incarnation
        // may have outdated ones.
        self.report_all_health(host);
    }

    /// Kills the agent. Only the first of its queued kernel requests may still be applied.
    pub(super) fn crash_agent(&mut self, host: usize) {
        if self.remove_agent(host).is_some() {
            let h = &mut self.hosts[host];
            h.kernel.queue.truncate(usize::from(self.rng.chance(500)));
            (h.kernel_continues, h.paused_until) = (true, 0);
        }
    }

    /// Cuts a host's power. Its kernel stops immediately and its run directory is lost.
    pub(super) fn power_cut(&mut self, host: usize) {
        self.crash_agent(host);
        let h = &mut self.hosts[host];
        h.kernel.queue.clear();
        (h.kernel.holds, h.kernel.lease_until) = (InstalledSlices::default(), Time(0));
        h.kernel.routes = Routes::default();
        (h.run_files, h.checkpoint) = (RunFiles::default(), None);
        self.drop_connections_if_expired(host);
    }

    /// Shuts the agent down gracefully and removes everything it created. The last host leaves its
    /// kernel state in place until the lease expires.
    pub(super) fn stop_agent(&mut self, host: usize) {
        self.log(|| format!("{} ends", name(host)));
        self.observer.on_agent_exit(host);
        let Some(agent) = self.remove_agent(host) else {
            return;
        };
        let h = &mut self.hosts[host];
        h.checkpoint = agent
            .exit_checkpoint()
            .filter(|_| agent.lease_until > Some(h.clock.read(self.now)));
        if h.checkpoint.is_none() {
            h.run_files.in_force = None;
            self.queue_kernel_request(host, KernelRequest::Clear);
        }
    }

    fn remove_agent(&mut self, host: usize) -> Option<Agent> {
        let h = &mut self.hosts[host];
        let agent = h.node.take()?;
        h.kernel.is_frozen = false;
        h.greatest_incarnation = h.greatest_incarnation.max(agent.incarnation());
        h.history = agent.configs.saved_state().history.unwrap_or_default();
        let in_force = Some(agent.configs.active_with_digests().clone());
        h.run_files = RunFiles {
            in_force,
            kept: agent.configs.saved_state().clone(),
            decided: agent.overrides(),
        };
        (h.wake, h.lists) = (None, ConnectionLists::default());
        h.socket.clear();
        h.pending_inputs.clear();
        h.latest_reports.clear();
        self.knowledge.record_stop(host, self.now);
        Some(agent)
    }

    /// Queues a request for a host's kernel.
    pub(super) fn queue_kernel_request(&mut self, host: usize, work: KernelRequest) {
        let idle = self.hosts[host].kernel.queue.is_empty();
        let agent = self.hosts[host].agent;
        self.hosts[host].kernel.queue.push_back((agent, work));
        if idle {
            self.schedule_kernel(host);
        }
    }

    pub(super) fn schedule_kernel(&mut self, host: usize) {
        let takes = self
            .rng
            .between(200, self.hosts[host].kernel.slow_ms * 1000)
            * 1000;
        let h = &mut self.hosts[host];
        h.kernel_turn += 1;
        let turn = h.kernel_turn;
        let at = self.now.max(h.kernel.stuck_until) + takes;
        self.schedule(at, Event::Kernel { host, turn });
    }

    /// Applies all queued requests, because reading the kernel's rules waits for them to complete.
    fn flush_kernel_queue(&mut self, host: usize) {
        self.hosts[host].kernel.stuck_until = 0;
        while !self.hosts[host].kernel.queue.is_empty() {
            let turn = self.hosts[host].kernel_turn;
            self.process_kernel_request(host, turn);
        }
    }

    /// Applies the first request in a kernel's queue.
    pub(super) fn process_kernel_request(&mut self, host: usize, turn: u64) -> WorldChange {
        let h = &mut self.hosts[host];
        if h.kernel_turn != turn || h.kernel.queue.is_empty() {
            return WorldChange::Nothing;
        }
        if h.kernel.stuck_until > self.now || (h.paused_until > self.now && !h.kernel_continues) {
            let until = h.kernel.stuck_until.max(h.paused_until);
            let takes = self.rng.between(200, 3000) * 1000;
            self.schedule(until + takes, Event::Kernel { host, turn });
            return WorldChange::Nothing;
        }
        let Some((agent, work)) = h.kernel.queue.pop_front() else {
            return WorldChange::Nothing;
        };
        if !h.kernel.queue.is_empty() {
            self.schedule_kernel(host);
        }
        self.counts.commits += 1;
        self.drop_connections_if_expired(host);
        let h = &mut self.hosts[host];
        // Use the newer lease from a later request if there is one, as the agent's netfilter thread
        // does.
        let newer = h
            .kernel
            .queue
            .iter()
            .rev()
            .filter(|(by, _)| *by == agent)
            .find_map(|(_, work)| work.lease());
        match work {
            KernelRequest::Renew(_) if newer.is_some() => {}
            KernelRequest::Configure => {
                self.deliver_kernel_reply(host, agent, Input::ConfigInstalled)
            }
            KernelRequest::Routes(routes) => h.kernel.routes = routes,
            KernelRequest::Clear => {
                h.kernel.routes = Routes::default();
                (h.kernel.holds, h.kernel.lease_until) = (InstalledSlices::default(), Time(0));
            }
            KernelRequest::Renew(until) => {
                let refused =
                    self.now < h.kernel.no_renewals_until || self.rng.chance(h.kernel.refuses);
                if !refused {
                    (h.kernel.lease_until, h.kernel.jumped) = (until, false);
                    self.deliver_kernel_reply(host, agent, Input::Renewed { until });
                }
            }
            KernelRequest::Apply(change, elsewhere, decided) => {
                let refused = self.rng.chance(h.kernel.refuses);
                let lease_until = newer.unwrap_or(change.lease_until);
                // A change that is reported as failed may still have been applied, with only the
                // reply lost.
                if !refused || self.rng.chance(200) {
                    let c = &self.config;
                    h.kernel.holds = InstalledSlices::from_states(
                        &change.slices,
                        elsewhere,
                        &c.services,
                        c.slices,
                    );
                    h.kernel.decided = decided;
                    h.kernel.lease_until = lease_until.unwrap_or_default();
                    h.kernel.jumped = false;
                    h.emptied |= h.agent == agent;
                }
                if refused {
                    // The agent retries the request one heartbeat later.
                    let takes = self.kernel_latency(host);
                    self.knowledge.record_kernel_delay(host, self.now, takes);
                }
                self.deliver_kernel_reply(
                    host,
                    agent,
                    Input::Committed {
                        change: change.id,
                        ok: !refused,
                    },
                );
                if let Some(until) = lease_until.filter(|_| !refused) {
                    self.deliver_kernel_reply(host, agent, Input::Renewed { until });
                }
            }
        }
        WorldChange::Kernel(host)
    }

    /// Returns the maximum time until a host's kernel applies a decision that its agent makes now.
    pub(super) fn kernel_latency(&self, host: usize) -> SimTime {
        let heartbeats = self.config.timing.heartbeat * 2;
        on_slowest_clock(heartbeats) + self.hosts[host].kernel.max_latency(self.now)
    }

    fn deliver_kernel_reply(&mut self, host: usize, agent: u64, answer: Input) {
        let h = &mut self.hosts[host];
        if h.agent != agent || h.node.is_none() {
            return;
        }
        match h.paused_until > self.now {
            true => h.pending_inputs.push(answer),
            false => self.feed(host, answer),
        }
    }

    /// Delivers a frame to the service interface. The agent is notified at most once per heartbeat,
    /// and a paused agent is notified when it resumes.
    pub(super) fn notify_frame(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        if h.node.is_none() || self.now < h.frames_from || h.kernel.is_frozen && h.queue_room == 0 {
            return;
        }
        // Use a fixed schedule, as the real binary does, so that a frame that arrives slightly
        // early still counts.
        let heartbeat = h.clock.to_real_duration(self.config.timing.heartbeat);
        h.frames_from = if self.now < h.frames_from + heartbeat {
            h.frames_from
        } else {
            self.now
        } + heartbeat;
        match h.paused_until > self.now {
            true => h.pending_inputs.push(Input::Frame),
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
        let settled =
            h.node.as_ref().is_some_and(|node| node.is_settled()) && h.kernel.queue.is_empty();
        if !awake || !settled {
            let again = self.now + nanos(self.config.timing.heartbeat) / 4;
            return self.schedule(again, Event::Restart { host, agent });
        }
        let file = ClusterConfig::clone(&self.file(h.file).config);
        let h = &self.hosts[host];
        let (now, file) = (
            h.clock.read(self.now),
            Some(file).filter(|_| !h.other_config),
        );
        if h.node
            .as_ref()
            .is_some_and(|agent| agent.ensure_restartable(now, file).is_err())
        {
            return;
        }
        if let Some(checkpoint) = h.node.as_ref().and_then(|node| node.checkpoint()) {
            self.save_checkpoint(host, Some(checkpoint));
        }
        self.crash_agent(host);
        self.hosts[host].restarting = true;
        let at = self.now + self.rng.between(5, 30) * MS;
        self.schedule(
            at,
            Event::Start {
                host,
                incarnation: Incarnation::Same,
            },
        );
    }

    /// Writes an agent's checkpoint, or schedules a retry if that fails.
    pub(super) fn save_checkpoint(&mut self, host: usize, checkpoint: Option<Box<Checkpoint>>) {
        let h = &mut self.hosts[host];
        h.checkpoint_failed = self.now < h.no_checkpoint_until;
        match h.checkpoint_failed {
            true => {
                let (at, agent) = (h.no_checkpoint_until + CHECKPOINT_RETRY_DELAY, h.agent);
                self.schedule(at, Event::RetryCheckpoint { host, agent });
            }
            false => h.checkpoint = checkpoint,
        }
    }

    pub(super) fn retry_checkpoint(&mut self, host: usize, agent: u64) {
        let h = &self.hosts[host];
        let Some(node) = h
            .node
            .as_ref()
            .filter(|_| h.agent == agent && h.checkpoint_failed)
        else {
            return;
        };
        match h.paused_until > self.now {
            true => self.schedule(
                h.paused_until + CHECKPOINT_RETRY_DELAY,
                Event::RetryCheckpoint { host, agent },
            ),
            false => self.save_checkpoint(host, node.saved_checkpoint()),
        }
    }

    /// Resumes a paused agent. Its timer, datagrams and kernel replies all become ready at the same
    /// time.
    pub(super) fn resume(&mut self, host: usize) {
        if self.hosts[host].node.is_none() || self.hosts[host].paused_until > self.now {
            return;
        }
        self.hosts[host].paused_until = 0;
        let h = &mut self.hosts[host];
        (h.kernel_continues, h.kernel.is_frozen) = (true, false);
        if let Some(at) = h.clock_stopped_at.take() {
            h.clock.stopped += self.now - at;
            h.outdated_lease_until = h.clock.to_real_time(h.kernel.lease_until) + h.kernel.late;
            h.wake = None;
        }
        let takes = self.kernel_latency(host);
        self.knowledge.record_resume(host, self.now, takes);
        let (answers, socket) = {
            let h = &mut self.hosts[host];
            (
                std::mem::take(&mut h.pending_inputs),
                std::mem::take(&mut h.socket),
            )
        };
        let order = self.rng.below(6);
        for what in [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ][order as usize]
        {
            match what {
                0 => self.feed(host, Input::Tick),
                1 => answers
                    .iter()
                    .for_each(|answer| self.feed(host, answer.clone())),
                _ => self.receive(host, socket.clone()),
            }
        }
        let up = !self.hosts[host].unplugged;
        self.feed(host, Input::Link { up });
        self.report_all_health(host);
    }
}
