//! Keeps this host's [roles](crate::roles) in step with the core.

use onemac_config::{ClusterConfig, Role};

use super::{Agent, Output};
use crate::roles::{LocalState, Roles, Transition};

impl Agent {
    /// Returns this host's role in a service, or `None` if the service is not active/standby,
    /// or has just become so and has no role yet.
    pub fn role(&self, service: &str) -> Option<Role> {
        self.roles.get(service)
    }

    /// Gives up all roles, because the agent is about to exit. `installed` is the config that the
    /// driver has applied last. Do not poll after this.
    pub fn give_up_roles(&mut self, installed: &ClusterConfig) -> Vec<Transition> {
        self.roles.stop(installed)
    }

    /// Queues an output for each change of role.
    pub(super) fn update_roles(&mut self) {
        // A hook must find the kernel set up for the config that it comes from.
        if self.is_installing_config() {
            return;
        }

        let (roles, local) = self.role_parts();
        for transition in roles.update(local) {
            self.outputs.push_back(Output::Role(transition));
        }
    }

    pub(super) fn role_parts(&mut self) -> (&mut Roles, LocalState<'_>) {
        let local = LocalState {
            node: &self.node,
            config: self.configs.active(),
            name: &self.configs.me.name,
            healths: &self.healths,
            split_brains: &self.split_brains,
            is_link_up: self.is_link_up,
        };
        (&mut self.roles, local)
    }
}
