//! Starts an agent from what is on its host's disk and in its kernel.

use std::collections::BTreeSet;

use onemac_config::ClusterConfig;
use onemac_core::node::{Input, Node, StartParams};
use onemac_core::report::{HostState, PROTOCOL_VERSION};
use onemac_decisions::agent::{Agent, Inheritance};
use onemac_decisions::arp_budget::ArpBudget;
use onemac_decisions::configs::{Configs, SavedState};
use onemac_decisions::frames::Frames;
use onemac_decisions::relay::OwnVips;

use super::host::RunFiles;
use super::nameservers::WatchedSocket;
use super::probes::ProbeSockets;
use super::return_path::ReturnPath;
use super::{Host, World};
use crate::fault::Incarnation;
use crate::files::{NO_OP_CHANGE, OLD_SECRET, SECRET};
use crate::mask::Mask;
use crate::name::{mac, name};

impl World {
    /// Starts an agent, unless one is already running or the config does not list the host.
    pub fn start(&mut self, host: usize, kind: Incarnation) {
        if self.hosts[host].node.is_some() {
            return;
        }
        self.has_started_on_free_vip |= self.foreign_owners == 0;

        let file = match kind {
            Incarnation::OtherConfig => self.file(NO_OP_CHANGE),
            _ => self.file(self.hosts[host].file),
        };
        let machine = &mut self.hosts[host];
        let run_files = machine.take_run_files(kind);

        // After a crash, the active configuration stays in effect and the file is loaded as if by a
        // reload.
        let starts_from_file = run_files.active_config.is_none();
        let active = run_files.active_config.unwrap_or_else(|| file.clone());
        let needs_reload = file.full_id != active.full_id;
        let Some(me) = active.config.host(&name(host)).cloned() else {
            return;
        };
        let saved_state = SavedState {
            history: Some(machine.history),
            ..run_files.saved_state
        };
        let configs = Configs::new(active, SECRET, me, String::new(), saved_state);

        self.prepare_host(host, kind);
        self.forget_unknown_roles(host, configs.active());
        self.track_omitted_hosts(host, starts_from_file.then(|| configs.active()));
        let node = self.start_core(host, kind, &configs);
        self.record_start(host, &node);

        // The previous release does not wait after a boot.
        let machine = &mut self.hosts[host];
        if self.config.protocol(host) < PROTOCOL_VERSION {
            machine.last_active.clear();
            machine.unreleased = Some(BTreeSet::new());
        }

        let inherited = Inheritance {
            lease_until: Some(machine.kernel.lease_until),
            overrides: run_files.overrides,
            shares: run_files.shares,
            persistent_drain: machine.persistent_drain.clone(),
            bars: machine.bars.clone(),
            last_active: machine.last_active.clone(),
            unreleased: machine.unreleased.clone(),
            roles: machine.roles.clone(),
            findings: run_files.findings,
        };
        self.counts.drained_starts += u64::from(!inherited.persistent_drain.is_empty());
        self.create_agent(host, node, configs, inherited);

        self.update_unknown_peers(host);
        self.forget_former_choices(host);
        self.check_vip_at_startup(host);
        self.follow_up(host);
        if needs_reload {
            self.reload(host, &file.config, false);
        }

        // An agent that resumes its incarnation may have outdated results.
        self.report_all_health(host);
    }

    /// Updates [`Host::omitted_at_start`] for a host that starts, from `file` or else from its run
    /// directory.
    fn track_omitted_hosts(&mut self, host: usize, file: Option<&ClusterConfig>) {
        for machine in &mut self.hosts {
            machine.omitted_at_start.remove(&host);
        }

        let omitted = file.map(|config| self.dead_hosts_missing_from(config));
        self.hosts[host].omitted_at_start = omitted.unwrap_or_default();
    }

    fn dead_hosts_missing_from(&self, config: &ClusterConfig) -> BTreeSet<usize> {
        (0..self.hosts.len())
            .filter(|host| self.hosts[*host].node.is_none())
            .filter(|host| config.host(&name(*host)).is_none())
            .collect()
    }

