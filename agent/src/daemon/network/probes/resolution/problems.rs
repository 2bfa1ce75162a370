//! Turns address resolution probe results into problems for operators. They are derived from the
//! results of all hosts, so every host reports the same ones.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;
use onemac_core::delivery::IpVersion;
use onemac_core::node::{HoldReason, HostStatus, Status};
use onemac_core::probe_results::{DefaultRouter, ForeignHost, ProbeResults};
use onemac_decisions::agent::Agent;
use onemac_decisions::resolution::select_proxy;
use onemac_rules::MacAddr;

use crate::observe::conditions::{Condition, ProbeFault, ReportedFault};

/// Returns the current problems.
pub fn problems(me: &str, core: &Status, agent: &Agent, config: &ClusterConfig) -> Vec<Condition> {
    let alive: Vec<&HostStatus> = core.hosts.iter().filter(|host| host.alive).collect();
    let all = HostResults {
        hosts: alive
            .iter()
            .map(|host| (host.name.as_str(), agent.probe_results_for(&host.name)))
            .collect(),
    };
    let serving = alive
        .iter()
        .filter(|host| host.report.state.is_serving() && !host.report.no_delivery);
    let serving: Vec<&str> = serving.map(|host| host.name.as_str()).collect();
    let unreached = alive.iter().filter(|host| host.report.no_delivery);
    let unreached: Vec<&str> = unreached.map(|host| host.name.as_str()).collect();

    let mut problems = all.foreign_hosts();
    for host in &alive {
        problems.extend(default_router_faults(&host.name, agent));
    }
    problems.extend(all.blocked_replies(&serving, &unreached, config));
    // Skip routers if this host has lost the service network, because then it cannot reach any of
    // them.
    if !matches!(
        core.hold,
        Some(HoldReason::NoLink | HoldReason::Isolated | HoldReason::HeldDown)
    ) {
        problems.extend(all.lost_routers());
    }

    problems
        .into_iter()
        .map(Condition::Probe)
        .chain(all.peer_faults(me, agent))
        .collect()
}

fn default_router_faults(host: &str, agent: &Agent) -> Vec<ProbeFault> {
    let routers = agent.default_routers_of(host);

    let mut faults = Vec::new();
    for version in IpVersion::BOTH {
        let gateway = match routers.get(version) {
            DefaultRouter::Unknown | DefaultRouter::Answers => continue,
            DefaultRouter::Missing => None,
            DefaultRouter::NeverAnswered(address) => Some(address.clone()),
        };
        faults.push(ProbeFault::NoDefaultGateway {
            host: host.into(),
            version,
            gateway,
        });
    }
    faults
}

/// Probe results reported by each live host.
struct HostResults<'a> {
    hosts: BTreeMap<&'a str, &'a ProbeResults>,
}

impl HostResults<'_> {
    /// Returns the hosts whose results satisfy a predicate.
    fn hosts_where(&self, matches: impl Fn(&ProbeResults) -> bool) -> Vec<String> {
        self.hosts
            .iter()
            .filter(|(_, results)| matches(results))
            .map(|(host, _)| (*host).into())
            .collect()
    }

    fn foreign_hosts(&self) -> Vec<ProbeFault> {
        let foreign: BTreeSet<(&str, [u8; 6])> = self
            .hosts
            .values()
            .filter_map(|results| results.foreign_host.as_ref())
            .map(|ForeignHost { address, mac }| (address.as_str(), *mac))
            .collect();

        foreign
            .into_iter()
            .map(|(vip, mac)| ProbeFault::ForeignHost {
                vip: vip.into(),
                mac: MacAddr(mac),
            })
            .collect()
    }

    /// The `unreached` hosts get no VIP traffic. That explains why they miss requests or replies,
    /// and has its own warning.
    fn blocked_replies(
        &self,
        serving: &[&str],
        unreached: &[&str],
        config: &ClusterConfig,
    ) -> Vec<ProbeFault> {
        let blocked: BTreeSet<&str> = self
            .hosts
            .values()
            .flat_map(|results| results.cannot_send.keys())
            .map(String::as_str)
            .collect();
        let proxy = select_proxy(serving, &blocked);

        let mut faults = Vec::new();
        for host in &blocked {
            let mut missed_by = self.hosts_where(|results| results.cannot_send.contains_key(*host));
            missed_by.retain(|peer| !unreached.contains(&peer.as_str()));
            if missed_by.is_empty() || unreached.contains(host) {
                continue;
            }

            let is_arp = self.hosts.values().any(|results| {
                results
                    .cannot_send
                    .get(*host)
                    .is_some_and(|blocked| blocked.v4)
            });
            faults.push(ProbeFault::RepliesBlocked {
                host: (*host).into(),
                missed_by,
                version: if is_arp { IpVersion::V4 } else { IpVersion::V6 },
                proxy: proxy.map(str::to_owned),
                cluster_mac: MacAddr(config.mac.octets()),
            });
        }
        faults
    }

    /// Returns the faults reported by other hosts. The local host's faults are already among its
    /// warnings. Hosts that report the same fault are grouped.
    fn peer_faults(&self, me: &str, agent: &Agent) -> Vec<Condition> {
        let peers = self.hosts.iter().filter(|(host, _)| **host != me);
        let reported =
            peers.map(|(host, _)| (*host, ReportedFault::list(&agent.details_of(host).faults)));

        let own = ReportedFault::list(agent.faults());
        ReportedFault::group(reported, &own)
    }

    fn lost_routers(&self) -> Vec<ProbeFault> {
        let routers: BTreeSet<&String> = self
            .hosts
            .values()
            .flat_map(|results| results.routers.keys())
            .collect();

        let mut faults = Vec::new();
        for router in routers {
            let unanswered =
                self.hosts_where(|results| results.routers.get(router) == Some(&false));
            let answered = self.hosts_where(|results| results.routers.get(router) == Some(&true));
            if !unanswered.is_empty() {
                faults.push(ProbeFault::GatewayUnreachable {
                    router: router.clone(),
                    unanswered,
                    answered,
                });
            }
        }
        faults
    }
}
