//! Tests of real servers in the name of a client, and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use onemac_config::{Backends, Check, Definition, Method, Protocol, ServerAddress, Service};
use onemac_core::health::Rules;
use onemac_rules::MacAddr;

use super::forwards::Hosts;
use super::handshake::{self, Question, Way};
use super::pool::{Key, Server, check_of};

/// Time from one test to the next, and minimum time to wait for answers.
pub const INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_millis(500);
/// Maximum time to wait for answers, whatever the timeout of a check: one server that is off must not delay the test of
/// the others.
const PATIENCE_MAX: Duration = Duration::from_secs(3);
/// Failures until a server is unhealthy, and successes until it is healthy, for services without a check.
const FALL: u8 = 3;
const RISE: u8 = 2;

/// Test clients for servers that see their clients: addresses that are only ever a source, and that no machine has (RFC
/// 7600, RFC 6666).
const CLIENT4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
const CLIENT6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8);

/// Whether a service's servers are tested in the name of a client: if it has TCP, and answers do not come back to the
/// director anyway.
pub fn is_asked(service: &Service, backends: &Backends) -> bool {
    let tcp = !service.ports.is_empty() && service.protocols.contains(&Protocol::Tcp);
    tcp && !(backends.method == Method::Nat && backends.snat)
}

/// Rules by which a server counts as one whose clients get no answer.
pub fn rules(check: Option<&Check>) -> Rules {
    let (fall, rise) = check.map_or((FALL, RISE), |check| (check.fall, check.rise));
    Rules { interval: INTERVAL, fall, rise }
}

/// Reason to show for a server that does not answer.
pub fn why_ill(method: Method) -> &'static str {
    match method {
        Method::Direct => {
            "the server does not accept connections to the VIP; add the VIP to its loopback interface (see `onemac realserver`)"
        }
        Method::Tunnel => {
            "the server does not accept tunnelled connections to the VIP; it needs a tunnel interface and the VIP (see \
             `onemac realserver`)"
        }
        Method::Nat => {
            "the server's replies do not return through this director; set its default gateway to the configured \
             `gateway` or to this host, or set `snat: true`"
        }
    }
}

/// Addresses of the test clients, which no machine has. Servers' answers to them end at this host.
pub fn clients(definition: &Definition) -> BTreeSet<IpAddr> {
    let services =
        definition.services.iter().filter_map(|service| Some((service, service.backends.as_ref()?)));
    let seen =
        services.filter(|(service, backends)| backends.method == Method::Nat && is_asked(service, backends));
    seen.flat_map(|(_, backends)| definition.vips.iter().map(|vip| client(backends, *vip))).collect()
}

/// The test client for a server, of the same IP version.
fn client(backends: &Backends, server: IpAddr) -> IpAddr {
    let named = backends.test_client.filter(|client| client.is_ipv4() == server.is_ipv4());
    named.unwrap_or(if server.is_ipv4() { CLIENT4.into() } else { CLIENT6.into() })
}

/// The question for one server; `None` where there is nothing to ask, or its MAC address is not known.
pub fn question(
    service: &Service,
    vips: &[IpAddr],
    server: &Server,
    mac: Option<&MacAddr>,
    hosts: &Hosts,
) -> Option<Question> {
    let backends = service.backends.as_ref().filter(|b| is_asked(service, b))?;
    let ServerAddress::Ip(address) = server.address else { return None };
    let port =
        service.port_to_try(check_of(service, (server.address, server.port)).and_then(|check| check.port))?;
    let vips = if service.vips.is_empty() { vips } else { &service.vips };
    // A wrapped packet may be of the other IP version, but the answer must find this host.
    let vip = vips.iter().find(|vip| vip.is_ipv4() == address.is_ipv4());
    let (at, way) = match backends.method {
        Method::Direct => {
            (SocketAddr::new(*vip?, port), Way::Frame { to: *mac?, is_director: hosts.is_other(address) })
        }
        Method::Tunnel => (SocketAddr::new(*vip?, port), Way::Wrapped(backends.tunnel)),
        Method::Nat => {
            let at = SocketAddr::new(address, server.port.unwrap_or(port));
            (at, Way::Routed(client(backends, address)))
        }
    };
    Some(Question { key: server.key(service), server: address, at, way })
}

/// Sends all questions, each by the device with that index; returns for each server whether it has answered. Blocks until then.
pub fn ask(
    questions: BTreeMap<u32, Vec<Question>>,
    gateway: Option<MacAddr>,
    patience: Duration,
) -> Vec<(Key, bool)> {
    let on = |(device, questions): (u32, Vec<Question>)| {
        match handshake::ask(device, gateway, &questions, patience.clamp(PATIENCE, PATIENCE_MAX)) {
            Ok(answered) => {
                questions.into_iter().map(|q| (q.key.clone(), answered.contains(&q.key))).collect()
            }
            // The error is this host's, and tells nothing about the servers.
            Err(error) => {
                tracing::debug!("cannot probe real servers through the forwarding path: {error}");
                Vec::new()
            }
        }
    };
    std::thread::scope(|scope| {
        let asked: Vec<_> = questions.into_iter().map(|one| scope.spawn(move || on(one))).collect();
        asked.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::{example, pool};

    fn asked(backends: &str) -> Vec<(String, String)> {
        asked_of("[80]", backends)
    }

    fn asked_of(ports: &str, backends: &str) -> Vec<(String, String)> {
        let definition = example::definition(&format!("ports: {ports}, backends: {{ {backends} }}"));
        let service = &definition.services[0];
        let servers = pool::defined(service.backends.as_ref().unwrap());
        let mac = MacAddr([2, 0, 0, 0, 0, 1]);
        let question = |server| question(service, &definition.vips, server, Some(&mac), &Hosts::default());
        let told = |q: Question| (q.at.to_string(), format!("{:?}", q.way));
        servers.iter().filter_map(question).map(told).collect()
    }

    #[test]
    fn they_are_asked_where_somebody_listens() {
        let server = "method: nat, servers: [{ address: 10.0.0.1 }]";
        let port = |ports: &str, check: &str| asked_of(ports, &format!("{server}{check}"))[0].0.clone();
        assert_eq!(port("[20-21, 80]", ""), "10.0.0.1:21");
        assert_eq!(port("[20, 21, 80]", ", check: { type: http, port: 80 }"), "10.0.0.1:80");
        assert_eq!(port("[80]", ", check: { type: http, port: 8080 }"), "10.0.0.1:80", "not a client's port");
    }

    #[test]
    fn each_method_has_its_question() {
        let told = |at: &str, way: &str| (at.to_owned(), way.to_owned());
        let servers = "servers: [{ address: 10.0.0.1 }, { address: local }, { address: \"2001:db8:1::1\" }]";
        assert_eq!(
            asked(&format!("method: nat, {servers}")),
            [told("10.0.0.1:80", "Routed(192.0.0.8)"), told("[2001:db8:1::1]:80", "Routed(100::8)")]
        );
        assert_eq!(
            asked(&format!("method: nat, test_client: 10.1.0.9, {servers}")),
            [told("10.0.0.1:80", "Routed(10.1.0.9)"), told("[2001:db8:1::1]:80", "Routed(100::8)")]
        );
        assert!(asked(&format!("method: nat, snat: true, {servers}")).is_empty());
        assert_eq!(
            asked(&format!("method: tunnel, tunnel: {{ type: gre }}, {servers}")),
            [told("192.0.2.25:80", "Wrapped(Gre)"), told("[2001:db8::25]:80", "Wrapped(Gre)")]
        );
    }
}
