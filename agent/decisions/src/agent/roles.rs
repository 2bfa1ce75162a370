//! Keeps this host's [roles](crate::roles) in step with the core, and passes their hooks to the
//! driver in the [right order](hook_order).

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{ClusterConfig, Role};
use onemac_core::node::Input;
use onemac_core::time::Time;

use super::hook_order::{self, HookOrder};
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
        self.hook_order = HookOrder::default();
        self.roles.stop(installed)
    }

    /// Records that the hooks of the oldest [`Output::Hooks`] have ended or timed out.
    pub fn finish_hooks(&mut self, now: Time) {
        self.hook_order.finish_oldest();
        self.report_step_downs(now);
    }

    /// Returns whether `active` hooks are due that the driver has not been given yet.
    pub fn has_held_hooks(&self) -> bool {
        self.hook_order.has_held()
    }

    /// Like [`Self::has_held_hooks`], for one service.
    pub fn holds_hooks_of(&self, service: &str) -> bool {
        self.hook_order.holds(service)
    }

    /// Returns the services whose `active` hooks wait for another host's hooks, each with that host.
    pub fn awaited_hooks(&self, now: Time) -> BTreeMap<String, String> {
        self.hook_order.awaited_peers(now, self.hook_state())
    }

    /// Returns the longest time that the hooks can take for which another host may be waiting, or
    /// `None` if there are none. A stopping agent must keep running until they have ended.
    pub fn step_down_limit(&self) -> Option<Duration> {
        self.hook_order.step_downs().map(|(_, limit)| limit).max()
    }

    /// Returns what this host reports as its `pending_hooks`.
    pub fn pending_hooks(&self) -> BTreeMap<String, u32> {
        self.hook_order.pending_hooks(self.hook_state())
    }

    fn report_step_downs(&mut self, now: Time) {
        if self.hook_order.take_news() {
            let is_pending = self.step_down_limit().is_some();
            self.handle(now, Input::StepDown { is_pending });
        }
    }

    /// Queues an output for each change of role, and for the hooks that may start.
    pub(super) fn update_roles(&mut self, now: Time) {
        // A hook must find the kernel set up for the config that it comes from.
        if self.is_installing_config() {
            return;
        }

        let (roles, local) = self.role_parts();
        let transitions = roles.update(local);
        if transitions.is_empty() && !self.hook_order.has_held() {
            return;
        }

        // Hooks that need not wait keep the order of the transitions.
        let mut due = self.with_hook_order(|order, local| order.release(now, local));
        for transition in transitions {
            self.outputs.push_back(Output::Role(transition.clone()));
            self.with_hook_order(|order, local| {
                due.extend(order.handle_transition(now, local, transition));
                due.extend(order.release(now, local));
            });
        }
        self.outputs.extend(due.into_iter().map(Output::Hooks));
        self.report_step_downs(now);
    }

    fn with_hook_order<T>(
        &mut self,
        call: impl FnOnce(&mut HookOrder, hook_order::LocalState) -> T,
    ) -> T {
        let mut order = std::mem::take(&mut self.hook_order);
        let result = call(&mut order, self.hook_state());
        self.hook_order = order;
        result
    }

    fn hook_state(&self) -> hook_order::LocalState<'_> {
        hook_order::LocalState {
            node: &self.node,
            configs: &self.configs,
            roles: &self.roles,
            is_link_up: self.is_link_up,
            defect: self.defect,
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
