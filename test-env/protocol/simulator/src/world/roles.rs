//! Records each host's roles for the checkers.

use onemac_config::{ClusterConfig, Mode, Role};
use onemac_decisions::roles::Transition;

use super::World;
use crate::name::{index, name};

impl World {
    /// Records a host's new role.
    pub(super) fn record_role(&mut self, host: usize, transition: Transition) {
        if transition.ends_split_brain {
            self.hosts[host].address_announcer = None;
        }

        let Transition { service, role, .. } = transition;
        self.log(|| format!("{} is {role} for {service}", name(host)));

        let before = self.hosts[host].roles.insert(service.clone(), role);
        if before != Some(role) {
            self.hosts[host].role_changes.push((service.clone(), role));
        }
        if before == Some(Role::Active) && role != Role::Active {
            self.record_step_down(host, &service);
        }
        if role == Role::Active && before != Some(Role::Active) {
            self.counts.activations += 1;
            self.with_observer(|observer, world| observer.on_activation(world, host, &service));
        }
    }

    /// Records the active/standby services that an agent's current tables give to its own host.
    pub(super) fn record_choices(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some(agent) = &machine.node else { return };

        for service in &agent.configs().active().services {
            let owner = agent.table(&service.name).and_then(|table| table.owner(0));
            if service.mode == Mode::Single && owner.and_then(index) == Some(host) {
                machine.chosen_for.insert(service.name.clone());
            }
        }
    }

    /// Forgets the choices for services that a host's new config does not have as active/standby.
    pub(super) fn forget_former_choices(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some(agent) = &machine.node else { return };

        let config = agent.configs().active();
        machine.chosen_for.retain(|name| {
            let service = config.service(name);
            service.is_some_and(|service| service.mode == Mode::Single)
        });
    }

    /// Forgets the roles that a crashed agent had in services that its successor's config lacks.
    /// The successor has no hooks for them, so the operator has to stop their servers.
    pub(super) fn forget_unknown_roles(&mut self, host: usize, config: &ClusterConfig) {
        let roles = &mut self.hosts[host].roles;
        roles.retain(|service, _| config.service(service).is_some());
    }

    /// Runs the `stopped` hooks of an agent that is about to exit.
    pub(super) fn give_up_roles(&mut self, host: usize) {
        self.keep_hooks_after_exit(host);
        let Some(agent) = &mut self.hosts[host].node else {
            return;
        };

        let installed = agent.configs().active().clone();
        for transition in agent.give_up_roles(&installed) {
            self.record_role(host, transition);
        }
    }
}
