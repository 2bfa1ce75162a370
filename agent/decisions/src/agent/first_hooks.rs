//! Keeps an agent that has just started out of the cluster while its first role hooks run, for at
//! most one lease.
//!
//! A `standby` hook with `kill: false` that stops a server could otherwise end after the `active`
//! hook has started it. keepalived avoids that by staying a backup for its master-down interval,
//! from which the import derives the lease. Holding back only the `active` hooks would not do,
//! because clients would arrive before them.
//!
//! The host sends no reports meanwhile, so to its peers it simply starts later. A peer that has
//! started at the same time listens for more than two leases, and does not take the host's place.
//!
//! A restart that resumes does not wait. A host that leaves the role `fault` stays a standby for
//! the same time, unless `all_failed: serve` makes it the last resort. Hosts that recover together
//! wait for the preferred one.

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::health::has_lasting_standby_hook;

/// The state of the wait.
#[derive(Debug, Default)]
pub(super) struct FirstHooks {
    /// When the host joins at the latest, or `None` if it does not wait.
    awaited_until: Option<Time>,
    has_background_runs: bool,
}

impl Agent {
    /// Records whether a hook is running that has outlived its timeout. Call this before
    /// [`Self::finish_hooks`] for that hook.
    pub fn set_background_hooks(&mut self, is_running: bool) {
        self.first_hooks.has_background_runs = is_running;
    }

    /// Returns whether this host waits for its hooks before it joins, or after a fault.
    pub fn awaits_first_hooks(&self) -> bool {
        self.first_hooks.awaited_until.is_some() || self.healths.awaits_hooks()
    }

    /// Returns whether any hook is queued or running, even beyond its timeout.
    pub(super) fn has_running_hooks(&self) -> bool {
        self.hook_order.has_queued() || self.first_hooks.has_background_runs
    }

    /// Begins the wait, in an agent that does not resume.
    pub(super) fn await_first_hooks(&mut self, now: Time) {
        let config = self.configs.active();
        if config.services.iter().any(has_lasting_standby_hook) {
            self.first_hooks.awaited_until = Some(now + config.timing.lease);
            self.handle(now, Input::FirstHooks { is_pending: true });
        }
    }

    /// Lets the host join once its hooks have ended or their time is up. The heartbeat timer is
    /// frequent enough for this.
    pub(super) fn update_first_hooks(&mut self, now: Time) {
        let Some(until) = self.first_hooks.awaited_until else {
            return;
        };

        let mut services = self.configs.active().services.iter();
        let is_yet_to_start = services
            .any(|service| has_lasting_standby_hook(service) && self.role(&service.name).is_none());
        if (is_yet_to_start || self.has_running_hooks()) && now < until {
            return;
        }

        self.first_hooks.awaited_until = None;
        self.handle(now, Input::FirstHooks { is_pending: false });
    }
}
