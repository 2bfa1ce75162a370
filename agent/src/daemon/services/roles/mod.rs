//! Reports the agent's changes of role as events, and queues their hooks.

mod hook_routes;
mod hook_thread;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_config::Role;
use onemac_decisions::agent::Agent;
use onemac_decisions::relay::Refresh;
use onemac_decisions::roles::Transition;

use self::hook_routes::{LostRoute, active_hooks};
pub use self::hook_thread::completed_roles;
use self::hook_thread::{Finished, HookThread};
use crate::daemon::context::Context;
use crate::kernel::service_addresses::AddressKeeper;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::service::ROLE_HOOK_FAILED;
use crate::observe::events::{Kind, Level, NewEvent};
use crate::util::error::Result;

/// The state of the role hooks.
pub struct RoleReporter {
    hooks: HookThread,
    addresses: AddressKeeper,
    /// For each service whose most recent hooks failed, the first failure.
    failures: BTreeMap<String, LocalFault>,
}

impl RoleReporter {
    /// `continued` is true if this agent resumes the previous agent's incarnation, and with it its
    /// roles.
    pub fn new(context: &Context, addresses: AddressKeeper, continued: bool) -> Result<Self> {
        let hooks = HookThread::start(&context.run_dir, addresses.clone(), continued)?;
        Ok(RoleReporter {
            hooks,
            addresses,
            failures: BTreeMap::new(),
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

    /// Reports the hooks that have finished, and restores the routes of theirs that are lost.
    pub fn poll_hooks(&mut self, context: &Context, agent: &Agent) {
        while let Some(finished) = self.hooks.poll() {
            self.handle_finished_hooks(context, finished);
        }
        while let Some(lost) = self.hooks.poll_lost_route() {
            self.restore_route(context, agent, &lost);
        }
    }

    /// Runs a service's `active` hooks again, unless the role or the hooks are gone by now.
    fn restore_route(&mut self, context: &Context, agent: &Agent, lost: &LostRoute) {
        let Some(service) = context.config.service(&lost.service) else {
            return;
        };
        let hooks: Vec<_> = active_hooks(service).cloned().collect();
        if hooks.is_empty() || agent.role(&service.name) != Some(Role::Active) {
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
            is_event: false,
            ends_split_brain: false,
            hooks,
        };
        self.hooks.queue(transition, Some(service));
    }

    /// Reports a change of role, and queues its hooks.
    pub fn handle_transition(&mut self, context: &Context, transition: Transition) {
        if transition.is_event {
            context.warnings.events().emit(event(&transition));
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
        if !transition.hooks.is_empty() || has_role_hooks {
            self.hooks.queue(transition, service);
        } else if self.failures.remove(&transition.service).is_some() {
            self.update_warning(context);
        }
    }

    fn handle_finished_hooks(&mut self, context: &Context, finished: Finished) {
        let Transition {
            service,
            role,
            hooks,
            ..
        } = finished.transition;

        match finished.failure {
            None if hooks.is_empty() => return,
            None => {
                tracing::info!("the `{role}` hooks of service {service} have finished");
                self.failures.remove(&service);
            }
            Some((program, error)) => {
                let fault = LocalFault::RoleHookFailed {
                    service: service.clone(),
                    role,
                    program,
                    error,
                };
                self.failures.insert(service, fault);
            }
        }
        self.update_warning(context);
    }

    fn update_warning(&self, context: &Context) {
        context
            .warnings
            .set_all(&ROLE_HOOK_FAILED, self.failures.values().cloned());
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
