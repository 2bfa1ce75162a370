//! Detects cluster conditions from the core's state. Their messages are defined in
//! [`crate::observe::conditions`].

mod absence;
mod config;
mod load;
mod membership;
mod network;
mod services;

use std::time::Duration;

use onemac_core::node::{HoldReason, HostStatus, Status as CoreStatus};
use onemac_core::report::HostState;

pub(super) use self::absence::departed_hosts;
pub(super) use self::services::excluded;
use super::Snapshot;
use crate::config::setup;
use crate::control::messages::Problem;
use crate::daemon::fault_log::ProblemsByKey;
use crate::observe::conditions::Condition;

impl Snapshot<'_> {
    pub(super) fn problems(&self, core: &CoreStatus, lease_ms: u64) -> Vec<Problem> {
        let detector = Detector {
            snapshot: self,
            core,
        };

        let conditions = [
            Vec::from_iter(detector.hold()),
            detector.config_mismatches(),
            detector.hosts_down(),
            detector.unserved_services(),
            detector.last_resorts(),
            detector.impaired_peers(),
            detector.link_faults(),
            detector.absent_peers(),
            detector.lease_and_agreement(lease_ms),
            detector.unhealthy_services(),
            detector.unhealthy_real_servers(),
            detector.load_faults(),
            detector.pending_config(),
            detector.rejected_messages(),
        ];

        conditions
            .into_iter()
            .flatten()
            .map(Problem::from)
            .collect()
    }

    /// Returns the problems that matter to clients, but that no event reports.
    pub fn problems_to_log(&self) -> ProblemsByKey {
        let core = &self.agent.status(self.now);
        let detector = Detector {
            snapshot: self,
            core,
        };

        let mut problems = ProblemsByKey::new();
        for problem in self.probe_problems(core) {
            if problem.urgent {
                problems.insert(problem.what.clone(), problem);
            }
        }

        // The hosts that these texts name may change every second.
        for service in &self.context.config.services {
            for fault in detector.load_faults_of(service) {
                let key = format!("{} {}", fault.code().id, service.name);
                problems.insert(key, fault.into());
            }
        }
        problems
    }
}

/// The state that conditions are detected from. Each submodule adds the methods for one area.
struct Detector<'a> {
    snapshot: &'a Snapshot<'a>,
    core: &'a CoreStatus,
}

impl Detector<'_> {
    fn peers(&self) -> impl Iterator<Item = &HostStatus> {
        self.core
            .hosts
            .iter()
            .filter(|host| host.name != self.snapshot.context.host.name)
    }

    fn peer_names(&self, matches: impl Fn(&HostStatus) -> bool) -> Vec<String> {
        self.peers()
            .filter(|host| matches(host))
            .map(|host| host.name.clone())
            .collect()
    }

    fn gossip_port(&self) -> u16 {
        self.snapshot.context.host.gossip.port()
    }

    fn is_serving(&self) -> bool {
        self.core.state == HostState::Serving
    }

    /// Returns whether this host's hold reason already mentions `host`, in which case no separate
    /// condition is needed.
    fn is_named_by_hold(&self, host: &String) -> bool {
        match &self.core.hold {
            Some(
                HoldReason::Unconfirmed { hosts }
                | HoldReason::Config { hosts }
                | HoldReason::Secret { hosts }
                | HoldReason::Version { hosts }
                | HoldReason::Listening { missing: hosts }
                | HoldReason::Minority { missing: hosts },
            ) => hosts.contains(host),
            _ => false,
        }
    }

    /// Returns how long a host can go without a heartbeat before it is considered down.
    fn expiry(&self) -> Duration {
        setup::timing(&self.snapshot.context.config).expiry()
    }
}

/// Builds a condition for `hosts`, or returns `None` if the list is empty.
fn about_hosts(
    hosts: Vec<String>,
    condition: impl FnOnce(Vec<String>) -> Condition,
) -> Option<Condition> {
    (!hosts.is_empty()).then(|| condition(hosts))
}
