//! Who should serve a new client, and which connections should survive.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use onemac_config::{Affinity, Method, Service, Track};

use crate::cluster::{Cluster, Shares};
use crate::site::real_servers;
use crate::traffic::{Flow, Kind, Place};

/// Returns the host that should accept each flow, by source port. A flow without an entry should
/// get no reply.
pub fn owners(cluster: &Cluster, shares: &Shares, flows: &[Flow]) -> Result<BTreeMap<u16, String>> {
    let mut owners = BTreeMap::new();
    let mut answers = BTreeMap::new();

    for flow in flows {
        let service = flow.client.service(cluster.setup);
        if cluster.candidates(service).is_empty() {
            continue;
        }

        // A local client reaches its own host while that is serving.
        if let Some(host) = flow.client.local_host()
            && shares[&(service.name.clone(), host.clone())] > 0
        {
            owners.insert(flow.source_port, host);
            continue;
        }

        let hashes_port = cluster.setup.leader(service).affinity == Affinity::ClientPort;
        let question = (
            &service.name,
            flow.client.address,
            hashes_port.then_some(flow.source_port),
        );
        let owner = match answers.remove(&question) {
            Some(owner) => owner,
            None => cluster.owner(&service.name, flow.client.address, flow.source_port)?,
        };
        owners.insert(flow.source_port, owner.clone());
        answers.insert(question, owner);
    }
    Ok(owners)
}

/// Returns whether `owner` has served the flow, or has forwarded it to a suitable server.
pub fn is_served_by(
    cluster: &Cluster,
    flow: &Flow,
    owner: &str,
    forwarded: &BTreeSet<(String, u16)>,
) -> bool {
    let service = flow.client.service(cluster.setup);
    let owner_forwarded = forwarded.contains(&(owner.to_owned(), flow.source_port));

    flow.servers()
        .into_iter()
        .all(|server| match flow.client.place {
            Place::Transit => owner_forwarded,
            Place::Upstream => server == owner,
            _ if real_servers(service).contains(&server) => {
                // The switch does not log what hosts send to each other.
                let is_host = cluster.setup.config.host(server).is_some();
                (is_host || owner_forwarded) && !cluster.fails_check(server, service)
            }
            _ => server == owner && serves_locally(cluster, service),
        })
}

/// Returns whether a flow is a connection that every planned move should keep.
pub fn survives_moves(cluster: &Cluster, flow: &Flow) -> bool {
    let service = flow.client.service(cluster.setup);
    let is_tracked =
        service.name != "default" && service.track != Track::Never && !service.cut_connections;
    let is_on_all_hosts = !cluster.setup.is_service_address(flow.client.target.ip());
    flow.client.kind == Kind::Tcp && flow.client.is_external() && is_tracked && is_on_all_hosts
}

/// Returns whether a flow is a connection that does not depend on the subject.
pub fn survives_power_cut(cluster: &Cluster, flow: &Flow) -> bool {
    let subject = cluster.subject().name();
    let mut backends = flow.client.service(cluster.setup).backends.iter();
    let can_change_director =
        backends.any(|backends| backends.method == Method::Direct || backends.gateway.is_some());
    let needs_subject = flow.owner.as_ref() == Some(&subject) && !can_change_director;

    survives_moves(cluster, flow) && !needs_subject && !flow.servers().contains(&subject.as_str())
}

/// Returns whether the real servers may change just after a flow's director has lost power. The
/// manual does not promise that an idle connection survives both.
pub fn may_be_rehashed(cluster: &Cluster, flow: &Flow) -> bool {
    let service = flow.client.service(cluster.setup);
    let has_slow_start = service
        .backends
        .iter()
        .any(|backends| backends.slow_start.is_some());
    has_slow_start && flow.owner == Some(cluster.subject().name())
}

fn serves_locally(cluster: &Cluster, service: &Service) -> bool {
    let has_failed_server = real_servers(service)
        .iter()
        .any(|server| cluster.fails_check(server, service));
    match cluster.setup.choice(service, "servers") {
        _ if service.backends.is_none() => true,
        Some("local") => true,
        Some("sorry") => has_failed_server,
        _ => false,
    }
}
