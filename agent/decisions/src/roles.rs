//! Determines this host's role in each active/standby service, and which role hooks a change triggers.
//!
//! Roles follow from what the kernel accepts. They never influence which host serves.

use std::collections::BTreeMap;

use onemac_config::{ClusterConfig, Mode, Role, RoleHook, Service};
use onemac_core::report::HostState;

use crate::agent::Agent;
use crate::unhealthy::Unhealthy;

/// This host has taken on a role, or a reload has added hooks for its current role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The name of the service.
    pub service: String,
    /// The new role.
    pub role: Role,
    /// Whether this is the initial role, or the host has started or stopped being active.
    pub is_event: bool,
    /// The hooks to run, in order.
    pub hooks: Vec<RoleHook>,
}

/// The current roles of this host.
#[derive(Debug, Default)]
pub struct Roles {
    /// The role in each service, and the service's hooks.
    current: BTreeMap<String, (Role, Vec<RoleHook>)>,
    /// Roles whose hooks the previous agent has already run.
    inherited: BTreeMap<String, Role>,
}

impl Roles {
    /// Creates the state for an agent that resumes from one that had run the hooks for these roles.
    pub fn resuming(inherited: BTreeMap<String, Role>) -> Self {
        Roles { inherited, ..Roles::default() }
    }

    /// Returns this host's role in a service, or `None` if the service is not active/standby.
    pub fn get(&self, service: &str) -> Option<Role> {
        self.current.get(service).map(|(role, _)| *role)
    }

    /// Updates the roles from the agent's state. `is_link_up` is the state of the service interface.
    pub fn update(&mut self, agent: &Agent, is_link_up: bool) -> Vec<Transition> {
        let mut claims = None;
        self.assign(agent.configs.active(), |service, before| {
            let claims = claims.get_or_insert_with(|| agent.own_claims());
            if claims.get(&service.name).is_some_and(|slices| !slices.is_empty()) {
                return Role::Active;
            }
            if matches!(agent.state(), HostState::Leaving | HostState::Left) {
                return Role::Stopped;
            }
            let reason = agent.healths.unhealthy_reason(&service.name);
            let is_faulty = match reason.as_deref().map(Unhealthy::decode) {
                // A restarted agent knows that the service was unhealthy, but not yet why.
                Some(Unhealthy::Pending) => before == Some(Role::Fault),
                reason => reason.is_some_and(Unhealthy::is_fault),
            };
            if is_faulty || !is_link_up || agent.has_delivery_failure() { Role::Fault } else { Role::Standby }
        })
    }

    /// Gives up all roles, because the agent is about to exit.
    pub fn stop(&mut self, config: &ClusterConfig) -> Vec<Transition> {
        self.assign(config, |_, _| Role::Stopped)
    }

    /// Assigns each active/standby service the role that `decide` returns, given its previous role.
    fn assign(
        &mut self,
        config: &ClusterConfig,
        mut decide: impl FnMut(&Service, Option<Role>) -> Role,
    ) -> Vec<Transition> {
        let mut transitions = Vec::new();
        self.current.retain(|name, (role, hooks)| match config.service(name) {
            // A service that has become active-active is still served here, so no hook may stop its server.
            Some(service) => service.mode == Mode::Single,
            None => {
                if *role != Role::Stopped {
                    transitions.push(transition(name, Role::Stopped, *role == Role::Active, hooks, &[]));
                }
                false
            }
        });
        for service in config.services.iter().filter(|service| service.mode == Mode::Single) {
            let (name, hooks) = (&service.name, &service.role_hooks);
            let known = self.current.get(name);
            let before = known.map(|(role, _)| *role).or_else(|| self.inherited.remove(name));
            let role = decide(service, before);
            if known.is_some_and(|(old, old_hooks)| (*old, old_hooks) == (role, hooks)) {
                continue;
            }
            let is_event = known.is_none_or(|(old, _)| (*old == Role::Active) != (role == Role::Active));
            let done = if before == Some(role) { &known.map_or(hooks, |(_, old)| old)[..] } else { &[] };
            transitions.push(transition(name, role, is_event, hooks, done));
            self.current.insert(name.clone(), (role, hooks.clone()));
        }
        transitions
    }
}

/// Builds a transition with the hooks for `role`, except for those that have already run as part of `done`.
fn transition(
    service: &str,
    role: Role,
    is_event: bool,
    hooks: &[RoleHook],
    done: &[RoleHook],
) -> Transition {
    let has_run = |hook: &RoleHook| {
        done.iter()
            .any(|old| old.when.contains(&role) && (&old.command, &old.user) == (&hook.command, &hook.user))
    };
    let hooks = hooks.iter().filter(|hook| hook.when.contains(&role) && !has_run(hook)).cloned().collect();
    Transition { service: service.into(), role, is_event, hooks }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOOKS: &str =
        "{ when: [active], command: [/up] }, { when: [standby, fault, stopped], command: [/down] }";

    fn config(service: &str) -> ClusterConfig {
        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.53],
                hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}], services: [{service}] }}"
        );
        onemac_config::parse("", &text).unwrap()
    }

    fn with_hooks(hooks: &str) -> ClusterConfig {
        config(&format!("{{ name: db, ports: [1], mode: single, role_hooks: [{hooks}] }}"))
    }

    /// Returns the events and the commands that result from taking on a role.
    fn assign(roles: &mut Roles, config: &ClusterConfig, role: Role) -> String {
        let words = roles.assign(config, |_, _| role).into_iter().flat_map(|it| {
            let event = it.is_event.then(|| it.role.to_string());
            event.into_iter().chain(it.hooks.into_iter().flat_map(|hook| hook.command))
        });
        words.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn hooks_run_on_every_change_and_events_only_mark_activity() {
        let (mut roles, config) = (Roles::default(), with_hooks(HOOKS));
        for (role, expected) in [
            (Role::Standby, "standby /down"),
            (Role::Standby, ""),
            (Role::Active, "active /up"),
            (Role::Fault, "fault /down"),
            (Role::Standby, "/down"),
            (Role::Stopped, "/down"),
        ] {
            assert_eq!(assign(&mut roles, &config, role), expected);
        }
        assert_eq!(roles.stop(&config), []);
    }

    #[test]
    fn resumed_agent_runs_hooks_only_if_the_role_has_changed() {
        for (role, expected) in [(Role::Active, "active"), (Role::Standby, "standby /down")] {
            let mut roles = Roles::resuming([("db".into(), Role::Active)].into());
            assert_eq!(assign(&mut roles, &with_hooks(HOOKS), role), expected);
        }
    }

    #[test]
    fn reload_runs_only_new_hooks() {
        let mut roles = Roles::default();
        assign(&mut roles, &with_hooks(HOOKS), Role::Active);
        let more = with_hooks(
            "{ when: [active], command: [/up], timeout: 1s }, { when: [active], command: [/new] }",
        );
        assert_eq!(assign(&mut roles, &more, Role::Active), "/new");
    }

    #[test]
    fn removed_service_is_stopped_but_shared_service_is_not() {
        for (after, expected) in [("", "stopped /down"), ("{ name: db, ports: [1] }", "")] {
            let mut roles = Roles::default();
            assign(&mut roles, &with_hooks(HOOKS), Role::Active);
            assert_eq!(assign(&mut roles, &config(after), Role::Active), expected);
            assert_eq!(roles.get("db"), None);
        }
    }
}
