//! Detects overloaded servers and missing load signals.

use onemac_config::{Balance, ClusterConfig, Mode, Protocol, Service, Track};

use super::Detector;
use crate::observe::conditions::{Condition, LoadFault};

impl Detector<'_> {
    pub(super) fn load_faults(&self) -> Vec<Condition> {
        let services = self.config.services.iter();
        services
            .flat_map(|service| self.load_faults_of(service))
            .collect()
    }

    fn load_faults_of(&self, service: &Service) -> Vec<Condition> {
        let faults = [self.overload(service), self.missing_signal(service)];
        faults.into_iter().flatten().map(Condition::Load).collect()
    }

    fn overload(&self, service: &Service) -> Option<LoadFault> {
        let state = self.agent.overloads().get(&service.name)?;
        let hosts = state.hosts.overloaded();
        if hosts.is_empty() {
            return None;
        }

        let config = self.config;
        let leader = config.leader_of(service);
        Some(LoadFault::Overloaded {
            service: service.name.clone(),
            hosts,
            hosts_with_room: state.hosts.with_room(),
            is_critical: state.hosts.is_critical(),
            balance: allows_balance(config, leader).then_some(leader.balance),
        })
    }

    fn missing_signal(&self, service: &Service) -> Option<LoadFault> {
        if service.balance == Balance::Fixed && service.load_signal.is_none() {
            return None;
        }
        let agent = self.agent;
        let error = agent
            .overloads()
            .get(&service.name)?
            .server
            .signal_error()?;

        // A host that gets no clients need not run the server.
        let host = self.host.name.as_str();
        let gets_clients = agent.eligible_hosts(&service.name).contains(&host);
        gets_clients.then(|| LoadFault::NoSignal {
            service: service.name.clone(),
            error: error.clone(),
        })
    }
}

/// Returns whether a service has shares that can change without breaking connections. Otherwise,
/// `balance: load` is a config error.
fn allows_balance(config: &ClusterConfig, leader: &Service) -> bool {
    leader.mode == Mode::Shared
        && leader.backends.is_none()
        && !config.group_of(&leader.name).any(has_untracked_tcp)
}

fn has_untracked_tcp(service: &Service) -> bool {
    let has_tcp = service.ports.is_empty() || service.protocols.contains(&Protocol::Tcp);
    has_tcp && service.track == Track::Never
}
