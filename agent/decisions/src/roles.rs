//! Determines this host's role in each active/standby service, and which role hooks a change
//! triggers.
//!
//! Roles follow from what the kernel accepts, except while a host is
//! [reclaiming](Node::is_reclaiming) a service. They never influence which host serves.
//!
//! No role changes while the kernel installs the rules of a reload, so a host that fails meanwhile
//! steps down late. A service that a reload makes active/standby has no role until its handover,
//! and the hosts that served its ports keep serving them until then.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{AllFailed, ClusterConfig, Mode, Role, RoleHook, Service};
use onemac_core::node::Node;
use onemac_core::report::{Claims, HostState, ReceivedReport, Stamp};
use onemac_core::slices::SliceSet;
use onemac_core::unhealthy::Unhealthy;

use crate::health::HealthTracker;

/// What the roles follow from.
#[derive(Clone, Copy)]
pub(crate) struct LocalState<'a> {
    pub node: &'a Node,
    pub config: &'a ClusterConfig,
    pub name: &'a str,
    pub healths: &'a HealthTracker,
    pub split_brains: &'a SplitBrains,
    /// The state of the service interface.
    pub is_link_up: bool,
}

/// This host has taken on a role, a reload has added hooks for its current role, or a split brain
/// has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The name of the service.
    pub service: String,
    /// The new role.
    pub role: Role,
    /// The role until now, which may be the same. It is `None` if the service has had none under
    /// this agent, or since it was last added.
    pub previous: Option<Role>,
    /// Whether this is the initial role, or the host has started or stopped being active.
    pub is_event: bool,
    /// Whether this host stays active after another host was active too.
    pub ends_split_brain: bool,
    /// The hooks to run, in order.
    pub hooks: Vec<RoleHook>,
}

