//! Detects hosts that the delivery probes do not reach.

use onemac_core::delivery::{Arrival, IpVersion};
use onemac_core::node::HostStatus;
use onemac_decisions::delivery::versions;

use super::Detector;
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

        if arrival == Arrival::Dropped || self.agent.grade_of(&host).has_fault() {
            Some(ProbeFault::DroppedOnHost { host })
        } else if let Some(receiver) = sole_receiver {
            Some(ProbeFault::ClusterMacLearned {
                host,
                receiver: receiver.to_owned(),
            })
        } else {
            Some(ProbeFault::HostNotReached {
                host,
                is_relay_mode: self.is_relay_mode(),
            })
        }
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
