//! Tells the small steps of `slow_start` and `balance: load` from handovers that deserve an event.

use std::collections::BTreeMap;

use onemac_core::load::Share;
use onemac_core::view::{ConfigId, Member};
use onemac_decisions::agent::Agent;

use crate::observe::status::{ReducedShare, ShareReason};
use crate::util::names::join_abbreviated;

/// Which hosts have a reduced share, and everything else that ownership depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reductions {
    /// The reasons by service and host. Services with no reduced share are omitted.
    reasons: BTreeMap<String, BTreeMap<String, ShareReason>>,
    members: BTreeMap<String, Member>,
    config: ConfigId,
}

impl Reductions {
    pub fn current(agent: &Agent) -> Self {
        let mut reasons = BTreeMap::new();
        for service in &agent.configs().active().services {
            let hosts = reduced_hosts(agent, &service.name);
            if service.follows.is_none() && !hosts.is_empty() {
                reasons.insert(service.name.clone(), hosts);
            }
        }

        let members = agent.view().into_iter().flat_map(|view| &view.members);
        Reductions {
            reasons,
            members: members
                .map(|(host, member)| (host.clone(), member.without_loads()))
                .collect(),
            config: agent.config(),
        }
    }

    /// Returns whether only the percentages of shares that were already reduced have changed.
    pub fn is_further_step(&self, before: &Self) -> bool {
        !self.reasons.is_empty() && self == before
    }

    /// Returns a phrase for each service in which a reduction has begun or ended.
    pub fn describe_change(&self, before: &Self) -> Vec<String> {
        let mut phrases = Vec::new();
        for (service, hosts) in &self.reasons {
            if before.reasons.get(service) != Some(hosts) {
                let hosts: Vec<String> = hosts
                    .iter()
                    .map(|(host, reason)| format!("{host} ({})", reason.label()))
                    .collect();
                let hosts = join_abbreviated(&hosts);
                phrases.push(format!("the share of {service} is reduced on {hosts}"));
            }
        }

        for service in before.reasons.keys() {
            if !self.reasons.contains_key(service) {
                phrases.push(format!("the shares of {service} match the weights again"));
            }
        }
        phrases
    }
}

fn reduced_hosts(agent: &Agent, service: &str) -> BTreeMap<String, ShareReason> {
    let hosts = agent.eligible_hosts(service);
    let shares: Vec<Share> = hosts
        .iter()
        .map(|host| agent.share_of(host, service))
        .collect();

    // Equal percentages, as when a cluster starts, have no effect.
    if shares.iter().all(|share| *share == shares[0]) {
        return BTreeMap::new();
    }

    let hosts = hosts.into_iter().zip(shares);
    hosts
        .filter_map(|(host, share)| Some((host.to_owned(), ReducedShare::of(share)?.reason)))
        .collect()
}
