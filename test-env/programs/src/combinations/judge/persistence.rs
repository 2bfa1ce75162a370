//! Follows persistent clients from one step to the next.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use onemac_config::Service;

use crate::cluster::Cluster;
use crate::site::real_servers;
use crate::traffic::{Flow, Kind};

struct Visit {
    /// The service's configuration at the time.
    service: Service,
    server: String,
    at: Instant,
}

/// The latest visit, by service and client.
#[derive(Default)]
pub struct Visits(BTreeMap<(String, IpAddr), Visit>);

impl Visits {
    /// Records a flow that was opened at `at`. Returns whether its client has lost a real server
    /// that it should have kept.
    pub fn record(&mut self, cluster: &Cluster, flow: &Flow, at: Instant) -> bool {
        let service = flow.client.service(cluster.setup);
        let persistence = service
            .backends
            .as_ref()
            .and_then(|backends| backends.persistence);
        let (Some(persistence), Some(&server)) = (persistence, flow.servers().first()) else {
            return false;
        };
        if !flow.client.is_external() || flow.client.kind == Kind::FragmentedRequest {
            return false;
        }

        let visit = Visit {
            service: service.clone(),
            server: server.to_owned(),
            at,
        };
        let Some(previous) = self
            .0
            .insert((service.name.clone(), flow.client.address), visit)
        else {
            return false;
        };

        let is_remembered =
            previous.service == *service && previous.at.elapsed() < persistence * 3 / 4;
        is_remembered
            && previous.server != server
            && keeps_clients(cluster, service, &previous.server)
    }
}

fn keeps_clients(cluster: &Cluster, service: &Service, server: &str) -> bool {
    let servers = real_servers(service);
    let has_failed = |server: &str| cluster.fails_check(server, service) || cluster.is_down(server);
    let uses_sorry_server = cluster.setup.choice(service, "servers") == Some("sorry")
        && servers.iter().any(|server| has_failed(server));

    servers.contains(&server) && !has_failed(server) && !uses_sorry_server
}
