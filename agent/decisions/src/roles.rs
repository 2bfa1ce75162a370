//! Determines this host's role in each active/standby service, and which role hooks a change
//! triggers.
//!
//! Roles follow from what the kernel accepts. They never influence which host serves.

use std::collections::BTreeMap;

use onemac_config::{AllFailed, ClusterConfig, Mode, Role, RoleHook, Service};
use onemac_core::node::Node;
use onemac_core::report::{Claims, HostState, ReceivedReport, Stamp};
use onemac_core::unhealthy::Unhealthy;

use crate::agent::Agent;

/// This host has taken on a role, a reload has added hooks for its current role, or a split brain
/// has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The name of the service.
    pub service: String,
    /// The new role.
    pub role: Role,
    /// Whether this is the initial role, or the host has started or stopped being active.
    pub is_event: bool,
    /// Whether this host stays active after another host was active too.
    pub ends_split_brain: bool,
    /// The hooks to run, in order.
    pub hooks: Vec<RoleHook>,
}

/// Detects that a peer which was considered down has been serving a service alongside this host.
#[derive(Debug, Default)]
pub(crate) struct SplitBrains {
    /// How often that has happened, for each service.
    counts: BTreeMap<String, u64>,
    /// The stamp of each peer's last report.
    stamps: BTreeMap<String, Stamp>,
}

impl SplitBrains {
    /// Examines a report before the core does.
    ///
    /// A peer that hears this host first releases its slices before any of its reports arrives. It
    /// has been active all the same if it was able to serve and kept sending heartbeats that were
    /// lost, which a paused or rebooted host has not.
    pub(crate) fn observe(
        &mut self,
        node: &Node,
        config: &ClusterConfig,
        received: &ReceivedReport,
    ) {
        let (report, stamp) = (&*received.report, received.stamp);
        let before = self.stamps.insert(report.host.clone(), stamp);
        if node.is_peer_alive(&report.host) {
            return;
        }
        let lost = before
            .filter(|it| it.incarnation == stamp.incarnation)
            .map_or(0, |it| stamp.seq.saturating_sub(it.seq));
        let kept_running = report.state.is_serving()
            && u128::from(lost) * config.timing.heartbeat.as_millis()
                > config.timing.lease.as_millis() / 2;
        let own = node.own_claims();
        for service in config
            .services
            .iter()
            .filter(|service| holds(&own, &service.name))
        {
            let name = &service.name;
            let is_listed = service.allows_host(&report.host);
            let is_able = service.all_failed == AllFailed::Serve
                || !report.health_failures.contains_key(name);
            if holds(&report.claims, name) || kept_running && is_listed && is_able {
                *self.counts.entry(name.clone()).or_default() += 1;
            }
        }
    }
}

/// Whether a host with these claims serves the service.
pub(crate) fn holds(claims: &Claims, service: &str) -> bool {
    claims.get(service).is_some_and(|slices| !slices.is_empty())
}

/// The current roles of this host.
#[derive(Debug, Default)]
pub struct Roles {
    /// The role in each service, and the service's hooks.
    current: BTreeMap<String, (Role, Vec<RoleHook>)>,
    /// Roles whose hooks the previous agent has already run.
    inherited: BTreeMap<String, Role>,
    /// The counts from [`SplitBrains`] that have been dealt with.
    split_brains: BTreeMap<String, u64>,
}

impl Roles {
    /// Creates the state for an agent that resumes from one that had run the hooks for these roles.
    pub fn resuming(inherited: BTreeMap<String, Role>) -> Self {
        Roles {
            inherited,
            ..Roles::default()
        }
    }

    /// Returns this host's role in a service, or `None` if the service is not active/standby.
    pub fn get(&self, service: &str) -> Option<Role> {
        self.current.get(service).map(|(role, _)| *role)
    }

    /// Updates the roles from the agent's state. `is_link_up` is the state of the service
    /// interface.
    pub fn update(&mut self, agent: &Agent, is_link_up: bool) -> Vec<Transition> {
        let mut claims = None;
        let mut transitions = self.assign(agent.configs.active(), |service, before| {
            let claims = claims.get_or_insert_with(|| agent.own_claims());
            // A joining host has no lease, although it claims its old slices until its kernel has
            // dropped them.
            if holds(claims, &service.name) && agent.state() != HostState::Joining {
                return Role::Active;
            }
            if matches!(agent.state(), HostState::Leaving | HostState::Left) {
                return Role::Stopped;
            }
            let reason = agent.healths.unhealthy_reason(&service.name);
            let is_faulty = match reason.as_ref() {
                // A restarted agent knows that the service was unhealthy, but not yet why.
                Some(Unhealthy::Pending) => before == Some(Role::Fault),
                reason => reason.is_some_and(Unhealthy::is_fault),
            };
            if is_faulty || !is_link_up || agent.has_delivery_failure() {
                Role::Fault
            } else {
                Role::Standby
            }
        });
        transitions.extend(self.finish_split_brains(agent));
        transitions
    }

