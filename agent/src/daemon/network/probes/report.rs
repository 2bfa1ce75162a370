//! Reports probe results to operators.

use std::collections::BTreeMap;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::node::{HostStatus, Node, Status};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::relay::Outcome;
use onemac_decisions::delivery::{Loss, versions};

use crate::control::messages::ProbeAges;
use crate::observe::conditions::codes::network::{PACKET_LOSS, RULES_BYPASSED};
use crate::observe::conditions::{ClientFault, ReportedFault};
use crate::observe::warnings::Warnings;

/// Returns the time since the last probe from `host`, in milliseconds.
pub fn seen_ms(agent: &Agent, now: Time, host: &str) -> PerVersion<Option<u64>> {
    let [v4, v6] = IpVersion::BOTH.map(|version| {
        let age = agent.delivery().history().age(now, host, version)?;
        Some(age.as_millis() as u64)
    });
    PerVersion { v4, v6 }
}

/// Returns the worst result of the relay test for the packets that `host` relays to this host,
/// as the status names it. Returns `None` if there is none yet.
pub fn relay_test(agent: &Agent, now: Time, host: &str) -> Option<String> {
    let outcomes =
        IpVersion::BOTH.map(|version| agent.delivery().relay_tests().outcome(now, host, version));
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
pub fn has_vip_traffic(agent: &Agent, now: Time, host: &str) -> bool {
    if !agent.is_relay_mode() || agent.configs().active().vips.is_empty() {
        return false;
    }

    if host == agent.configs().me.name {
        !agent.relay().is_idle(now)
    } else {
        agent.delivery().relay_tests().peer_has_traffic(now, host)
    }
}

/// Returns which hosts receive probes from which others. The row for `me` uses local data, and
/// the other rows come from the hosts' reports.
pub fn reception_matrix(
    agent: &Agent,
    now: Time,
    core: &Status,
    me: &str,
) -> BTreeMap<String, BTreeMap<String, ProbeAges>> {
    let mut matrix = BTreeMap::new();
    for receiver in &core.hosts {
        let mut row = BTreeMap::new();
        for sender in core.hosts.iter().filter(|host| host.name != receiver.name) {
            let ages = probe_ages(agent, now, me, receiver, sender);
            row.insert(sender.name.clone(), ages);
        }
        matrix.insert(receiver.name.clone(), row);
    }
    matrix
}

fn probe_ages(
    agent: &Agent,
    now: Time,
    me: &str,
    receiver: &HostStatus,
    sender: &HostStatus,
) -> ProbeAges {
    let seen_ms = if receiver.name == me {
        seen_ms(agent, now, &sender.name)
    } else {
        PerVersion {
            v4: receiver.heard_ms,
            v6: receiver.heard_ms,
        }
    };

    let versions = versions(&agent.delivery().config().vips);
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

/// Warns about client packets that are lost although gossip works: now and then on the link, or
/// because they bypass the rules.
pub fn warn_about_loss(agent: &Agent, warnings: &Warnings) {
    warnings.set(&PACKET_LOSS, loss_fault(agent));
    warnings.set(&RULES_BYPASSED, bypass_fault(agent));
}

fn bypass_fault(agent: &Agent) -> Option<ClientFault> {
    let fault = ClientFault::RulesBypassed {
        are_clients_served: agent.is_relay_mode() || agent.has_delivery_failure(),
    };
    agent.delivery().are_rules_bypassed().then_some(fault)
}

fn loss_fault(agent: &Agent) -> Option<ClientFault> {
    let history = agent.delivery().history();
    let hosts = history.hosts_behind_small_mtu();
    if !hosts.is_empty() {
        return Some(ClientFault::LargePacketsLost { hosts });
    }

    // With a slower heartbeat, probes are sent less often than expected, so do not count any as
    // lost.
    if agent.delivery().config().heartbeat >= history.interval {
        return None;
    }

    Some(
        match history.loss(agent.reachability().has_partial_loss())? {
            Loss::Here => ClientFault::InboundLoss,
            Loss::From(hosts) => ClientFault::LossFrom { hosts },
        },
    )
}

/// Returns whether a peer's lack of layer 2 heartbeats is explained by the platform. Clouds pass
/// only ARP and IP, which is all that relay mode needs.
pub fn is_reachable_without_frames(agent: &Agent, now: Time, host: &str) -> bool {
    let history = agent.delivery().history();
    let timeout = history.silence_timeout() * 3;
    let has_probes = IpVersion::BOTH
        .into_iter()
        .filter_map(|version| history.age(now, host, version))
        .any(|age| age < timeout);

    let tests = agent.delivery().relay_tests();
    let is_routed = tests.routed_peers().any(|peer| peer == host);

    (agent.is_relay_mode() && has_probes) || is_routed || agent.delivery().relies_on_gossip()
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
