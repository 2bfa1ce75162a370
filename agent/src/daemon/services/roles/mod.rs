//! Carries out the agent's changes of role: reports them as events, runs their hooks, and keeps the
//! services' addresses.

mod hook_id;
mod hook_routes;
mod hook_thread;
pub mod last_roles;
mod lasting_runs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_config::Role;
use onemac_decisions::agent::Agent;
use onemac_decisions::relay::Refresh;
use onemac_decisions::roles::Transition;

use self::hook_routes::{LostRoute, active_hooks};
pub use self::hook_thread::completed_roles;
use self::hook_thread::{HookFailure, HookThread, Origin, Progress};
use self::last_roles::LastRoles;
use crate::daemon::context::Context;
use crate::kernel::service_addresses::AddressKeeper;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::service::ROLE_HOOK_FAILED;
use crate::observe::events::{Kind, Level, NewEvent};
use crate::util::clock;
use crate::util::error::Result;

/// The role hooks, and the addresses that come and go with the roles.
pub struct RoleRunner {
    hooks: HookThread,
    addresses: AddressKeeper,
    last_roles: LastRoles,
    /// The host whose hooks each service was last found to be waiting for.
    awaited: BTreeMap<String, String>,
}

impl RoleRunner {
    /// `continued` is true if this agent resumes the previous agent's incarnation, and with it its
    /// roles.
    pub fn new(context: &Context, addresses: AddressKeeper, continued: bool) -> Result<Self> {
        let hooks = HookThread::start(&context.run_dir, addresses.clone(), continued)?;
        Ok(RoleRunner {
            hooks,
            addresses,
            last_roles: LastRoles::open(&context.run_dir, context.run),
            awaited: BTreeMap::new(),
        })
    }

    pub fn reconfigure(&self, context: &Context) {
        self.addresses.reconfigure(&context.config);
    }

    /// See [`AddressKeeper::retain_routes`].
    pub fn retain_routes(&self, services: BTreeSet<String>) {
        self.addresses.retain_routes(services);
    }

    /// Returns whether a transition is in progress or waiting, even one without hooks to run.
    pub fn has_pending_transitions(&self) -> bool {
        self.hooks.is_busy()
    }

    /// Returns whether a hook's command is running or waiting to run.
    pub fn has_pending_commands(&self) -> bool {
        !self.pending_timeout().is_zero()
    }

    /// Returns the longest time that the pending hooks can take.
    pub fn pending_timeout(&self) -> Duration {
        self.hooks.pending_timeout()
    }

    /// See [`AddressKeeper::set_refresh`].
    pub fn set_address_refresh(&self, refresh: Refresh) {
        self.addresses.set_refresh(refresh);
    }

    /// See [`AddressKeeper::release_floating`].
    pub fn release_floating_addresses(&self) {
        self.addresses.release_floating();
    }

    /// Waits until a transition's hooks have ended, which [`Self::poll_hooks`] then passes on.
    pub async fn hooks_ended(&self) {
        self.hooks.job_ended().await;
    }

    /// Passes on what the hooks' thread has to tell.
    pub fn poll_hooks(&mut self, context: &Context, agent: &mut Agent) {
        while let Some(progress) = self.hooks.poll() {
            match progress {
                Progress::Finished { origin, succeeded } => {
                    // If the hooks' thread logged this, a restart could still be refused after it.
                    if let Some((service, role)) = succeeded {
                        tracing::info!("the `{role}` hooks of service {service} have finished");
                    }
                    if origin == Origin::Agent {
                        agent.finish_hooks(clock::now());
                    }
                }
                Progress::Background { is_running } => agent.set_background_hooks(is_running),
                Progress::Failures(failures) => {
                    let faults = failures.into_iter().map(fault);
                    context.warnings.set_all(&ROLE_HOOK_FAILED, faults);
                }
                Progress::RouteLost(lost) => self.restore_route(context, agent, &lost),
            }
        }
    }

    /// Logs the hooks that have begun to wait for another host.
    pub fn log_new_waits(&mut self, agent: &Agent) {
        let awaited = agent.awaited_hooks(clock::now());
        for (service, host) in &awaited {
            if self.awaited.get(service) != Some(host) {
                tracing::info!("the `active` hooks of service {service} wait for {host}'s hooks");
            }
        }
        self.awaited = awaited;
    }

    /// Runs a service's `active` hooks again, unless the role or the hooks are gone by now.
    fn restore_route(&mut self, context: &Context, agent: &Agent, lost: &LostRoute) {
        let Some(service) = context.config.service(&lost.service) else {
            return;
        };
        let hooks: Vec<_> = active_hooks(service).cloned().collect();
        let is_active = agent.role(&service.name) == Some(Role::Active);
        if hooks.is_empty() || !is_active || agent.holds_hooks_of(&service.name) {
            return;
        }

        let message = format!(
            "the route to {} has been removed, so the `active` hooks of service {} run again; \
             list it in the service's `routes` instead of adding it with a hook",
            lost.destination, service.name
        );
        let event = NewEvent::warning(Kind::Repaired, message).service(&service.name);
        context.warnings.events().emit(event);

        let transition = Transition {
            service: service.name.clone(),
            role: Role::Active,
            previous: Some(Role::Active),
            is_event: false,
            ends_split_brain: false,
            hooks,
        };
        self.hooks
            .queue(transition, Some(service), Origin::LostRoute);
    }

    /// Reports a change of role.
    pub fn report_transition(&mut self, context: &Context, transition: &Transition) {
        self.last_roles.record(transition);

        if transition.is_event {
            context.warnings.events().emit(event(transition));
        }

        if transition.ends_split_brain {
            self.addresses.announce();
        }
        if transition.ends_split_brain && !transition.hooks.is_empty() {
            tracing::info!(
                "another host was active for service {} too and has stepped down, so the \
                     `active` hooks run again",
                transition.service
            );
        }

        let service = context.config.service(&transition.service);
        let has_role_hooks = service.is_some_and(|service| !service.role_hooks.is_empty());
        if transition.hooks.is_empty() && !has_role_hooks {
            self.hooks.forget_failures(&transition.service);
        }
    }

    /// Stores the reported roles for the next agent, if any has changed.
    pub fn save_roles(&mut self) {
        self.last_roles.save();
    }

    /// Queues the hooks of a change of role that has been reported.
    pub fn queue_hooks(&mut self, context: &Context, mut transition: Transition) {
        transition.previous = self.last_roles.previous(&transition);

        let service = context.config.service(&transition.service);
        self.hooks.queue(transition, service, Origin::Agent);
    }
}

fn fault(failure: HookFailure) -> LocalFault {
    LocalFault::RoleHookFailed {
        role: failure.hook.role,
        service: failure.hook.service,
        program: failure.hook.program,
        error: failure.error,
        is_overdue: failure.is_overdue,
    }
}

fn event(Transition { service, role, .. }: &Transition) -> NewEvent {
    let (kind, text) = match role {
        Role::Active => (
            Kind::ServiceActive,
            format!("this host is active for service {service}"),
        ),
        Role::Standby => (
            Kind::ServiceStandby,
            format!("this host is standby for service {service}"),
        ),
        Role::Fault => (
            Kind::ServiceStandby,
            format!("this host is not active for service {service} because of a fault"),
        ),
        Role::Stopped => (
            Kind::ServiceStandby,
            format!("this host has stopped serving service {service}"),
        ),
    };
    NewEvent::new(kind, Level::Info, text).service(service)
}
