//! Detects hosts that the delivery probes do not reach.

use onemac_core::delivery::{Arrival, IpVersion};
use onemac_core::node::HostStatus;
use onemac_decisions::delivery::versions;

use super::Detector;
use crate::config::setup;
use crate::observe::conditions::{Condition, ProbeFault};

impl Detector<'_> {
    /// Returns problems for hosts that are not, or may not be, receiving client traffic.
    pub(super) fn delivery_faults(&self) -> Vec<Condition> {
        let alive: Vec<&HostStatus> = self.alive().collect();

        // A switch that has learned the cluster MAC on one port sends all traffic to that port.
        let mut reached = alive.iter().filter(|host| !host.report.no_delivery);
        let sole_receiver = match (reached.next(), reached.next()) {
            (Some(host), None) if alive.len() > 2 && !self.is_relay_mode() => {
                Some(host.name.as_str())
            }
            _ => None,
        };

        alive
            .iter()
            .filter_map(|host| self.host_fault(host, sole_receiver))
            .chain(self.cluster_fault(&alive))
            .map(Condition::Probe)
            .collect()
    }

    fn host_fault(&self, status: &HostStatus, sole_receiver: Option<&str>) -> Option<ProbeFault> {
        let host = status.name.clone();
        let arrival = status.report.delivery.arrival;

        if !status.report.no_delivery {
            let port = self.probe_port;
            return (arrival == Arrival::Filtered)
                .then_some(ProbeFault::ProbesFiltered { host, port });
        }

        let kept_services = self.services_of(&host);
        if arrival == Arrival::Dropped || self.agent.grade_of(&host).has_fault() {
            Some(ProbeFault::DroppedOnHost {
                host,
                kept_services,
            })
        } else if let Some(receiver) = sole_receiver {
            Some(ProbeFault::ClusterMacLearned {
                host,
                receiver: receiver.to_owned(),
            })
        } else {
            Some(ProbeFault::HostNotReached {
                host,
                is_relay_mode: self.is_relay_mode(),
                kept_services,
            })
        }
    }

    /// Returns the services in which the ownership table gives a host slices.
    fn services_of(&self, host: &str) -> Vec<String> {
        let mut services = setup::services(self.config);
        services.retain(|service| {
            let table = self.agent.table(service);
            table.is_some_and(|table| table.slices_of(host).next().is_some())
        });
        services
    }

    /// Returns a fault if no host receives the probes of an IP version. In that case, no individual
    /// host is marked as having a delivery failure.
    fn cluster_fault(&self, alive: &[&HostStatus]) -> Option<ProbeFault> {
        let reaches_no_host = versions(&self.config.vips).iter().any(|version| {
            alive
                .iter()
                .all(|host| receives_no_probes(host, alive, *version))
        });
        if alive.len() < 2 || !reaches_no_host {
            return None;
        }

        Some(match self.flooding_config {
            Some(config_file) => ProbeFault::NoHostReached {
                config_file: config_file.into(),
            },
            None => ProbeFault::HostsIsolated {
                port: self.probe_port,
            },
        })
    }

    fn is_relay_mode(&self) -> bool {
        self.flooding_config.is_none()
    }
}

fn receives_no_probes(receiver: &HostStatus, alive: &[&HostStatus], version: IpVersion) -> bool {
    let delivery = &receiver.report.delivery;
    let mut senders = alive.iter().filter(|host| host.name != receiver.name);

    matches!(delivery.arrival, Arrival::Unknown | Arrival::Nothing)
        && !senders.any(|sender| delivery.receives_from(&sender.name, version))
}
