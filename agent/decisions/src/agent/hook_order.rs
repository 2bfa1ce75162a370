//! Orders the role hooks of two hosts in a planned move: the next host's `active` hooks start when
//! those of the old host have ended.
//!
//! A host lists a service in its [details](onemac_core::report::Details::pending_hooks) from the
//! time that it serves it, so the report that releases the service already tells the next host to
//! wait. A fault of its own takes the service off the list, because a failover must not wait. An
//! active host lists it with 0 once its hooks have ended, which `onemac switchover` waits for.
//!
//! Only `active` hooks are ever held back, and only while their host is active. The hooks that
//! another host waits for therefore never wait for that host.
//!
//! Once the old host has stepped down, a check that fails changes nothing, because the hooks may
//! have stopped the server. A stopping host stays in the state *leaving* until its hooks have
//! ended, because it sends no report once it has left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use onemac_config::{ClusterConfig, Role, RoleHook};
use onemac_core::node::{Node, Sources};
use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::configs::Configs;
use crate::defect::Defect;
use crate::roles::{Roles, Transition, holds};

/// How much longer than the timeouts of its hooks a host may take. It may first have to wait for
/// its kernel to install a config, and to remove the service's addresses.
pub const HOOK_WAIT_MARGIN: Duration = Duration::from_secs(15);

/// The most that a peer's timeouts count for, whatever it reports.
const MAX_TIMEOUTS: Duration = Duration::from_hours(1);

/// What the decisions follow from.
#[derive(Clone, Copy)]
pub(super) struct LocalState<'a> {
    pub node: &'a Node,
    pub configs: &'a Configs,
    pub roles: &'a Roles,
    pub is_link_up: bool,
    pub defect: Option<Defect>,
}

/// The transitions of this host whose hooks have not ended.
#[derive(Debug, Default)]
pub(super) struct HookOrder {
    /// Those that the driver has, in the order in which it runs them.
    queued: VecDeque<Queued>,
    /// Those whose `active` hooks wait for another host, in order.
    held: Vec<Held>,
    /// The services with hooks whose last transition has made this host active.
    active: BTreeSet<String>,
    /// The removed services whose traffic each service has taken over, as in a rename.
    predecessors: Sources,
    /// Whether a step-down has begun or ended since the last [`Self::take_news`].
    has_news: bool,
}

#[derive(Debug)]
struct Queued {
    service: String,
    /// The sum of the timeouts of its hooks.
    timeouts: Duration,
    /// If it ends this host's part in a planned move, the longest time that it could take when it
    /// was queued.
    step_down_limit: Option<Duration>,
}

#[derive(Debug)]
struct Held {
    transition: Transition,
    since: Time,
    /// The names under which the old host may list the service.
    names: BTreeSet<String>,
}

impl HookOrder {
    /// Follows a switch to `config`. The old host of a renamed service stops it under its old name.
    pub fn handle_reload(&mut self, config: &ClusterConfig, sources: &Sources) {
        self.predecessors.extend(sources.clone());

        self.predecessors.retain(|service, predecessors| {
            predecessors.retain(|name| config.service(name).is_none());
            config.service(service).is_some() && !predecessors.is_empty()
        });
    }

    /// Follows a change of role. Returns it if the driver may queue its hooks now.
    pub fn handle_transition(
        &mut self,
        now: Time,
        local: LocalState,
        mut transition: Transition,
    ) -> Option<Transition> {
        let service = transition.service.clone();
        let was_active = self.active.remove(&service);
        self.has_news |= was_active && transition.role != Role::Active;

        if transition.role != Role::Active {
            self.cancel_held(&mut transition);
        }
        if transition.hooks.is_empty() && !local.has_hooks(&service) {
            return None;
        }

        if transition.role == Role::Active {
            let mut names = self.predecessors.get(&service).cloned().unwrap_or_default();
            names.insert(service.clone());

            self.active.insert(service);
            self.held.push(Held {
                transition,
                since: now,
                names,
            });
            return None;
        }

        let mut queued = Queued::new(&transition);
        let has_commands = !transition.hooks.is_empty() || self.has_queued_commands(&service);
        if was_active && has_commands && !local.has_failed(&service) {
            let earlier: Duration = self.queued.iter().map(|it| it.timeouts).sum();
            queued.step_down_limit = Some(earlier + queued.timeouts);
        }
        self.queued.push_back(queued);
        Some(transition)
    }

