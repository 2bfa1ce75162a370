//! Reports probe results to operators.

use std::collections::BTreeMap;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{HostStatus, Node, Status};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::Loss;
use onemac_decisions::delivery::relay::Outcome;

use super::Probes;
use crate::control::messages::ProbeAges;
use crate::observe::conditions::codes::network::PACKET_LOSS;
use crate::observe::conditions::{ClientFault, ReportedFault};
use crate::observe::warnings::Warnings;

impl Probes {
    /// Returns the time since the last probe from `host`, in milliseconds.
    pub fn seen_ms(&self, now: Time, host: &str) -> PerVersion<Option<u64>> {
        let [v4, v6] = IpVersion::BOTH.map(|version| {
            let age = self.age(now, host, version)?;
            Some(age.as_millis() as u64)
        });
        PerVersion { v4, v6 }
    }

    /// Returns the worst result of the relay test for the packets that `host` relays to this host,
    /// as the status names it. Returns `None` if there is none yet.
    pub fn relay_test(&self, now: Time, host: &str) -> Option<String> {
        let outcomes =
            IpVersion::BOTH.map(|version| self.monitor.relay.outcome(now, host, version));
        if outcomes.iter().all(Option::is_none) {
            return None;
        }

        let causes = outcomes
            .iter()
            .flatten()
            .filter_map(|outcome| match outcome {
                Outcome::Passed => None,
                Outcome::Failed { cause, .. } => Some(*cause),
            });
        let worst = causes.min().map_or("passed", |cause| cause.as_str());
        Some(worst.into())
    }

    /// Returns whether, in relay mode, machines may still be sending VIP traffic to `host`.
    pub fn has_vip_traffic(&self, now: Time, host: &str, me: &str) -> bool {
        if !self.is_relay_mode() {
            return false;
        }

        let tests = &self.monitor.relay;
        if host == me {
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
        let mut matrix = BTreeMap::new();
        for receiver in &core.hosts {
            let mut row = BTreeMap::new();
            for sender in core.hosts.iter().filter(|host| host.name != receiver.name) {
                let ages = self.probe_ages(now, me, receiver, sender);
                row.insert(sender.name.clone(), ages);
            }
            matrix.insert(receiver.name.clone(), row);
        }
        matrix
    }

    fn probe_ages(
        &self,
        now: Time,
        me: &str,
        receiver: &HostStatus,
        sender: &HostStatus,
    ) -> ProbeAges {
        let seen_ms = if receiver.name == me {
            self.seen_ms(now, &sender.name)
        } else {
            PerVersion {
                v4: receiver.heard_ms,
                v6: receiver.heard_ms,
            }
        };

        let versions = super::versions(&self.monitor.config().vips);
        let delivery = &receiver.report.delivery;
        let [v4_ms, v6_ms] = IpVersion::BOTH.map(|version| {
            let is_expected = receiver.alive && sender.alive && versions.contains(&version);
            if is_expected && delivery.receives_from(&sender.name, version) {
                *seen_ms.get(version)
            } else {
                None
            }
        });
        ProbeAges { v4_ms, v6_ms }
    }

    /// Warns about intermittent packet loss, which gossip tolerates but which affects clients.
    pub(super) fn warn_about_loss(&self, agent: &Agent, warnings: &Warnings) {
        warnings.set(&PACKET_LOSS, self.loss_fault(agent));
    }

    fn loss_fault(&self, agent: &Agent) -> Option<ClientFault> {
        let history = self.monitor.history();
        let hosts = history.hosts_behind_small_mtu();
        if !hosts.is_empty() {
            return Some(ClientFault::LargePacketsLost { hosts });
        }

        // With a slower heartbeat, probes are sent less often than expected, so do not count any as
        // lost.
        if self.monitor.config().heartbeat >= history.interval {
            return None;
        }

        Some(match history.loss(agent.reachability.has_partial_loss())? {
            Loss::Here => ClientFault::InboundLoss,
            Loss::From(hosts) => ClientFault::LossFrom { hosts },
        })
    }
}

/// Returns whether a peer reports that full-size probes do not reach it.
pub fn misses_large_probes(node: &Node, peer: &str) -> bool {
    let faults = ReportedFault::list(&node.details_of(peer).faults);
    faults.iter().any(|fault| {
        matches!(
            fault,
            ReportedFault::Known(ClientFault::LargePacketsLost { .. })
        )
    })
}
