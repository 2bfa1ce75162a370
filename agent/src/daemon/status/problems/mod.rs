//! Detects cluster conditions from plain data, without any I/O. Their messages are defined in
//! [`crate::observe::conditions`].

mod absence;
mod config;
mod delivery;
mod load;
mod membership;
mod network;
mod services;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_config::{ClusterConfig, Host};
use onemac_core::node::{HoldReason, HostStatus, Status as CoreStatus};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::comparison::tally::Finding;

pub(super) use self::absence::departed_hosts;
pub(super) use self::services::excluded;
use crate::config::secret::SecretId;
use crate::config::setup;
use crate::daemon::network::probes::resolution;
use crate::daemon::process::secrets;
use crate::gossip::auth::PeerSecrets;
use crate::kernel::PathState;
use crate::observe::conditions::{Condition, FailingHost, Severity, StaleZone};
use crate::observe::problems::Detected;
use onemac_director::status::Servers;

/// The facts that conditions are detected from. Each submodule adds the methods for one area.
pub(super) struct Detector<'a> {
    pub now: Time,
    pub config: &'a ClusterConfig,
    pub host: &'a Host,
    pub agent: &'a Agent,
    pub core: &'a CoreStatus,
    pub lease_ms: u64,
    pub is_stalled_by_update: bool,

    pub path: &'a PathState,
    /// When a frame from another machine last arrived.
    pub last_frame: Option<Time>,
    pub probe_port: u16,
    /// The config file, or `None` in relay mode.
    pub flooding_config: Option<&'a Path>,
    pub reachable_without_frames: BTreeSet<&'a str>,

    /// The recent datagrams that were forged, replayed, from unknown senders and undecodable.
    pub rejected_datagrams: [u64; 4],
    pub last_unknown_sender: Option<SocketAddr>,
    pub secret_file: PathBuf,
    pub own_secrets: Vec<SecretId>,
    pub peer_secrets: HashMap<String, PeerSecrets>,

    /// The real servers of each service that has any.
    pub real_servers: Vec<(&'a str, Servers)>,
    /// The result of the comparison of hosts.
    pub findings: &'a [Finding],
    pub stale_zones: Vec<StaleZone>,
}

impl Detector<'_> {
    /// Returns the problems, with the causes before the symptoms.
    pub fn detect(&self) -> Detected {
        let groups = [
            Vec::from_iter(self.hold()),
            self.config_mismatches(),
            self.hosts_down(),
            self.second_primaries(),
            self.boot_waits(),
            self.unserved_services(),
            self.last_resorts(),
            self.impaired_peers(),
            self.link_faults(),
            self.absent_peers(),
            self.lease_and_agreement(),
            self.unhealthy_services(),
            self.unhealthy_real_servers(),
            self.load_faults(),
            self.zones_behind(),
            self.pending_config(),
            self.rejected_messages(),
            departed_hosts(self.core).collect(),
            Vec::from_iter(self.secret_rotation()),
            self.delivery_faults(),
            resolution::problems(&self.host.name, self.core, self.agent, self.config),
            self.failing_hosts(),
        ];

        let mut conditions: Vec<Condition> = groups.into_iter().flatten().collect();
        conditions.retain(|condition| condition.severity() != Severity::Notice);
        conditions.sort_by_key(Condition::is_symptom);

        Detected {
            conditions,
            stopping_hosts: self.stopping_hosts(),
        }
    }

    fn secret_rotation(&self) -> Option<Condition> {
        secrets::problem(
            &self.host.name,
            &self.own_secrets,
            &self.secret_file,
            self.core,
            &self.peer_secrets,
        )
    }

    fn zones_behind(&self) -> Vec<Condition> {
        let zones = self.stale_zones.iter().cloned();
        zones.map(Condition::ZoneBehind).collect()
    }

    fn failing_hosts(&self) -> Vec<Condition> {
        let hosts = FailingHost::group(self.findings).into_iter();
        hosts.map(Condition::FailsClients).collect()
    }

    fn alive(&self) -> impl Iterator<Item = &HostStatus> {
        self.core.hosts.iter().filter(|host| host.alive)
    }

    fn peers(&self) -> impl Iterator<Item = &HostStatus> {
        self.core
            .hosts
            .iter()
            .filter(|host| host.name != self.host.name)
    }

    fn peer_names(&self, matches: impl Fn(&HostStatus) -> bool) -> Vec<String> {
        self.peers()
            .filter(|host| matches(host))
            .map(|host| host.name.clone())
            .collect()
    }

    fn gossip_port(&self) -> u16 {
        self.host.gossip.port()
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
        setup::timing(self.config).expiry()
    }
}

/// Builds a condition for `hosts`, or returns `None` if the list is empty.
fn about_hosts(
    hosts: Vec<String>,
    condition: impl FnOnce(Vec<String>) -> Condition,
) -> Option<Condition> {
    (!hosts.is_empty()).then(|| condition(hosts))
}

#[cfg(test)]
mod tests;
