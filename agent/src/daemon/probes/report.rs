//! Reports probe results to operators.

use std::collections::BTreeMap;

use onemac_core::delivery::{Arrival, IpVersion, PerVersion};
use onemac_core::node::{HostStatus, Node, Status};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::Loss;
use onemac_decisions::delivery::relay::Outcome;

use super::Probes;
use crate::control::messages::ProbeAges;
use crate::observe::conditions::codes::network::PACKET_LOSS;
use crate::observe::conditions::{ClientFault, Condition, ProbeFault};
use crate::observe::warnings::Warnings;

impl Probes {
    /// Returns the time since the last probe from `host`, in milliseconds.
    pub fn seen_ms(&self, now: Time, host: &str) -> PerVersion<Option<u64>> {
        let ms = |version| {
            self.age(now, host, version)
                .map(|age| age.as_millis() as u64)
        };
        PerVersion {
            v4: ms(IpVersion::V4),
            v6: ms(IpVersion::V6),
        }
    }

    /// Returns the worst result of the relay test for the packets that `host` relays to this host,
    /// as the status names it. Returns `None` if there is none yet.
    pub fn relay_test(&self, now: Time, host: &str) -> Option<String> {
        let outcomes =
            IpVersion::BOTH.map(|version| self.monitor.relay.outcome(now, host, version));
        let cause = |outcome: &Outcome| match outcome {
            Outcome::Passed => None,
            Outcome::Failed { cause, .. } => Some(*cause),
        };
        let worst = outcomes.iter().flatten().filter_map(cause).min();
        outcomes
            .iter()
            .any(Option::is_some)
            .then(|| worst.map_or("passed", |cause| cause.as_str()).into())
    }

    /// Returns whether, in relay mode, machines may still be sending VIP traffic to `host`.
    pub fn has_vip_traffic(&self, now: Time, host: &str, me: &str) -> bool {
        let tests = &self.monitor.relay;
        self.flooding_config.is_none()
            && if host == me {
                !tests.is_idle
            } else {
                tests.peer_has_traffic(now, host)
            }
    }

    /// Returns which hosts receive probes from which others. The row for `me` uses local data, and
    /// the other rows come from the hosts' reports.
    pub fn reception_matrix(
        &self,
        now: Time,
        core: &Status,
        me: &str,
    ) -> BTreeMap<String, BTreeMap<String, ProbeAges>> {
        let versions = super::versions(&self.monitor.config().vips);
        let sees = |by: &HostStatus, of: &HostStatus| {
            let seen_ms = match by.name == me {
                true => self.seen_ms(now, &of.name),
                false => PerVersion {
                    v4: by.heard_ms,
                    v6: by.heard_ms,
                },
            };
            let age_ms = |version| {
                let counts = by.alive && of.alive && versions.contains(&version);
                seen_ms
                    .get(version)
                    .filter(|_| counts && by.report.delivery.receives_from(&of.name, version))
            };
            ProbeAges {
                v4_ms: age_ms(IpVersion::V4),
                v6_ms: age_ms(IpVersion::V6),
            }
        };
        let row = |by: &HostStatus| {
            let others = core.hosts.iter().filter(|of| of.name != by.name);
            (
                by.name.clone(),
                others.map(|of| (of.name.clone(), sees(by, of))).collect(),
            )
        };
        core.hosts.iter().map(row).collect()
    }

    /// Returns problems for hosts that are not, or may not be, receiving client traffic.
    pub fn problems(&self, core: &Status, node: &Node) -> Vec<Condition> {
        let port = self.monitor.config().port;
        let alive = || core.hosts.iter().filter(|host| host.alive);
        let receives_no_probes = |by: &HostStatus, version| {
            let lost = matches!(
                by.report.delivery.arrival,
                Arrival::Unknown | Arrival::Nothing
            );
            lost && alive().all(|of| {
                of.name == by.name || !by.report.delivery.receives_from(&of.name, version)
            })
        };
        let reaches_no_host =
            |version: &IpVersion| alive().all(|by| receives_no_probes(by, *version));
        // If no host receives probes, no individual host is marked as having a delivery failure.
        let no_host_reached = alive().nth(1).is_some()
            && super::versions(&self.monitor.config().vips)
                .iter()
                .any(reaches_no_host);
        let is_relay_mode = self.flooding_config.is_none();
        let no_host_reached = no_host_reached.then(|| match self.flooding_config.clone() {
            Some(config_file) => ProbeFault::NoHostReached { config_file },
            None => ProbeFault::HostsIsolated { port },
        });
        // A switch that has learned the cluster MAC on one port sends all traffic to that port.
        let mut reached = alive().filter(|host| !host.report.no_delivery);
        let alone = match (reached.next(), reached.next()) {
            (Some(one), None) if alive().count() > 2 && !is_relay_mode => Some(&one.name),
            _ => None,
        };
        let problem = |status: &HostStatus| {
            let host = status.name.clone();
            Some(
                match (status.report.no_delivery, status.report.delivery.arrival) {
                    (true, Arrival::Dropped) => ProbeFault::DroppedOnHost { host },
                    (true, _) if node.grade_of(&host).has_fault() => {
                        ProbeFault::DroppedOnHost { host }
                    }
                    (true, _) => match alone {
                        Some(alone) => ProbeFault::ClusterMacLearned {
                            host,
                            receiver: alone.clone(),
                        },
                        None => ProbeFault::HostNotReached {
                            host,
                            is_relay_mode,
                        },
                    },
                    (false, Arrival::Filtered) => ProbeFault::ProbesFiltered { host, port },
                    _ => return None,
                },
            )
        };
        alive()
            .filter_map(problem)
            .chain(no_host_reached)
            .map(Condition::Probe)
            .collect()
    }

    /// Warns about intermittent packet loss, which gossip tolerates but which affects clients.
    pub(super) fn warn_about_loss(&self, agent: &Agent, warnings: &Warnings) {
        // With a slower heartbeat, probes are sent less often than expected, so do not count any as
        // lost.
        let history = self.monitor.history();
        let loss = history.loss(agent.reachability.has_partial_loss());
        let loss = loss.filter(|_| self.monitor.config().heartbeat < history.interval);
        let fault = |loss| match loss {
            Loss::Here => ClientFault::InboundLoss,
            Loss::From(hosts) => ClientFault::LossFrom { hosts },
        };
        warnings.set(&PACKET_LOSS, loss.map(fault));
    }
}
