//! Stops, crashes and restarts agents, and keeps what they leave behind for their successors.

use onemac_config::ClusterConfig;
use onemac_core::connection_lists::ConnectionLists;
use onemac_core::node::Checkpoint;
use onemac_decisions::agent::Agent;

use super::host::RunFiles;
use super::{Event, World};
use crate::clock::{MS, SimTime, nanos};
use crate::fault::Incarnation;
use crate::kernel::KernelRequest;
use crate::name::name;

/// Delay before a failed checkpoint write is retried.
const CHECKPOINT_RETRY_DELAY: SimTime = 1000 * MS;

impl World {
    /// Kills an agent.
    pub fn kill(&mut self, host: usize) {
        self.log(|| format!("{} is killed", name(host)));
        self.crash_agent(host);
    }

    /// Terminates the agent and starts one with the next protocol version.
    pub(super) fn upgrade(&mut self, host: usize) {
        self.crash_agent(host);
        self.hosts[host].checkpoint = None;
        self.hosts[host].version += 1;
        self.start(host, Incarnation::Later);
    }

    /// Kills the agent. Only the first of its queued kernel requests may still be applied.
    pub(super) fn crash_agent(&mut self, host: usize) {
        if self.remove_agent(host).is_some() {
            self.has_cause_for_doubt = true;

            let machine = &mut self.hosts[host];
            machine
                .kernel
                .queue
                .truncate(usize::from(self.rng.chance(500)));
            machine.kernel_continues = true;
            machine.paused_until = 0;
        }
    }

    /// Cuts a host's power. Its kernel stops immediately and its run directory is lost.
    pub(super) fn power_cut(&mut self, host: usize) {
        self.crash_agent(host);

        let machine = &mut self.hosts[host];
        machine.kernel.queue.clear();
        machine.kernel.clear();
        machine.kernel.oldest_socket = None;
        machine.run_files = RunFiles::default();
        machine.roles.clear();
        machine.unreleased = None;
        machine.checkpoint = None;
        self.drop_connections_if_expired(host);
    }

    /// Shuts the agent down gracefully and removes everything it created. The last host leaves its
    /// kernel state in place until the lease expires.
    pub(super) fn stop_agent(&mut self, host: usize) {
        self.log(|| format!("{} ends", name(host)));
        self.observer.on_agent_exit(host);
        self.drop_abandoned_connections(host);
        self.give_up_sockets(host);
        self.give_up_roles(host);
        let Some(agent) = self.remove_agent(host) else {
            return;
        };

        let machine = &mut self.hosts[host];
        machine.checkpoint = agent.checkpoint_if_still_serving(machine.clock.read(self.now));
        if machine.checkpoint.is_none() {
            machine.run_files.active_config = None;
            if machine.stops_for_restart {
                machine.run_files.shares = agent.shares_while_serving().clone();
            }
            self.queue_kernel_request(host, KernelRequest::Clear);
        }
    }

    fn give_up_sockets(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let now = machine.clock.read(self.now);
        if let Some(cut) = machine.node.as_mut().and_then(|it| it.give_up_sockets(now)) {
            self.request_cut(host, cut);
        }
    }

    fn remove_agent(&mut self, host: usize) -> Option<Agent> {
        let machine = &mut self.hosts[host];
        let agent = machine.node.take()?;
        machine.kernel.is_frozen = false;

        machine.greatest_incarnation = machine.greatest_incarnation.max(agent.incarnation());
        machine.history = agent.configs().saved_state().history.unwrap_or_default();
        machine.bars.clone_from(agent.healths().bars());
        machine.last_active = agent.healths().last_active_hosts();
        machine.unreleased = Some(agent.healths().unreleased_services());
        let active_config = Some(agent.configs().active_with_digests().clone());
        machine.run_files = RunFiles {
            active_config,
            saved_state: agent.configs().saved_state().clone(),
            overrides: agent.overrides(),
            findings: agent.findings(machine.return_path.losses),
            ..RunFiles::default()
        };

        machine.wake_at = None;
        machine.lists = ConnectionLists::default();
        machine.socket.clear();
        machine.pending_inputs.clear();
        machine.latest_reports.clear();

        self.knowledge.record_stop(host, self.now);
        Some(agent)
    }

    /// Replaces an agent with a new one as soon as no slices are moving on its host.
    pub(super) fn restart(&mut self, host: usize, agent: u64) {
        let file = self.file(self.hosts[host].file);
        let machine = &self.hosts[host];
        let node = match &machine.node {
            Some(node) if machine.agent == agent => node,
            _ => return,
        };

        if machine.is_paused(self.now) || !node.is_settled() || !machine.kernel.queue.is_empty() {
            let retry_at = self.now + nanos(self.config.timing.heartbeat) / 4;
            self.schedule(retry_at, Event::Restart { host, agent });
            return;
        }

        let now = machine.clock.read(self.now);
        let file = (!machine.has_other_config).then(|| ClusterConfig::clone(&file.config));
        if node.ensure_restartable(now, file).is_err() {
            return;
        }

        if let Some(checkpoint) = node.checkpoint() {
            self.save_checkpoint(host, Some(checkpoint));
        }
        self.crash_agent(host);
        self.hosts[host].is_restarting = true;

        let at = self.now + self.rng.between(5, 30) * MS;
        let incarnation = Incarnation::Same;
        self.schedule(at, Event::Start { host, incarnation });
    }

    /// Writes an agent's checkpoint, or schedules a retry if that fails.
    pub(super) fn save_checkpoint(&mut self, host: usize, checkpoint: Option<Box<Checkpoint>>) {
        let machine = &mut self.hosts[host];
        machine.checkpoint_failed = self.now < machine.no_checkpoint_until;

        if machine.checkpoint_failed {
            let at = machine.no_checkpoint_until + CHECKPOINT_RETRY_DELAY;
            let agent = machine.agent;
            self.schedule(at, Event::RetryCheckpoint { host, agent });
        } else {
            machine.checkpoint = checkpoint;
        }
    }

    pub(super) fn retry_checkpoint(&mut self, host: usize, agent: u64) {
        let machine = &self.hosts[host];
        if !machine.has_agent(agent) || !machine.checkpoint_failed {
            return;
        }

        if machine.is_paused(self.now) {
            let at = machine.paused_until + CHECKPOINT_RETRY_DELAY;
            self.schedule(at, Event::RetryCheckpoint { host, agent });
        } else if let Some(node) = &machine.node {
            self.save_checkpoint(host, node.saved_checkpoint());
        }
    }
}