    /// Resets the state that the daemon keeps in memory beside its agent.
    fn prepare_host(&mut self, host: usize, kind: Incarnation) {
        self.log(|| format!("{} starts", name(host)));
        self.flush_kernel_queue(host);
        if kind != Incarnation::Same {
            self.observer.on_agent_exit(host);
        }

        let machine = &mut self.hosts[host];
        machine.agent += 1;
        machine.is_restarting = false;
        machine.stops_for_restart = false;
        machine.has_other_config = kind == Incarnation::OtherConfig;
        machine.uses_old_secret = machine.has_old_secret;

        machine.peer_agents.clear();
        machine.unauthenticated_from.clear();
        machine.wake_at = None;
        machine.next_frame_notice_at = 0;

        machine.own_vips = OwnVips::default();
        machine.address_announcer = None;
        machine.stranded_vips.clear();
        machine.arp_replies.clear();
        machine.arp_budget = ArpBudget::new();
        machine.probes = ProbeSockets::default();

        machine.early_takeovers.clear();
        machine.kernel.early_takeovers.clear();
        for server in &mut machine.servers {
            server.socket = WatchedSocket::None;
        }
    }

    fn start_core(&mut self, host: usize, kind: Incarnation, configs: &Configs) -> Node {
        let machine = &mut self.hosts[host];

        // While writes are failing, the stored checkpoint may be older than the last report.
        if kind != Incarnation::Same || self.now < machine.no_checkpoint_until {
            machine.checkpoint = None;
        }

        let params = StartParams {
            mac: mac(host),
            incarnation: machine.next_incarnation(kind),
            leftover: machine.kernel.installed.requested.clone(),
            lease_until: Some(machine.kernel.lease_until),
            checkpoint: machine.checkpoint.take(),
            ..configs.start_params()
        };
        let mut node = Node::start(params, machine.clock.read(self.now));

        if let Some(rule) = self.config.mutation {
            node.disable_rule(rule);
        }
        node
    }

    /// Records for the checkers what a new agent can know.
    fn record_start(&mut self, host: usize, node: &Node) {
        let kernel_latency = self.kernel_latency(host);
        let machine = &mut self.hosts[host];
        let has_resumed = node.state() != HostState::Joining;
        machine.knows_kernel_state = has_resumed;

        // An agent that resumes an incarnation knows about the host failures that its predecessor
        // recorded.
        if !has_resumed || machine.checkpoint_failed {
            machine.orphaned = Mask::default();
        }
        machine.down_hosts.clear();
        machine.failures_known_since = self.now;

        if has_resumed {
            self.knowledge.record_resume(host, self.now, kernel_latency);
        } else {
            self.knowledge
                .record_start(host, machine.version, self.now, kernel_latency);
        }
    }

    fn create_agent(&mut self, host: usize, node: Node, configs: Configs, inherited: Inheritance) {
        let machine = &mut self.hosts[host];
        let now = machine.clock.read(self.now);

        let secret = if machine.uses_old_secret {
            OLD_SECRET
        } else {
            SECRET
        };
        let frames = Frames::new(&configs.active().cluster, &[secret], mac(host));
        let run_id = ((host as u64) << 32 | machine.agent).to_le_bytes();

        let mut agent = Agent::new(now, node, configs, frames, run_id);
        agent.set_dedicated_network(self.config.own_network);
        agent.emulate_message_version(machine.version);
        machine.return_path = ReturnPath::new(now, inherited.findings.lost_return_path);
        agent.restore(now, inherited);
        agent.emulate_protocol(self.config.protocol(host));

        if let Some(defect) = self.config.defect {
            agent.add_defect(defect);
        }

        if self.config.local.tracks_link {
            agent.set_links(now, machine.interfaces_up());
        }
        if machine.unplugged {
            agent.handle(now, Input::Link { up: false });
        }

        machine.node = Some(agent);
    }
}

impl Host {
    /// Empties the run directory, and returns what an agent that starts this way finds in it.
    fn take_run_files(&mut self, kind: Incarnation) -> RunFiles {
        if kind != Incarnation::Same {
            self.run_files = RunFiles::default();
        }
        if self.has_other_config {
            self.run_files.active_config = None;
        }
        std::mem::take(&mut self.run_files)
    }

    fn next_incarnation(&mut self, kind: Incarnation) -> u64 {
        let incarnation = match kind {
            Incarnation::Earlier => (self.greatest_incarnation / 2).max(1) + self.agent,
            _ => self.greatest_incarnation + 1000,
        };
        self.greatest_incarnation = self.greatest_incarnation.max(incarnation);
        incarnation
    }
}
