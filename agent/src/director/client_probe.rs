//! Probes real servers through the forwarding path, as a client would reach them, and evaluates the
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use onemac_config::{Backends, ClusterConfig, Method, ServerAddress, Service};
pub use onemac_director::client_probe::INTERVAL;
use onemac_director::client_probe::is_probed;
use onemac_rules::{MacAddr, TEST_CLIENT4, TEST_CLIENT6};

use super::forwards::Hosts;
use super::handshake::{self, Probe, ProbePath};
use super::pool::{Key, Server, health_check_for};

/// Minimum time to wait for replies.
pub const MIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for replies, regardless of the health check's timeout, so that one server
/// that is down does not delay probing the others.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the test client addresses. No machine has them, so servers' replies to them are consumed
/// by this host.
pub fn clients(config: &ClusterConfig) -> BTreeSet<IpAddr> {
    let mut clients = BTreeSet::new();
    for service in &config.services {
        if let Some(backends) = &service.backends
            && backends.method == Method::Nat
            && is_probed(service, backends)
        {
            clients.extend(config.vips.iter().map(|vip| test_client(backends, *vip)));
        }
    }
    clients
}

/// Returns the test client address of the same IP version as `server`.
fn test_client(backends: &Backends, server: IpAddr) -> IpAddr {
    match backends.test_client {
        Some(configured) if configured.is_ipv4() == server.is_ipv4() => configured,
        _ if server.is_ipv4() => TEST_CLIENT4.into(),
        _ => TEST_CLIENT6.into(),
    }
}

/// Builds the probe for one server. Returns `None` if there is nothing to probe, or if something
/// that the method needs is missing: `direct` and `tunnel` need a VIP of the server's IP version,
/// and `direct` also needs `mac`.
///
/// With `nat`, the probe goes to the real server's own address, and to its own port if it has one.
pub fn build_probe(
    service: &Service,
    vips: &[IpAddr],
    server: &Server,
    mac: Option<&MacAddr>,
    hosts: &Hosts,
) -> Option<Probe> {
    let backends = service.backends.as_ref()?;
    if !is_probed(service, backends) {
        return None;
    }
    let ServerAddress::Ip(address) = server.address else {
        return None;
    };

    let check = health_check_for(service, (server.address, server.port));
    let port = service.probe_port(check.and_then(|check| check.port))?;
    let vips = service.vips_among(vips);
    // A tunnel could carry the other IP version, but the reply must be able to reach this host.
    let vip = vips.iter().find(|vip| vip.is_ipv4() == address.is_ipv4());

    let (at, path) = match backends.method {
        Method::Direct => (
            SocketAddr::new(*vip?, port),
            ProbePath::Frame {
                to: *mac?,
                is_director: hosts.is_peer(address),
            },
        ),
        Method::Tunnel => (
            SocketAddr::new(*vip?, port),
            ProbePath::Tunnelled(backends.tunnel),
        ),
        Method::Nat => {
            let at = SocketAddr::new(address, server.port.unwrap_or(port));
            (at, ProbePath::Routed(test_client(backends, address)))
        }
    };

    Some(Probe {
        key: server.key(service),
        server: address,
        at,
        path,
    })
}

/// Sends all probes, each on the interface with the given index, and returns whether each server
/// replied. Blocks until the results are known.
pub fn send_probes(
    probes: BTreeMap<u32, Vec<Probe>>,
    gateway: Option<MacAddr>,
    timeout: Duration,
) -> Vec<(Key, bool)> {
    let timeout = timeout.clamp(MIN_TIMEOUT, MAX_TIMEOUT);

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (interface, probes) in probes {
            threads.push(scope.spawn(move || probe_on(interface, probes, gateway, timeout)));
        }

        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_default())
            .collect()
    })
}

fn probe_on(
    interface: u32,
    probes: Vec<Probe>,
    gateway: Option<MacAddr>,
    timeout: Duration,
) -> Vec<(Key, bool)> {
    match handshake::probe_servers(interface, gateway, &probes, timeout) {
        Ok(replied) => probes
            .into_iter()
            .map(|probe| (probe.key.clone(), replied.contains(&probe.key)))
            .collect(),
        // This is a local error, which says nothing about the servers.
        Err(error) => {
            tracing::debug!("cannot probe real servers through the forwarding path: {error}");
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::{example, pool};

    fn probes(backends: &str) -> Vec<(String, String)> {
        probes_for_ports("[80]", backends)
    }

    fn probes_for_ports(ports: &str, backends: &str) -> Vec<(String, String)> {
        let config = example::config(&format!("ports: {ports}, backends: {{ {backends} }}"));
        let service = &config.services[0];
        let servers = pool::configured(service.backends.as_ref().unwrap());
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        let probe_of =
            |server| build_probe(service, &config.vips, server, Some(&mac), &Hosts::default());
        let describe = |q: Probe| (q.at.to_string(), format!("{:?}", q.path));
        servers.iter().filter_map(probe_of).map(describe).collect()
    }

    #[test]
    fn probes_a_listening_service_port() {
        let server = "method: nat, servers: [{ address: 10.0.0.1 }]";
        let port = |ports: &str, check: &str| {
            probes_for_ports(ports, &format!("{server}{check}"))[0]
                .0
                .clone()
        };
        assert_eq!(port("[20-21, 80]", ""), "10.0.0.1:21");
        assert_eq!(
            port("[20, 21, 80]", ", check: { type: http, port: 80 }"),
            "10.0.0.1:80"
        );
        assert_eq!(
            port("[80]", ", check: { type: http, port: 8080 }"),
            "10.0.0.1:80",
            "not a client's port"
        );
    }

    #[test]
    fn builds_probe_for_each_forwarding_method() {
        let describe = |at: &str, way: &str| (at.to_owned(), way.to_owned());
        let servers =
            "servers: [{ address: 10.0.0.1 }, { address: local }, { address: \"2001:db8:1::1\" }]";
        assert_eq!(
            probes(&format!("method: nat, {servers}")),
            [
                describe("10.0.0.1:80", "Routed(192.0.0.8)"),
                describe("[2001:db8:1::1]:80", "Routed(100::8)")
            ]
        );
        assert_eq!(
            probes(&format!("method: nat, test_client: 10.1.0.9, {servers}")),
            [
                describe("10.0.0.1:80", "Routed(10.1.0.9)"),
                describe("[2001:db8:1::1]:80", "Routed(100::8)")
            ]
        );
        assert!(probes(&format!("method: nat, snat: true, {servers}")).is_empty());
        assert_eq!(
            probes(&format!(
                "method: tunnel, tunnel: {{ type: gre }}, {servers}"
            )),
            [
                describe("192.0.2.25:80", "Tunnelled(Gre)"),
                describe("[2001:db8::25]:80", "Tunnelled(Gre)")
            ]
        );
    }
}
