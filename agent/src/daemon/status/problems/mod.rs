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
use crate::daemon::probes::resolution;
use crate::daemon::secrets;
use crate::observe::conditions::{Condition, ProbeFault, Severity};
use crate::observe::problems::Problems;

impl Snapshot<'_> {
    /// Returns the list of problems from which the status, the log and the events are made.
    pub fn problems(&self, core: &CoreStatus) -> Problems {
        let Snapshot { context, agent, .. } = *self;
        let secrets_in_use = self.transports.socket.peer_secrets();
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
            detector.lease_and_agreement(self.lease_ms()),
            detector.unhealthy_services(),
            detector.unhealthy_real_servers(),
            detector.load_faults(),
            detector.pending_config(),
            detector.rejected_messages(),
            departed_hosts(core).collect(),
            Vec::from_iter(secrets::problem(context, core, &secrets_in_use)),
            self.probes.problems(core, agent),
            resolution::problems(&context.host.name, core, agent, &context.config),
        ];

        let mut detected: Vec<Condition> = conditions.into_iter().flatten().collect();
        detected.retain(|condition| condition.severity() != Severity::Notice);
        detected.sort_by_key(is_symptom);

        Problems {
            raised: context.warnings.conditions(),
            detected,
        }
    }
}

/// Returns whether a condition has many possible causes, which should be listed before it.
fn is_symptom(condition: &Condition) -> bool {
    matches!(
        condition,
        Condition::Probe(ProbeFault::DroppedOnHost { .. })
    )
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
