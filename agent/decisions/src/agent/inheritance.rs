//! What one agent passes on to the next on the same host.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::Role;
use onemac_core::delivery::PerVersion;
use onemac_core::node::Checkpoint;
use onemac_core::report::{HostState, LastActive};
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use super::Agent;
use crate::health::CheckResults;
use crate::operator::{OperatorOverrides, PersistentDrain};
use crate::roles::{Roles, is_sole_owner};
use crate::shares::OwnShares;

/// What earlier agents have left in the kernel and on disk, apart from the core's checkpoint.
#[derive(Debug, Default)]
pub struct Inheritance {
    /// When the kernel's lease expires.
    pub lease_until: Option<Time>,
    /// The last agent's [`Agent::overrides`].
    pub overrides: OperatorOverrides,
    /// The last agent's [`Agent::shares_while_serving`], if it left only to be restarted.
    pub shares: OwnShares,
    /// The stored [`Agent::persistent_drain`].
    pub persistent_drain: PersistentDrain,
    /// The stored [bars](crate::health::HealthTracker::bars).
    pub bars: BTreeSet<String>,
    /// The stored [last active hosts](crate::health::HealthTracker::last_active_hosts).
    pub last_active: BTreeMap<String, LastActive>,
    /// The last agent's [unreleased services](crate::health::HealthTracker::unreleased_services),
    /// or `None` after a boot.
    pub unreleased: Option<BTreeSet<String>>,
    /// For each service, the role whose hooks have succeeded.
    pub roles: BTreeMap<String, Role>,
    /// The last agent's [`Agent::findings`].
    pub findings: Findings,
}

/// What an agent has observed on its host, and the next one may be unable to observe again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The IP versions in which the host has lost a route or an address. The driver follows the
    /// routes, so it gives this to its [`Baseline`](crate::delivery::return_path::Baseline).
    pub lost_return_path: PerVersion<bool>,
    /// The IP versions in which the default router is missing or does not answer.
    pub router_faults: PerVersion<bool>,
    /// The result of each check's last run.
    pub checks: CheckResults,
}

impl Agent {
    /// Takes over from the previous agent. Call this before polling.
    ///
    /// If the incarnation is resumed, this restores the lease, the roles, the known service health
    /// and the checks' results, which could otherwise be of any age. If not, it restores the
    /// operator's overrides. Everything else applies in both cases.
    pub fn restore(&mut self, now: Time, inherited: Inheritance) {
        self.publish_generation(now);
        self.inherit_sockets(&inherited.roles);

        if self.state() == HostState::Joining {
            self.await_first_hooks(now);
            self.sync_health(now, None, None);
            self.handle_all(now, inherited.overrides.into_inputs(&self.configs));
        } else {
            let unhealthy = self.as_member().unhealthy;
            self.sync_health(now, Some(&unhealthy), Some(&unhealthy));
            self.healths.inherit_results(&inherited.findings.checks);
            self.lease_until = inherited.lease_until;

            let config = self.configs.active();
            let inputs = self.healths.end_inherited_recoveries(config, unhealthy);
            self.handle_all(now, inputs);

            let (roles, local) = self.role_parts();
            let is_owner = |service: &str| is_sole_owner(local, service);
            *roles = Roles::resuming(inherited.roles, local.config, is_owner);
        }

        self.shares.continue_after_restart(now, inherited.shares);
        self.restore_persistent_drain(now, inherited.persistent_drain);
        self.healths.inherit_boot_waits(
            self.configs.active(),
            inherited.last_active,
            inherited.unreleased.as_ref(),
        );
        self.restore_bars(now, inherited.bars);
        self.reachability
            .inherit_router_faults(inherited.findings.router_faults);
    }

    /// Restores the bars, and begins the waits that have been inherited.
    fn restore_bars(&mut self, now: Time, bars: BTreeSet<String>) {
        let mut inputs = self.healths.inherit_bars(bars);

        let config = self.configs.active();
        let me = &self.configs.me.name;
        let healths = &mut self.healths;
        inputs.extend(healths.update_boot_waits(&self.node, config, me, &self.roles));

        self.report_bars(now);
        self.handle_all(now, inputs);
    }

    /// An agent that has exited in good order has left no sockets. Those that exist then are another
    /// program's, such as keepalived's, and continue.
    fn inherit_sockets(&mut self, roles: &BTreeMap<String, Role>) {
        let has_found_rules = self.state() != HostState::Joining || self.follows_crash();
        let had_role = |service: &str| roles.get(service).is_some_and(|it| *it != Role::Stopped);

        let (cutting, local) = self.cutting_parts();
        cutting.inherit(local, |service| has_found_rules || had_role(service));
    }

    /// Returns what a later agent of this boot must know, given the losses that the driver counts.
    pub fn findings(&self, lost_return_path: PerVersion<bool>) -> Findings {
        Findings {
            lost_return_path,
            router_faults: self.reachability.router_faults(),
            checks: self.healths.results(),
        }
    }

    /// Returns the operator's overrides, to be saved for a later agent during this boot.
    pub fn overrides(&self) -> OperatorOverrides {
        OperatorOverrides::current(&self.node, &self.configs)
    }

    /// Returns the shares that this host had before it began to leave.
    pub fn shares_while_serving(&self) -> &OwnShares {
        &self.shares.while_serving
    }

    /// Returns the checkpoint that an exiting agent leaves behind if no host has taken over and its
    /// kernel is still serving. Otherwise the driver removes the kernel state.
    pub fn checkpoint_if_still_serving(&self, now: Time) -> Option<Box<Checkpoint>> {
        let has_lease = self.lease_until.is_some_and(|until| until > now);
        self.exit_checkpoint().filter(|_| has_lease)
    }
}
