//! Simulates an operator who issues commands and changes config files, using the production code.

use onemac_config::ClusterConfig;
use onemac_decisions::agent::{Agent, Requester};
use onemac_decisions::commands::{AdminCommand as Shipped, Edit};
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
    pub(super) fn command(&mut self, host: usize, command: AdminCommand) {
        let is_remote = self.config.kind == RunKind::Admin && self.rng.chance(500);
        let at = (host + usize::from(is_remote)) % self.hosts.len();
        let command = match command {
            AdminCommand::Drain => Shipped::Drain { service: None },
            AdminCommand::Resume => Shipped::Resume { service: None },
            AdminCommand::Weight(weight) => Shipped::Weight { weight },
        };
        if self.hosts[at].is_running(self.now) {
            self.step(at, |agent, now| {
                agent.submit_command(now, is_remote.then(|| name(host)).as_deref(), command)
            });
        }
    }

    /// Installs a config file and reloads it.
    pub(super) fn stage(&mut self, host: usize, number: u8, meant: bool) {
        if !self.hosts[host].restarting {
            self.hosts[host].file = number;
            let file = self.file(number);
            self.reload(host, &file.config, meant);
        }
    }

    /// Makes a running agent load a configuration, as `onemac reload` does.
    pub fn reload(&mut self, host: usize, config: &ClusterConfig, meant: bool) {
        let h = &mut self.hosts[host];
        let now = h.clock.read(self.now);
        let Some(agent) = h.node.as_mut().filter(|_| h.paused_until <= self.now) else {
            return;
        };
        let said = agent
            .configs
            .admit(agent, config, meant)
            .map(|()| agent.reload(now, config.clone()));
        self.log(|| format!("{} reloads: {said:?}", name(host)));
        self.follow_up(host);
    }

    /// Sends a config file to all hosts that one host can hear. Unlike `onemac apply`, this does
    /// not roll back if a host rejects it.
    pub(super) fn apply(&mut self, host: usize, number: u8) {
        let command = Shipped::Apply {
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
    pub(super) fn edit(&mut self, host: usize, asker: Requester, edit: &Edit) {
        let is_it =
            |(_, file): &(&u8, &HashedConfig)| *edit == Edit::Replace(file.config.to_yaml());
        let (number, file) = self
            .files
            .iter()
            .find(is_it)
            .expect("the admin applies only the run's files");
        let h = &mut self.hosts[host];
        h.file = *number;
        if let Some(agent) = &mut h.node {
            let said = agent.reload(h.clock.read(self.now), ClusterConfig::clone(&file.config));
            agent.reply(asker, Ok(said));
        }
    }

    /// Records which hosts are unknown to an agent's socket.
    pub(super) fn update_unknown_peers(&mut self, host: usize) {
        let peers = self.hosts[host]
            .node
            .as_ref()
            .map(|agent: &Agent| agent.configs.peers())
            .unwrap_or_default();
        let is_unknown =
            |other: &usize| *other != host && !peers.values().any(|peer| *peer == name(*other));
        let all = if peers.len() + 1 < self.hosts.len() {
            self.hosts.len()
        } else {
            0
        };
        self.hosts[host].unknown = (0..all).filter(is_unknown).collect();
    }

    /// Returns the number of the newest installed config file that lists all hosts.
    pub(super) fn newest_file(&self) -> u8 {
        let files = self.hosts.iter().map(|h| h.file);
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
