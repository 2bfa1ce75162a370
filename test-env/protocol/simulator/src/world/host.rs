//! A simulated host. Its agent can exit and restart, while its kernel state persists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use onemac_config::Role;
use onemac_core::connection_lists::ConnectionLists;
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{Checkpoint, Input};
use onemac_core::report::{HostState, LastActive, Report, Stamp};
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Findings};
use onemac_decisions::arp_budget::ArpBudget;
use onemac_decisions::configs::{HashedConfig, History, SavedState};
use onemac_decisions::early_takeover::EarlyTakeovers;
use onemac_decisions::message::VERSION;
use onemac_decisions::operator::{OperatorOverrides, PersistentDrain};
use onemac_decisions::reachability::default_router::DefaultRoutes;
use onemac_decisions::relay::{Announcer, OwnVips};
use onemac_decisions::resolution::Reply;
use onemac_decisions::shares::OwnShares;

use super::drain_timeouts::DrainTimeouts;
use super::hooks::Hooks;
use super::nameservers::Server;
use super::probes::ProbeSockets;
use super::return_path::ReturnPath;
use crate::clock::{Clock, MS, SimTime};
use crate::config::Config;
use crate::kernel::Kernel;
use crate::mask::Mask;
use crate::network::{Datagram, NewestConnection, Port, TOTAL_LOSS};
use crate::rng::SimRng;

/// The files that an agent leaves in its run directory, besides the checkpoint.
#[derive(Default)]
pub(super) struct RunFiles {
    /// The active configuration, or `None` if the agent has cleaned up everything it created.
    pub(super) active_config: Option<HashedConfig>,
    pub(super) saved_state: SavedState,
    pub(super) overrides: OperatorOverrides,
    /// The shares of an agent that has handed over its slices to be restarted.
    pub(super) shares: OwnShares,
    pub(super) findings: Findings,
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
    /// The VIPs whose connections the agent gives up when their slices move, in relay mode.
    pub stranded_vips: BTreeSet<IpAddr>,
    /// The VIPs for which the agent answers in relay mode.
    pub(super) own_vips: OwnVips,
    /// The schedule for announcing the `addresses`, while the host has them.
    pub(super) address_announcer: Option<Announcer>,
    /// Sequence number of the current or most recent agent.
    pub agent: u64,
    /// Whether the kernel has applied this agent's first request, which clears the previous slice
    /// states.
    pub knows_kernel_state: bool,
    /// The role that the hooks have last announced for each service. A crash does not change it.
    pub roles: BTreeMap<String, Role>,
    /// The hooks that run for those roles.
    pub hooks: Hooks,
    /// Every change of those roles, in order.
    pub role_changes: Vec<(String, Role)>,
    /// The active/standby services that an agreed table has given to this host, at any time since
    /// they became active/standby.
    pub chosen_for: BTreeSet<String>,
    /// When the latest stop may give up its connections, on the host's clock.
    pub(super) stop_timeout_at: Time,
    /// Whether systemd has stopped the agent only to start it again.
    pub stops_for_restart: bool,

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
    /// Whether the frames that [`Self::no_delivery`] takes away arrive, but bypass the rules. This
    /// applies only with flooding.
    pub has_shaper: bool,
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

    /// The default routes that the agent finds. They are unknown unless a test sets them.
    pub default_routes: PerVersion<Option<DefaultRoutes>>,
    /// The ARP replies that are waiting to be read by the agent.
    pub(super) arp_replies: Vec<Reply>,
    pub(super) arp_budget: ArpBudget,
    /// Hosts that are unknown to the agent's socket. It neither sends datagrams to them nor reads
    /// datagrams from them.
    pub(super) unknown_peers: Vec<usize>,
    pub(super) run_files: RunFiles,
    pub(super) probes: ProbeSockets,
    pub(super) return_path: ReturnPath,
    /// Number of active faults that make each service's health check fail.
    pub health_failures: Vec<u32>,
    /// The server of each service.
    pub(super) servers: Vec<Server>,
    /// The early takeovers that the agent has last asked its kernel for.
    pub early_takeovers: EarlyTakeovers,
    /// Whether the agent refuses to run the checks, as if another user could change their scripts.
    pub are_checks_refused: bool,
    /// Number of active faults that keep the tracked interface down.
    pub(super) tracked_link_faults: u32,
    /// Whether the service interface has no carrier.
    pub unplugged: bool,
    /// Number of active faults that unplug the service interface.
    pub(super) unplug_faults: u32,
    /// Earliest time at which the agent is notified of the next frame on its service interface.
    pub(super) next_frame_notice_at: SimTime,