    /// Runs the `active` hooks again once the other active host has stepped down, because its hooks
    /// may have undone ours.
    fn finish_split_brains(&mut self, agent: &Agent) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for (service, count) in &agent.split_brains.counts {
            if self.split_brains.get(service) == Some(count) {
                continue;
            }
            if let Some((Role::Active, hooks)) = self.current.get(service) {
                let peers = agent
                    .configs
                    .active()
                    .hosts
                    .iter()
                    .filter(|host| host.name != agent.configs.me.name);
                let mut reports = peers.filter_map(|host| agent.live_report(&host.name));
                // The host that is about to step down is still active for a moment.
                let owner = agent.table(service).and_then(|table| table.owner(0));
                let stays_active = agent.agreed() && owner == Some(agent.configs.me.name.as_str());
                if !stays_active || reports.any(|report| holds(&report.claims, service)) {
                    continue;
                }
                let again = transition(service, (None, Role::Active), false, hooks, &[]);
                transitions.push(Transition {
                    ends_split_brain: true,
                    ..again
                });
            }
            self.split_brains.insert(service.clone(), *count);
        }
        transitions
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
        self.current
            .retain(|name, (role, hooks)| match config.service(name) {
                // A service that has become active-active is still served here, so no hook may stop
                // its server.
                Some(service) => service.mode == Mode::Single,
                None => {
                    if *role != Role::Stopped {
                        transitions.push(transition(
                            name,
                            (Some(*role), Role::Stopped),
                            *role == Role::Active,
                            hooks,
                            &[],
                        ));
                    }
                    false
                }
            });
        for service in config
            .services
            .iter()
            .filter(|service| service.mode == Mode::Single)
        {
            let (name, hooks) = (&service.name, &service.role_hooks);
            let known = self.current.get(name);
            let before = known
                .map(|(role, _)| *role)
                .or_else(|| self.inherited.remove(name));
            let role = decide(service, before);
            if known.is_some_and(|(old, old_hooks)| (*old, old_hooks) == (role, hooks)) {
                continue;
            }
            let is_event =
                known.is_none_or(|(old, _)| (*old == Role::Active) != (role == Role::Active));
            let done = if before == Some(role) {
                &known.map_or(hooks, |(_, old)| old)[..]
            } else {
                &[]
            };
            transitions.push(transition(name, (before, role), is_event, hooks, done));
            self.current.insert(name.clone(), (role, hooks.clone()));
        }
        transitions
    }
}

/// Builds a transition from the role `before` with the hooks for `role`, except for those that have
/// already run as part of `done`.
fn transition(
    service: &str,
    (before, role): (Option<Role>, Role),
    is_event: bool,
    hooks: &[RoleHook],
    done: &[RoleHook],
) -> Transition {
    let has_run = |hook: &RoleHook| {
        done.iter().any(|old| {
            old.when.contains(&role) && (&old.command, &old.user) == (&hook.command, &hook.user)
        })
    };
    let is_repeat = |hook: &RoleHook| {
        before.is_some_and(|before| before != role && hook.when.contains(&before))
    };
    let is_due = |hook: &&RoleHook| {
        hook.when.contains(&role) && !has_run(hook) && (hook.repeat || !is_repeat(hook))
    };
    let hooks = hooks.iter().filter(is_due).cloned().collect();
    Transition {
        service: service.into(),
        role,
        is_event,
        ends_split_brain: false,
        hooks,
    }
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
        config(&format!(
            "{{ name: db, ports: [1], mode: single, role_hooks: [{hooks}] }}"
        ))
    }

    /// Returns the events and the commands that result from taking on a role.
    fn assign(roles: &mut Roles, config: &ClusterConfig, role: Role) -> String {
        let words = roles
            .assign(config, |_, _| role)
            .into_iter()
            .flat_map(|it| {
                let event = it.is_event.then(|| it.role.to_string());
                event
                    .into_iter()
                    .chain(it.hooks.into_iter().flat_map(|hook| hook.command))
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
    fn hook_without_repeat_ignores_changes_among_its_roles() {
        let (mut roles, config) = (
            Roles::default(),
            with_hooks("{ when: [standby, fault], command: [/down], repeat: false }"),
        );
        let changes = [
            Role::Standby,
            Role::Fault,
            Role::Standby,
            Role::Active,
            Role::Fault,
        ];
        assert_eq!(
            changes.map(|role| assign(&mut roles, &config, role)),
            ["standby /down", "", "", "active", "fault /down"]
        );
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
