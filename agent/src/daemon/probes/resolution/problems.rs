//! Turns address resolution probe results into problems for operators. They are derived from the results of all hosts,
//! so every host reports the same ones.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;
use onemac_core::delivery::IpVersion;
use onemac_core::node::{HoldReason, HostStatus, Node, Status};
use onemac_core::probe_results::{Fault, ForeignHost, ProbeResults};
use onemac_decisions::resolution::select_proxy;
use onemac_rules::MacAddr;

use crate::control::messages::Problem;
use crate::observe::conditions::codes;

/// Returns the current problems, with advice.
pub fn problems(me: &str, core: &Status, node: &Node, config: &ClusterConfig) -> Vec<Problem> {
    let alive: Vec<&HostStatus> = core.hosts.iter().filter(|host| host.alive).collect();
    let all = HostResults {
        hosts: alive.iter().map(|host| (host.name.as_str(), node.probe_results_for(&host.name))).collect(),
    };
    let serving = alive.iter().filter(|host| host.report.state.is_serving() && !host.report.no_delivery);
    let serving: Vec<&str> = serving.map(|host| host.name.as_str()).collect();
    let mut problems = all.foreign_hosts();
    problems.extend(all.blocked_replies(&serving, config));
    // Skip routers if this host has lost the service network, because then it cannot reach any of them.
    if !matches!(core.hold, Some(HoldReason::NoLink | HoldReason::Isolated | HoldReason::HeldDown)) {
        problems.extend(all.lost_routers());
    }
    problems.extend(all.faults(me));
    problems
}

/// Probe results reported by each live host.
struct HostResults<'a> {
    hosts: BTreeMap<&'a str, &'a ProbeResults>,
}

fn names<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().collect::<Vec<_>>().join(", ")
}

impl HostResults<'_> {
    fn foreign_hosts(&self) -> Vec<Problem> {
        let strangers: BTreeSet<(&str, [u8; 6])> = self
            .hosts
            .values()
            .filter_map(|findings| findings.foreign_host.as_ref())
            .map(|ForeignHost { address, mac }| (address.as_str(), *mac))
            .collect();
        let problem = |(address, mac): (&str, [u8; 6])| {
            let what = format!(
                "a machine outside the cluster ({}) is answering for the VIP {address}",
                MacAddr(mac)
            );
            let advice = "remove the VIP from that machine, because it draws clients away from the cluster (on a real \
                 server, run `onemac realserver apply`); then clear the router's ARP entry for the VIP";
            Problem::new(what, advice).kind("shared address taken").urgent_if(true)
        };
        strangers.into_iter().map(problem).collect()
    }

    fn blocked_replies(&self, serving: &[&str], config: &ClusterConfig) -> Vec<Problem> {
        let mute: BTreeSet<&str> = self
            .hosts
            .values()
            .flat_map(|findings| findings.cannot_send.keys())
            .map(String::as_str)
            .collect();
        let stand_in = select_proxy(serving, &mute).map(|host| format!("{host} is replying on its behalf"));
        let effect = stand_in.unwrap_or_else(|| {
            "no other host can reply on its behalf, so clients may be unable to resolve the VIP".into()
        });
        let problem = |host: &&str| {
            let misses = |findings: &ProbeResults, version| {
                findings.cannot_send.get(*host).is_some_and(|of| *of.get(version))
            };
            let by = names(
                self.hosts.iter().filter(|(_, f)| f.cannot_send.contains_key(*host)).map(|(by, _)| *by),
            );
            let is_arp = self.hosts.values().any(|findings| misses(findings, IpVersion::V4));
            let (protocol, guard) = match is_arp {
                true => ("ARP", "dynamic ARP inspection"),
                false => ("neighbour discovery", "neighbour discovery inspection"),
            };
            Problem::new(
                format!("{protocol} replies from {host} do not reach {by}; {effect}"),
                format!(
                    "its switch port or hypervisor is probably dropping replies that advertise a MAC address other than \
                     the sender's ({guard}); allow {} for the VIPs on that port",
                    config.mac
                ),
            )
            .code(&codes::network::ARP_REPLIES_BLOCKED)
        };
        mute.iter().map(problem).collect()
    }

    /// Returns the faults reported by other hosts. The local host's faults are already among its warnings. Hosts that
    /// report the same fault are grouped on one line.
    fn faults(&self, me: &str) -> Vec<Problem> {
        let mut faults: BTreeMap<&Fault, Vec<&str>> = BTreeMap::new();
        for (host, findings) in self.hosts.iter().filter(|(host, _)| **host != me) {
            findings.faults.iter().for_each(|fault| faults.entry(fault).or_default().push(host));
        }
        let own = self.hosts.get(me).map_or(&[][..], |findings| &findings.faults);
        faults.retain(|fault, _| !own.contains(fault));
        let problem = |(fault, hosts): (&Fault, Vec<&str>)| {
            let hosts = hosts.join(", ");
            Problem::new(format!("{hosts}: {}", fault.what), format!("on {hosts}: {}", fault.advice))
                .code(&codes::cluster::PEER_WARNING)
        };
        faults.into_iter().map(problem).collect()
    }

    fn lost_routers(&self) -> Vec<Problem> {
        let routers: BTreeSet<&String> =
            self.hosts.values().flat_map(|findings| findings.routers.keys()).collect();
        let problem = |router: &String| {
            let that = |answers: bool| {
                let such = self.hosts.iter().filter(move |(_, f)| f.routers.get(router) == Some(&answers));
                names(such.map(|(host, _)| *host))
            };
            let (silent, answered) = (that(false), that(true));
            let (what, advice) = match (silent.is_empty(), answered.is_empty()) {
                (true, _) => return None,
                (false, false) => (
                    format!(
                        "router {router} is not responding reliably to {silent}, although it responds to {answered}"
                    ),
                    "check the cable, switch port and bond members of the affected host. If it has lost the router \
                     completely, other hosts have taken over its clients; otherwise run `onemac drain` on it",
                ),
                (false, true) => (
                    format!("router {router} is not responding to any host"),
                    "check the router and the path to it; clients behind it cannot be reached",
                ),
            };
            Some(Problem::new(what, advice).kind("router").urgent_if(answered.is_empty()))
        };
        routers.into_iter().filter_map(problem).collect()
    }
}
