//! What makes two conditions the same problem, although their details may differ.

use onemac_core::delivery::IpVersion;

use crate::observe::conditions::{Condition, LoadFault, ProbeFault, WarningSlot};

/// A problem's code and subject. Its events have keys of the same names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProblemId {
    pub code: String,
    /// The affected peer, or `None` for this host and for the whole cluster.
    pub host: Option<String>,
    pub service: Option<String>,
    /// Whatever else tells problems with this code apart, such as the address of a router.
    pub subject: Option<String>,
}

impl ProblemId {
    /// Identifies a condition, which must have been [split by host](split_by_host).
    pub fn of(condition: &Condition, me: &str) -> Self {
        ProblemId {
            code: condition.code().id.into(),
            host: host(condition).filter(|host| host != me),
            service: service(condition).cloned(),
            subject: subject(condition),
        }
    }
}

/// Splits a condition that lists several peers, because each of them recovers by itself.
pub fn split_by_host(mut condition: Condition) -> Vec<Condition> {
    let Some(hosts) = listed_peers(&mut condition).map(std::mem::take) else {
        return vec![condition];
    };

    let for_host = |host| {
        let mut part = condition.clone();
        listed_peers(&mut part)?.push(host);
        Some(part)
    };
    hosts.into_iter().filter_map(for_host).collect()
}

fn listed_peers(condition: &mut Condition) -> Option<&mut Vec<String>> {
    match condition {
        Condition::NeverSeen { hosts, .. }
        | Condition::Joining { hosts }
        | Condition::CannotReceive { hosts }
        | Condition::SmallMtu { hosts }
        | Condition::NotOnSegment { hosts, .. }
        | Condition::ProtocolMismatch { hosts }
        | Condition::SecretMismatch { hosts }
        | Condition::ConfigMismatch { hosts, .. }
        | Condition::UnlistedHosts { hosts, .. }
        | Condition::Peer { hosts, .. } => Some(hosts),
        _ => None,
    }
}

fn host(condition: &Condition) -> Option<String> {
    match condition {
        Condition::HostDown { host, .. }
        | Condition::HostLeft { host, .. }
        | Condition::LastResort { host, .. }
        | Condition::ServiceUnhealthy { host, .. }
        | Condition::Probe(
            ProbeFault::HostNotReached { host, .. }
            | ProbeFault::ClusterMacLearned { host, .. }
            | ProbeFault::DroppedOnHost { host }
            | ProbeFault::NoDefaultGateway { host, .. }
            | ProbeFault::ProbesFiltered { host, .. }
            | ProbeFault::RepliesBlocked { host, .. },
        ) => Some(host.clone()),
        _ => listed_peers(&mut condition.clone())?.pop(),
    }
}

fn service(condition: &Condition) -> Option<&String> {
    match condition {
        Condition::ServiceUnserved { service }
        | Condition::LastResort { service, .. }
        | Condition::ServiceUnhealthy { service, .. }
        | Condition::RealServerUnhealthy { service, .. }
        | Condition::Load(
            LoadFault::Overloaded { service, .. } | LoadFault::NoSignal { service, .. },
        ) => Some(service),
        _ => None,
    }
}

fn subject(condition: &Condition) -> Option<String> {
    let slot = condition.slot();
    let subject = match condition {
        Condition::RealServerUnhealthy { server, .. } => server,
        Condition::Peer { fault, .. } => fault.code()?.id,
        Condition::Probe(fault) => probe_subject(fault)?,
        _ if slot != WarningSlot::from(condition.code()) => slot.kind(),
        _ => return None,
    };
    Some(subject.into())
}

fn probe_subject(fault: &ProbeFault) -> Option<&str> {
    match fault {
        ProbeFault::ForeignHost { vip, .. } => Some(vip),
        ProbeFault::GatewayUnreachable { router, .. } => Some(router),
        ProbeFault::NoDefaultGateway { version, .. } => Some(match version {
            IpVersion::V4 => "IPv4",
            IpVersion::V6 => "IPv6",
        }),
        ProbeFault::NoHostReached { .. } | ProbeFault::HostsIsolated { .. } => Some("all hosts"),
        ProbeFault::ProbesFiltered { .. } | ProbeFault::RelayUnavailable { .. } => Some("probes"),
        _ => None,
    }
}
