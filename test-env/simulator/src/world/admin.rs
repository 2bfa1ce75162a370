//! Simulates an operator who issues commands and changes config files, using the production code.

use onemac_config::Definition;
use onemac_decisions::agent::{Agent, Asker};
use onemac_decisions::commands::{AdminCommand as Shipped, Edit};
use onemac_decisions::definitions::Named;
use onemac_decisions::for_core;

use super::World;
use crate::config::Kind;
use crate::fault::AdminCommand;
use crate::files::{self, FEWER_HOSTS, ODD};
use crate::name::name;

impl World {
    /// Returns a file by its number.
    pub fn file(&mut self, number: u8) -> Named {
        self.files.entry(number).or_insert_with(|| files::file(&self.config, number)).clone()
    }

    /// Issues a command for a host. A paused agent does not receive it.
    pub(super) fn command(&mut self, host: usize, command: AdminCommand) {
        let is_remote = self.config.kind == Kind::Admin && self.dice.chance(500);
        let at = (host + usize::from(is_remote)) % self.hosts.len();
        let command = match command {
            AdminCommand::Drain => Shipped::Drain { service: None },
            AdminCommand::Resume => Shipped::Resume { service: None },
            AdminCommand::Weight(weight) => Shipped::Weight { weight },
        };
        if self.hosts[at].awake(self.now) {
            self.step(at, |agent, now| agent.command(now, is_remote.then(|| name(host)).as_deref(), command));
        }
    }

    /// Installs a config file and reloads it.
    pub(super) fn stage(&mut self, host: usize, number: u8, meant: bool) {
        if !self.hosts[host].restarting {
            self.hosts[host].file = number;
            let file = self.file(number);
            self.reload(host, &file.definition, meant);
        }
    }

    /// Makes a running agent load a configuration, as `onemac reload` does.
    pub fn reload(&mut self, host: usize, definition: &Definition, meant: bool) {
        let h = &mut self.hosts[host];
        let now = h.clock.read(self.now);
        let Some(agent) = h.node.as_mut().filter(|_| h.paused_until <= self.now) else { return };
        let said =
            agent.definitions.admit(agent, definition, meant).map(|()| agent.reload(now, definition.clone()));
        self.tell(|| format!("{} reloads: {said:?}", name(host)));
        self.follow_up(host);
    }

    /// Sends a config file to all hosts that one host can hear. Unlike `onemac apply`, this does not roll back if a
    /// host rejects it.
    pub(super) fn apply(&mut self, host: usize, number: u8) {
        let command = Shipped::Apply { definition: self.file(number).definition.to_yaml(), force: false };
        for to in 0..self.hosts.len() {
            self.step(host, |agent, now| agent.command(now, Some(&name(to)), command.clone()));
        }
    }

    /// Writes a config file that an agent has accepted, and reloads it.
    pub(super) fn edit(&mut self, host: usize, asker: Asker, edit: &Edit) {
        let is_it = |(_, file): &(&u8, &Named)| *edit == Edit::Replace(file.definition.to_yaml());
        let (number, file) = self.files.iter().find(is_it).expect("the admin applies only the run's files");
        let h = &mut self.hosts[host];
        h.file = *number;
        if let Some(agent) = &mut h.node {
            let said = agent.reload(h.clock.read(self.now), Definition::clone(&file.definition));
            agent.answer(asker, Ok(said));
        }
    }

    /// Records which hosts are unknown to an agent's socket.
    pub(super) fn follow_peers(&mut self, host: usize) {
        let peers =
            self.hosts[host].node.as_ref().map(|agent: &Agent| agent.definitions.peers()).unwrap_or_default();
        let is_unknown = |other: &usize| *other != host && !peers.values().any(|peer| *peer == name(*other));
        let all = if peers.len() + 1 < self.hosts.len() { self.hosts.len() } else { 0 };
        self.hosts[host].unknown = (0..all).filter(is_unknown).collect();
    }

    /// Returns the number of the newest installed config file that lists all hosts.
    pub(super) fn newest_file(&self) -> u8 {
        let files = self.hosts.iter().map(|h| h.file);
        files.filter(|number| !(FEWER_HOSTS..=ODD).contains(number)).max().unwrap_or_default()
    }

    /// Makes the newest complete config file the one that all hosts are expected to have.
    pub fn settle_definition(&mut self) {
        let file = self.file(self.newest_file());
        self.cluster = for_core::cluster(&file.definition, file.whole);
    }
}
