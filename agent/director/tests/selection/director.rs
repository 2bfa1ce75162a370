//! One simulated director, which drives the selector as the agent's worker thread does.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::Service;
use onemac_core::delivery::IpVersion;
use onemac_core::time::Time;
use onemac_director::command::BackendCommand;
use onemac_director::pool::{Key, Target};
use onemac_director::selector::{Machines, PreviousRun, Selection, Selector};
use onemac_director::slots;

pub struct Director {
    pub name: String,
    pub selector: Selector,
    pub selection: Selection,
    /// Index into the service's targets for each slot, by service.
    pub slots: BTreeMap<String, Vec<u16>>,
    /// Number of consecutive failed checks of each server, counted independently of the selector.
    pub failures: BTreeMap<Key, u32>,
}

impl Director {
    pub fn start(name: &str, services: &[Service], previous: PreviousRun, now: Time) -> Self {
        let mut director = Director {
            name: name.into(),
            selector: Selector::new(previous, now),
            selection: Selection::default(),
            slots: BTreeMap::new(),
            failures: BTreeMap::new(),
        };
        director.reload(services, now);
        director.evaluate(now);
        director
    }

    /// Returns the state that survives a restart of the agent.
    pub fn saved(&self) -> PreviousRun {
        PreviousRun {
            changes: self.selector.changes.clone(),
            unhealthy: self.selection.unhealthy_servers.clone(),
            unchecked: self.selection.unchecked_servers.clone(),
            former: self.selector.former.clone(),
            continued: true,
        }
    }

    pub fn reload(&mut self, services: &[Service], now: Time) {
        self.selector
            .changes
            .cancel_conflicting(&self.name, services);
        self.selector.reconfigure(services.to_vec(), now);
        self.servers_changed(now);
    }

    /// Runs an operator's command, and returns whether it was accepted.
    pub fn command(
        &mut self,
        service: &Service,
        server: &str,
        command: BackendCommand,
        now: Time,
    ) -> bool {
        let servers = &self.selection.servers[&service.name];
        let result = self
            .selector
            .changes
            .apply_command(&self.name, service, servers, server, command);
        self.servers_changed(now);
        result.is_ok()
    }

    pub fn servers_changed(&mut self, now: Time) {
        self.failures = self
            .selector
            .checks(now)
            .iter()
            .map(|(it, server, _)| (server.key(it), 0))
            .collect();
    }

    /// Checks every server once. `passes` is called with the server's name.
    pub fn check(&mut self, now: Time, mut passes: impl FnMut(&str) -> bool) {
        for (key, failures) in &mut self.failures {
            let result = if passes(&key.1) {
                Ok(())
            } else {
                Err("connection refused".to_owned())
            };
            *failures = if result.is_ok() { 0 } else { *failures + 1 };
            self.selector.record_check(key, result, None, now);
        }
    }

    /// Evaluates the servers, and returns whether any weight has changed.
    pub fn evaluate(&mut self, now: Time) -> bool {
        let none = &BTreeSet::new();
        let selection = self.selector.evaluate(
            Machines {
                responding: none,
                silent: none,
            },
            now,
        );
        let has_changed = selection.targets != self.selection.targets;
        self.selection = selection;
        if has_changed {
            let slots = |it: &Service| {
                (
                    it.name.clone(),
                    self.assign(it, &self.selection.targets[&it.name]),
                )
            };
            self.slots = self.selector.services.iter().map(slots).collect();
        }
        has_changed
    }

    pub fn assign(&self, service: &Service, targets: &[Target]) -> Vec<u16> {
        slots::assign(
            &self.selector.services,
            service,
            targets,
            IpVersion::V4,
            |_| true,
        )
    }

    /// Returns the server of each slot.
    pub fn chosen(&self, service: &str) -> Vec<&Target> {
        let targets = &self.selection.targets[service];
        self.slots[service]
            .iter()
            .map(|index| &targets[usize::from(*index)])
            .collect()
    }
}