/// Detects that a peer which was considered down has been serving a service alongside this host.
///
/// A split brain goes unnoticed if the peer's agent has restarted or rejoined before the two hosts
/// hear each other again.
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
        let report = &received.report;
        let stamp = received.stamp;
        let before = self.stamps.insert(report.host.clone(), stamp);
        if node.is_peer_alive(&report.host) {
            return;
        }

        let lost_heartbeats = match before {
            Some(before) if before.incarnation == stamp.incarnation => {
                stamp.seq.saturating_sub(before.seq)
            }
            _ => 0,
        };
        let unheard_ms = u128::from(lost_heartbeats) * config.timing.heartbeat.as_millis();
        let kept_running =
            report.state.is_serving() && unheard_ms > config.timing.lease.as_millis() / 2;

        let own_claims = node.own_claims();
        for service in &config.services {
            let name = &service.name;
            if !holds(&own_claims, name) {
                continue;
            }

            let is_listed = service.allows_host(&report.host);
            let is_able = service.all_failed == AllFailed::Serve
                || !report.health_failures.contains_key(name);
            if holds(&report.claims, name) || (kept_running && is_listed && is_able) {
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
pub(crate) struct Roles {
    /// The role in each service, and the service's hooks.
    current: BTreeMap<String, (Role, Vec<RoleHook>)>,
    /// Roles whose hooks the previous agent has already run.
    inherited: BTreeMap<String, Role>,
    /// The counts from [`SplitBrains`] that have been dealt with.
    split_brains: BTreeMap<String, u64>,
    /// The services in which this host may still have slices from before they were active/standby.
    /// Such slices must not make it active, so its role waits until it has released them or the
    /// hosts have chosen it.
    undecided: BTreeSet<String>,
}

impl Roles {
    /// Creates the state for an agent that resumes from one that had run the hooks for these roles.
    ///
    /// That agent may have ended just after a reload. `is_owner` returns whether this host has all
    /// slices of a service, and its last view gives them to it.
    pub fn resuming(
        inherited: BTreeMap<String, Role>,
        config: &ClusterConfig,
        is_owner: impl Fn(&str) -> bool,
    ) -> Self {
        let mut undecided = single_services(config);
        undecided.retain(|name| inherited.get(name) != Some(&Role::Active) && !is_owner(name));

        Roles {
            inherited,
            undecided,
            ..Roles::default()
        }
    }

    /// Records a switch of configs. `before` are the old config's [`single_services`].
    ///
    /// A service that is new, or newly active/standby, begins with the slices that its ports had.
    pub fn handle_reload(&mut self, before: &BTreeSet<String>, config: &ClusterConfig) {
        let after = single_services(config);
        self.undecided.retain(|name| after.contains(name));

        for name in after.difference(before) {
            self.undecided.insert(name.clone());
            // Any such role dates from an earlier service of this name.
            self.inherited.remove(name);
        }
    }

    /// Returns this host's role in a service, or `None` if the service is not active/standby or is
    /// still undecided.
    pub fn get(&self, service: &str) -> Option<Role> {
        self.current.get(service).map(|(role, _)| *role)
    }

    /// Returns whether this host may only have inherited its slices of a service.
    pub fn is_undecided(&self, service: &str) -> bool {
        self.undecided.contains(service)
    }

    /// Updates the roles from the agent's state.
    pub fn update(&mut self, local: LocalState) -> Vec<Transition> {
        let LocalState { node, config, .. } = local;
        let claims = LazyCell::new(|| node.own_claims());
        let is_member = node.state().is_member();
        let serves = |service: &str| holds(&claims, service) && is_member;
        let has_all_slices = |service: &str| holds_all(&claims, config, service);

        let is_chosen = |service: &str| {
            has_all_slices(service)
                && !node.is_unchecked(service)
                && is_only_active_host(local, service)
        };
        self.undecided
            .retain(|service| serves(service) && !is_chosen(service));

        let mut transitions = self.assign(config, |service, before| {
            // The slices may move in several steps, and the previous host is active until it has
            // released the last of them.
            let may_be_active = || before == Some(Role::Active) || has_all_slices(&service.name);

            // New hooks wait too, because the service's addresses are gone with its slices.
            if node.is_reclaiming(&service.name) {
                return None;
            }

            let role = if serves(&service.name) && may_be_active() {
                Role::Active
            } else if matches!(node.state(), HostState::Leaving | HostState::Left) {
                Role::Stopped
            } else if has_health_fault(local, service, before)
                || !local.is_link_up
                || node.has_delivery_failure()
            {
                Role::Fault
            } else {
                Role::Standby
            };
            Some(role)
        });

        transitions.extend(self.finish_split_brains(local));
        transitions
    }

    /// Runs the `active` hooks again once the other active host has stepped down, because its hooks
    /// may have undone ours.
    fn finish_split_brains(&mut self, local: LocalState) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for (service, count) in &local.split_brains.counts {
            if self.split_brains.get(service) == Some(count) {
                continue;
            }

            if let Some((Role::Active, hooks)) = self.current.get(service) {
                if local.node.is_reclaiming(service) || !is_only_active_host(local, service) {
                    continue;
                }
                transitions.push(Transition {
                    service: service.clone(),
                    role: Role::Active,
                    previous: Some(Role::Active),
                    is_event: false,
                    ends_split_brain: true,
                    hooks: due_hooks(hooks, None, Role::Active),
                });
            }
            self.split_brains.insert(service.clone(), *count);
        }
        transitions
    }

    /// Gives up all roles, because the agent is about to exit.
    pub fn stop(&mut self, config: &ClusterConfig) -> Vec<Transition> {
        self.undecided.clear();
        self.assign(config, |_, _| Some(Role::Stopped))
    }

    /// Assigns each active/standby service the role that `decide` returns for its previous one,
    /// unless it is undecided or `decide` returns `None`.
    ///
    /// Returns a transition for each service that is new, has another role or other hooks, or has
    /// to stop because it was removed from the config.
    fn assign(
        &mut self,
        config: &ClusterConfig,
        mut decide: impl FnMut(&Service, Option<Role>) -> Option<Role>,
    ) -> Vec<Transition> {
        let mut transitions = self.remove_former_services(config);

        for service in &config.services {
            if service.mode != Mode::Single || self.undecided.contains(&service.name) {
                continue;
            }

            let name = &service.name;
            let hooks = &service.role_hooks;
            let known = self.current.get(name);
            let before = match known {
                Some((role, _)) => Some(*role),
                None => self.inherited.get(name).copied(),
            };
            let Some(role) = decide(service, before) else {
                continue;
            };
            self.inherited.remove(name);
            if known.is_some_and(|(old, old_hooks)| *old == role && old_hooks == hooks) {
                continue;
            }

            let mut due = due_hooks(hooks, before, role);
            if before == Some(role) {
                // Only new hooks are due. For an inherited role, the previous agent ran them all.
                let done = known.map_or(hooks, |(_, old_hooks)| old_hooks);
                due.retain(|hook| !has_run(hook, role, done));
            }

            let is_event =
                known.is_none_or(|(old, _)| (*old == Role::Active) != (role == Role::Active));
            transitions.push(Transition {
                service: name.clone(),
                role,
                previous: known.map(|(old, _)| *old),
                is_event,
                ends_split_brain: false,
                hooks: due,
            });
            self.current.insert(name.clone(), (role, hooks.clone()));
        }
        transitions
    }

    /// Forgets the services that are no longer active/standby, and stops those that were removed.
    fn remove_former_services(&mut self, config: &ClusterConfig) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for (name, (role, hooks)) in &self.current {
            // A service that has become active-active is still served here, so no hook may stop
            // its server.
            if config.service(name).is_none() && *role != Role::Stopped {
                transitions.push(Transition {
                    service: name.clone(),
                    role: Role::Stopped,
                    previous: Some(*role),
                    is_event: *role == Role::Active,
                    ends_split_brain: false,
                    hooks: due_hooks(hooks, Some(*role), Role::Stopped),
                });
            }
        }

        self.current.retain(|name, _| {
            config
                .service(name)
                .is_some_and(|service| service.mode == Mode::Single)
        });
        transitions
    }
}