    /// Time until which checkpoint writes fail.
    pub no_checkpoint_until: SimTime,
    /// Whether the last checkpoint could not be written.
    pub(super) checkpoint_failed: bool,
    /// Number of the config file on the host's disk.
    pub file: u8,
    /// Whether the agent is replacing itself, in which case a new configuration has to wait.
    pub(super) is_restarting: bool,
    /// Protocol version of the binary.
    pub version: u8,
    /// Whether the agent runs with a configuration that differs from the cluster's.
    pub has_other_config: bool,
    /// The hosts that had no agent when this one started from a config file that omits them, and
    /// have not started since.
    pub omitted_at_start: BTreeSet<usize>,

    /// When the agent's timer fires.
    pub(super) wake_at: Option<SimTime>,
    /// Time until which frames are buffered so that they can be read in one batch.
    pub(super) batch_until: SimTime,
    /// Packets waiting to be read by the agent.
    pub(super) socket: Vec<Datagram>,
    /// Kernel replies and frame notifications that arrived while the agent was paused.
    pub(super) pending_inputs: Vec<Input>,
    /// Whether the kernel applies queued requests while the agent is paused.
    pub(super) kernel_continues: bool,
    /// Number of the latest kernel event. Earlier ones have been cancelled.
    pub(super) kernel_turn: u64,
    /// Sequence numbers of the other hosts' agents, as known to this agent.
    pub(super) peer_agents: BTreeMap<usize, u64>,
    /// Inbound and outbound impairments of the host's switch port.
    pub port: Port,
    /// The config's generation on the host's disk.
    pub(super) history: History,
    /// The persistent drain on the host's disk.
    pub(super) persistent_drain: PersistentDrain,
    /// The bars on the host's disk.
    pub(super) bars: BTreeSet<String>,
    /// The last active hosts on the host's disk.
    pub last_active: BTreeMap<String, LastActive>,
    /// The services in which the host has not been released since its boot, or `None` if no agent
    /// has run since.
    pub(super) unreleased: Option<BTreeSet<String>>,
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
    pub(super) failures_known_since: SimTime,
    /// The same, except that a new incarnation does not start it again.
    pub(super) last_failure_at: SimTime,
    /// The drain timeouts that may be running.
    pub(super) drain_timeouts: DrainTimeouts,
    /// The previous agent's checkpoint.
    pub(super) checkpoint: Option<Box<Checkpoint>>,
    pub(super) greatest_incarnation: u64,
}

impl Host {
    pub(super) fn new(rng: &mut SimRng, config: &Config) -> Self {
        let drift_ppm = config.drift_ppm;
        let fast_ppm = rng.below(2 * drift_ppm + 1) as i64 - drift_ppm as i64;
        let origin = rng.between(1_000, 1_000_000) * MS;

        Host {
            clock: Clock {
                origin,
                fast_ppm,
                stopped: 0,
            },
            kernel: Kernel {
                expiry_delay: rng.below(11) * MS,
                slow_ms: Kernel::USUAL_DELAY_MS,
                ..Kernel::default()
            },
            kernel_continues: true,
            version: VERSION,
            health_failures: vec![0; config.services.len()],
            servers: vec![Server::default(); config.services.len()],
            are_checks_refused: false,
            ..Host::default()
        }
    }

    /// Returns whether client packets reach the host.
    pub fn receives_client_traffic(&self) -> bool {
        self.receives_vip_frames() && self.uplink_loss < TOTAL_LOSS
    }

    /// Returns whether frames for the cluster MAC that get as far as the host's switch reach the
    /// host.
    pub(super) fn receives_vip_frames(&self) -> bool {
        self.cannot_receive == 0 && self.no_delivery == 0 && !self.unplugged
    }

    /// Returns whether frames for the cluster MAC arrive without passing the rules.
    pub(super) fn are_rules_bypassed(&self) -> bool {
        self.has_shaper && self.no_delivery > 0 && self.receives_segment_frames()
    }