    fn has_queued_commands(&self, service: &str) -> bool {
        let mut queued = self.queued.iter();
        queued.any(|it| it.service == service && !it.timeouts.is_zero())
    }

    /// Drops the `active` hooks of a service that has moved on before they could start.
    fn cancel_held(&mut self, next: &mut Transition) {
        let cancelled = self
            .held
            .extract_if(.., |held| held.transition.service == next.service);

        // A hook without `repeat` was left out of the next role, because it was due for this one.
        let hooks = cancelled.flat_map(|held| held.transition.hooks);
        let mut still_due: Vec<RoleHook> = hooks
            .filter(|hook| !hook.repeat && hook.when.contains(&next.role))
            .collect();
        still_due.append(&mut next.hooks);
        next.hooks = still_due;
    }

    /// Returns the transitions whose `active` hooks need not wait any longer, in order.
    pub fn release(&mut self, now: Time, local: LocalState) -> Vec<Transition> {
        let mut released = Vec::new();
        for held in std::mem::take(&mut self.held) {
            let service = &held.transition.service;

            // A follower's hooks may need the server that its leader's hooks start.
            let is_behind_group = self.is_waiting(local.config(), service);
            // The transition that cancels it is about to follow.
            let has_ended = local
                .roles
                .get(service)
                .is_some_and(|it| it != Role::Active)
                || local.config().service(service).is_none();

            if has_ended || is_behind_group || held.awaited_peer(now, local).is_some() {
                self.held.push(held);
            } else {
                self.queued.push_back(Queued::new(&held.transition));
                released.push(held.transition);
            }
        }
        released
    }

    /// Records that the hooks of the driver's oldest transition have ended.
    pub fn finish_oldest(&mut self) {
        let oldest = self.queued.pop_front();
        self.has_news |= oldest.is_some_and(|it| it.step_down_limit.is_some());
    }

    /// Returns whether a peer that waits for this host's hooks should get a report now.
    pub fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Returns whether hooks of a service, or of one that moves with it, wait for another host.
    pub fn is_waiting(&self, config: &ClusterConfig, service: &str) -> bool {
        self.held.iter().any(|held| {
            config.leader_name_of(&held.transition.service) == config.leader_name_of(service)
        })
    }

    /// Returns the services whose hooks wait for another host's, each with that host.
    pub fn awaited_peers(&self, now: Time, local: LocalState) -> BTreeMap<String, String> {
        let waits = self.held.iter().filter_map(|held| {
            let peer = held.awaited_peer(now, local)?;
            Some((held.transition.service.clone(), peer))
        });
        waits.collect()
    }

    pub fn holds(&self, service: &str) -> bool {
        self.held.iter().any(|it| it.transition.service == service)
    }

    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the services that this host has given up in a planned move and whose hooks have not
    /// ended, each with the longest time that they could take.
    pub fn step_downs(&self) -> impl Iterator<Item = (&String, Duration)> {
        let queued = self.queued.iter();
        queued.filter_map(|it| Some((&it.service, it.step_down_limit?)))
    }

    /// Returns what this host reports as its `pending_hooks`.
    pub fn pending_hooks(&self, local: LocalState) -> BTreeMap<String, u32> {
        let mut pending = BTreeMap::new();
        for service in &local.config().services {
            let name = &service.name;
            if !service.role_hooks.is_empty() && local.is_active(name) && !local.has_failed(name) {
                pending.insert(name.clone(), whole_seconds(self.remaining_limit(name)));
            }
        }

        // A removed service keeps its role until the kernel has installed the config.
        for service in &self.active {
            if local.config().service(service).is_none() {
                pending.insert(service.clone(), 0);
            }
        }

        for (service, limit) in self.step_downs() {
            pending.insert(service.clone(), whole_seconds(limit));
        }
        pending
    }