/// Returns the names of a config's active/standby services.
pub(crate) fn single_services(config: &ClusterConfig) -> BTreeSet<String> {
    let services = config.services.iter();
    services
        .filter(|service| service.mode == Mode::Single)
        .map(|service| service.name.clone())
        .collect()
}

/// Returns whether this host claims all slices of a service, and its table gives them to it.
pub(crate) fn is_sole_owner(local: LocalState, service: &str) -> bool {
    holds_all(&local.node.own_claims(), local.config, service) && is_named_by_table(local, service)
}

fn holds_all(claims: &Claims, config: &ClusterConfig, service: &str) -> bool {
    claims.get(service).map_or(0, SliceSet::len) == config.slices
}

fn is_named_by_table(local: LocalState, service: &str) -> bool {
    let owner = local.node.table(service).and_then(|table| table.owner(0));
    owner == Some(local.name)
}

/// Returns whether a fault keeps a service unhealthy. `before` is this host's previous role in it.
fn has_health_fault(local: LocalState, service: &Service, before: Option<Role>) -> bool {
    match local.healths.unhealthy_reason(&service.name) {
        // A restarted agent knows that the service was unhealthy, but not yet why.
        Some(Unhealthy::Pending) => before == Some(Role::Fault),
        Some(reason) => reason.is_fault(),
        None => false,
    }
}

/// Returns whether the hosts agree that this host is active for a service, and every peer has
/// released its slices.
fn is_only_active_host(local: LocalState, service: &str) -> bool {
    // The host that is about to step down is still active for a moment.
    if !local.node.agreed() || !is_named_by_table(local, service) {
        return false;
    }

    let hosts = &local.config.hosts;
    hosts
        .iter()
        .filter(|host| host.name != local.name)
        .filter_map(|host| local.node.live_report(&host.name))
        .all(|report| !holds(&report.claims, service))
}

/// Returns the hooks for `role`. One that also covers the role `before` runs only with `repeat`.
fn due_hooks(hooks: &[RoleHook], before: Option<Role>, role: Role) -> Vec<RoleHook> {
    let due = hooks.iter().filter(|hook| {
        let is_repeat = before.is_some_and(|before| before != role && hook.when.contains(&before));
        hook.when.contains(&role) && (hook.repeat || !is_repeat)
    });
    due.cloned().collect()
}

/// Returns whether the hooks in `done` have already run the same command for this role.
fn has_run(hook: &RoleHook, role: Role, done: &[RoleHook]) -> bool {
    done.iter()
        .any(|old| old.when.contains(&role) && old.command == hook.command && old.user == hook.user)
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

    fn resuming(inherited: Option<Role>, is_owner: impl Fn(&str) -> bool) -> Roles {
        let inherited = inherited.map(|role| ("db".to_owned(), role));
        Roles::resuming(
            inherited.into_iter().collect(),
            &with_hooks(HOOKS),
            is_owner,
        )
    }

    /// Returns the events and the commands that result from taking on a role.
    fn assign(roles: &mut Roles, config: &ClusterConfig, role: Role) -> String {
        let words = roles
            .assign(config, |_, _| Some(role))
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
            let mut roles = resuming(Some(Role::Active), |_| true);
            assert_eq!(assign(&mut roles, &with_hooks(HOOKS), role), expected);
        }
    }

    #[test]
    fn resumed_agent_waits_only_if_it_was_neither_active_nor_the_owner() {
        for (inherited, is_owner, expected) in [
            (None, true, "active /up"),
            (None, false, ""),
            (Some(Role::Stopped), false, ""),
            (Some(Role::Active), false, "active"),
        ] {
            let mut roles = resuming(inherited, |_| is_owner);
            let outcome = assign(&mut roles, &with_hooks(HOOKS), Role::Active);
            assert_eq!(outcome, expected, "{inherited:?}, {is_owner}");
        }
    }

    #[test]
    fn reload_delays_only_the_roles_of_new_active_standby_services() {
        for (before, expected) in [
            ("", ""),
            ("{ name: db, ports: [1] }", ""),
            ("{ name: db, ports: [2], mode: single }", "active /up"),
        ] {
            let mut roles = Roles::default();
            let after = with_hooks(HOOKS);
            roles.handle_reload(&single_services(&config(before)), &after);
            assert_eq!(
                assign(&mut roles, &after, Role::Active),
                expected,
                "{before}"
            );
        }
    }

    #[test]
    fn undecided_service_is_stopped_with_the_agent() {
        let mut roles = Roles::default();
        let config = with_hooks(HOOKS);
        roles.handle_reload(&BTreeSet::new(), &config);

        roles.stop(&config);
        assert_eq!(roles.get("db"), Some(Role::Stopped));
    }

    #[test]
    fn new_service_inherits_no_role_from_an_earlier_one_of_its_name() {
        let inherited = [("db".into(), Role::Active)].into();
        let mut roles = Roles::resuming(inherited, &config(""), |_| false);

        let config = with_hooks(HOOKS);
        roles.handle_reload(&BTreeSet::new(), &config);
        roles.undecided.clear();
        assert_eq!(assign(&mut roles, &config, Role::Active), "active /up");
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
