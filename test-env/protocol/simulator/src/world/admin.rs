//! Simulates an operator who issues commands and changes config files, using the production code.

use onemac_config::ClusterConfig;
use onemac_decisions::agent::Requester;
use onemac_decisions::commands::{AdminCommand as AgentCommand, Edit};
use onemac_decisions::configs::HashedConfig;
use onemac_decisions::core_config;

use super::World;
use crate::config::RunKind;
use crate::fault::AdminCommand;
use crate::files::{self, FEWER_HOSTS, NO_OP_CHANGE};
use crate::name::name;

impl World {
    /// Changes the config file with which the agents start. Call this before running the world.
    pub fn edit_first_file(&mut self, edit: impl FnOnce(&mut ClusterConfig)) {
        let mut config = ClusterConfig::clone(&files::file(&self.config, 0).config);
        edit(&mut config);

        let file = HashedConfig::new(config, &files::SECRET);
        self.cluster = core_config::cluster(&file.config, file.full_id);
        self.files.insert(0, file);
    }

    /// Returns a file by its number.
    pub fn file(&mut self, number: u8) -> HashedConfig {
        self.files
            .entry(number)
            .or_insert_with(|| files::file(&self.config, number))
            .clone()
    }

    /// Issues a command for a host. A paused agent does not receive it.
    pub fn command(&mut self, host: usize, command: AdminCommand) {
        let is_remote = self.config.kind == RunKind::Admin && self.rng.chance(500);
        let issuer = (host + usize::from(is_remote)) % self.hosts.len();
        let command = match command {
            AdminCommand::Drain => AgentCommand::Drain { service: None },
            AdminCommand::PersistentDrain => AgentCommand::PersistentDrain { service: None },
            AdminCommand::Resume => AgentCommand::Resume { service: None },
            AdminCommand::Weight(weight) => AgentCommand::Weight { weight },
        };

        let target = is_remote.then(|| name(host));
        self.step_if_running(issuer, |agent, now| {
            agent.submit_command(now, target.as_deref(), command)
        });
    }

    /// Installs a config file and reloads it.
    pub(super) fn stage(&mut self, host: usize, number: u8, force: bool) {
        if !self.hosts[host].is_restarting {
            self.hosts[host].file = number;
            let file = self.file(number);
            self.reload(host, &file.config, force);
        }
    }

    /// Makes a running agent load a configuration, as `onemac reload` does.
    pub fn reload(&mut self, host: usize, config: &ClusterConfig, force: bool) {
        let Some((agent, now)) = self.hosts[host].running_agent(self.now) else {
            return;
        };

        let result = agent
            .configs()
            .admit(agent, config, force)
            .map(|()| agent.reload(now, config.clone()));
        self.log(|| format!("{} reloads: {result:?}", name(host)));
        self.follow_up(host);
    }

    /// Sends a config file to all hosts that one host can hear. Unlike `onemac apply`, this does
    /// not roll back if a host rejects it.
    pub(super) fn apply(&mut self, host: usize, number: u8) {
        let command = AgentCommand::Apply {
            config: self.file(number).config.to_yaml(),
            force: false,
        };
        for to in 0..self.hosts.len() {
            self.step(host, |agent, now| {
                agent.submit_command(now, Some(&name(to)), command.clone())
            });
        }
    }

    /// Writes a config file that an agent has accepted, and reloads it.
    pub(super) fn edit(&mut self, host: usize, requester: Requester, edit: &Edit) {
        let (number, file) = self
            .files
            .iter()
            .find(|(_, file)| *edit == Edit::Replace(file.config.to_yaml()))
            .expect("the admin applies only the run's files");

        let machine = &mut self.hosts[host];
        machine.file = *number;
        if let Some(agent) = &mut machine.node {
            let result = agent.reload(
                machine.clock.read(self.now),
                ClusterConfig::clone(&file.config),
            );
            agent.reply(requester, Ok(result));
        }
    }

    /// Records which hosts are unknown to an agent's socket.
    pub(super) fn update_unknown_peers(&mut self, host: usize) {
        let agent = self.hosts[host].node.as_ref();
        let peers = agent.map(|it| it.configs().peers()).unwrap_or_default();

        // Comparing names is slow with hundreds of hosts, and usually none is missing.
        let mut unknown = Vec::new();
        if peers.len() + 1 < self.hosts.len() {
            unknown.extend(self.other_hosts(host).map(|(other, _)| other));
            unknown.retain(|other| !peers.values().any(|peer| *peer == name(*other)));
        }
        self.hosts[host].unknown_peers = unknown;
    }

    /// Returns the number of the newest installed config file that lists all hosts.
    pub(super) fn newest_file(&self) -> u8 {
        let files = self.hosts.iter().map(|machine| machine.file);
        files
            .filter(|number| !(FEWER_HOSTS..=NO_OP_CHANGE).contains(number))
            .max()
            .unwrap_or_default()
    }

    /// Makes the newest complete config file the one that all hosts are expected to have.
    pub fn settle_config(&mut self) {
        let file = self.file(self.newest_file());
        self.cluster = core_config::cluster(&file.config, file.full_id);
    }
}