    /// Returns how long a service's hooks that have not ended may take, together with those that
    /// may run first. A wait for another host is not included.
    fn remaining_limit(&self, service: &str) -> Duration {
        let held = self.held.iter().map(|held| &held.transition);
        let mut own_held = held.clone().filter(|it| it.service == service);
        if own_held.all(|it| it.hooks.is_empty()) && !self.has_queued_commands(service) {
            return Duration::ZERO;
        }

        let held_timeouts = held.flat_map(|it| &it.hooks).map(|hook| hook.timeout);
        let queued_timeouts = self.queued.iter().map(|it| it.timeouts);
        queued_timeouts.chain(held_timeouts).sum()
    }
}

fn whole_seconds(limit: Duration) -> u32 {
    limit.min(MAX_TIMEOUTS).as_millis().div_ceil(1000) as u32
}

impl Queued {
    fn new(transition: &Transition) -> Self {
        Queued {
            service: transition.service.clone(),
            timeouts: transition.hooks.iter().map(|hook| hook.timeout).sum(),
            step_down_limit: None,
        }
    }
}

impl Held {
    /// Returns a live peer whose hooks for the service may not have ended, and are not overdue.
    fn awaited_peer(&self, now: Time, local: LocalState) -> Option<String> {
        if self.transition.hooks.is_empty() || Defect::IgnoresPendingHooks.is(local.defect) {
            return None;
        }

        let waited = now.since(self.since);
        let mut peers = local.configs.peers().into_values();
        peers.find(|peer| {
            let names = self.names.iter();
            names
                .filter_map(|name| local.pending_timeouts_of(peer, name))
                .any(|timeouts| waited < timeouts + HOOK_WAIT_MARGIN)
        })
    }
}

impl<'a> LocalState<'a> {
    fn config(self) -> &'a ClusterConfig {
        self.configs.active()
    }

    fn has_hooks(self, service: &str) -> bool {
        let service = self.config().service(service);
        service.is_some_and(|service| !service.role_hooks.is_empty())
    }

    /// A resumed agent sends its first report before it has a role.
    fn is_active(self, service: &str) -> bool {
        match self.roles.get(service) {
            Some(role) => role == Role::Active,
            None => !self.roles.is_undecided(service) && holds(&self.node.own_claims(), service),
        }
    }

    /// Returns how long the hooks of a peer may take, or `None` if it has none to wait for.
    fn pending_timeouts_of(self, peer: &str, service: &str) -> Option<Duration> {
        if !self.node.is_peer_alive(peer) {
            return None;
        }
        // This agent may have replaced one that was waiting.
        if self.node.awaits_first_report(peer) {
            return Some(Duration::ZERO);
        }

        let limit_s = *self.node.details_of(peer).pending_hooks.get(service)?;
        Some(Duration::from_secs(limit_s.into()).min(MAX_TIMEOUTS))
    }

    /// Returns whether this host has a fault that makes a service fail over. A fault that all of
    /// its hosts have moves nothing, so a move in spite of it is planned.
    fn has_failed(self, service: &str) -> bool {
        if self.node.state() == HostState::Joining || !self.is_link_up {
            return true;
        }

        let config = self.config();
        let Some(configured) = config.service(service) else {
            return false;
        };
        let mut successors = config
            .hosts
            .iter()
            .filter(|host| config.leader_of(configured).allows_host(&host.name))
            .filter_map(|host| self.node.live_report(&host.name))
            .filter(|report| report.state.is_serving());

        let own = self.node.as_member();
        successors.any(|peer| {
            let passes_failed_check = config.group_of(service).any(|linked| {
                own.unhealthy.contains(&linked.name)
                    && !peer.health_failures.contains_key(&linked.name)
            });
            passes_failed_check || (own.no_delivery && !peer.no_delivery)
        })
    }
}