    /// Returns whether the frames of peers and neighbours reach the service interface.
    pub(crate) fn receives_segment_frames(&self) -> bool {
        self.cannot_receive == 0 && self.off_segment == 0 && !self.unplugged
    }

    /// Returns whether the host is frozen, and further packets for it are dropped.
    pub(super) fn is_hypervisor_queue_full(&self) -> bool {
        self.kernel.is_frozen && self.queue_room == 0
    }

    /// Returns whether the uplink loses some of the router's frames, but not all.
    pub fn has_lossy_uplink(&self) -> bool {
        (1..TOTAL_LOSS).contains(&self.uplink_loss)
    }

    /// Returns whether the host's frames get as far as its switch.
    pub(super) fn can_send_frames(&self) -> bool {
        self.cannot_send == 0 && self.replies_lost_since.is_none() && !self.unplugged
    }

    /// Returns whether the host's frames of an IP version get as far as its switch.
    pub(crate) fn can_send_version(&self, version: IpVersion) -> bool {
        self.can_send_frames() && (version == IpVersion::V4 || self.ipv6_replies_lost == 0)
    }

    /// Returns whether packets for a VIP of an IP version that get as far as the host's switch
    /// reach the host.
    pub(crate) fn receives_version(&self, version: IpVersion) -> bool {
        self.receives_vip_frames() && (version == IpVersion::V4 || self.no_ipv6_delivery == 0)
    }

    /// Returns whether some clients cannot reach the host or do not receive its replies.
    pub fn has_broken_client_path(&self) -> bool {
        self.has_broken_ipv4_path() || self.no_ipv6_delivery > 0 || self.ipv6_replies_lost > 0
    }

    /// Returns whether IPv4 clients cannot reach the host or do not receive its replies.
    pub fn has_broken_ipv4_path(&self) -> bool {
        !self.receives_client_traffic()
            || self.no_return_path > 0
            || self.cannot_send > 0
            || self.uplink_loss > 0
            || self.uplink_blocks
            || self.replies_lost_since.is_some()
    }

    /// Whether the agent is handing its slices over or, in relay mode, has done so and is still
    /// relaying.
    pub fn is_leaving(&self) -> bool {
        matches!(self.state(), Some(HostState::Leaving | HostState::Left))
    }

    /// Returns whether the host has an agent that is not leaving.
    pub fn is_staying(&self) -> bool {
        self.node.is_some() && !self.is_leaving()
    }

    /// Returns the state of the host's agent, if it has one.
    pub fn state(&self) -> Option<HostState> {
        self.node.as_ref().map(|agent| agent.state())
    }

    /// Returns whether the kernel's lease is valid.
    pub fn has_lease(&self, now: SimTime) -> bool {
        self.kernel.is_lease_valid(self.clock.read(now))
    }

    /// Returns whether the agent with this sequence number has not exited yet.
    pub(super) fn has_agent(&self, agent: u64) -> bool {
        self.agent == agent && self.node.is_some()
    }

    /// Returns whether the agent is paused.
    pub fn is_paused(&self, now: SimTime) -> bool {
        self.paused_until > now
    }

    /// Returns the agent and its local time, unless it is paused.
    pub(super) fn running_agent(&mut self, now: SimTime) -> Option<(&mut Agent, Time)> {
        if self.is_paused(now) {
            return None;
        }
        Some((self.node.as_mut()?, self.clock.read(now)))
    }

    /// Removes the previous agent's checkpoint, and the drains and weight that it saved for its
    /// successor.
    pub(super) fn clear_saved_state(&mut self) {
        self.checkpoint = None;
        self.run_files.overrides = OperatorOverrides::default();
        self.persistent_drain = PersistentDrain::default();
    }

    /// Writes the agent's persistent drain to the disk.
    pub(super) fn store_persistent_drain(&mut self) {
        if let Some(agent) = &self.node {
            self.persistent_drain.clone_from(agent.persistent_drain());
        }
    }

    /// Returns whether an agent is running and not paused.
    pub fn is_running(&self, now: SimTime) -> bool {
        self.node.is_some() && self.paused_until <= now
    }
}
