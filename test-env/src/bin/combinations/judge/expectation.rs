//! Who should serve a new client.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use onemac_config::{Affinity, Service};

use crate::cluster::{Cluster, Shares};
use crate::site::real_servers;
use crate::traffic::{Flow, Place};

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
