//! What a service takes from the rest of the config: its VIPs, the service that it follows, and the
//! targets of its checks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use super::{Check, CheckKind, ClusterConfig, Service};
use crate::keywords::Protocol;

/// What a check tests at one address. Checks with the same tests are *identical*: they get the same
/// results, even if they belong to different services or run at different intervals.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct CheckTest<'a> {
    kind: &'a CheckKind,
    target: SocketAddr,
    timeout: Duration,
    /// Empty unless the check tests each of the service's protocols.
    protocols: &'a [Protocol],
    is_role: bool,
    /// The service, if the result depends on its role and so says nothing about another one.
    active_for: Option<&'a str>,
}

impl ClusterConfig {
    /// Returns the VIPs of a service.
    #[must_use]
    pub fn vips_of<'a>(&'a self, service: &'a Service) -> &'a [IpAddr] {
        service.vips_among(&self.vips)
    }

    /// Returns the service that this one follows, or else the service itself. That is also the
    /// result for a follower of a `default` that the file does not list.
    #[must_use]
    pub fn leader_of<'a>(&'a self, service: &'a Service) -> &'a Service {
        let leader = service.follows.as_ref().and_then(|name| self.service(name));
        leader.unwrap_or(service)
    }

    /// Returns the [`Service::leader_name`] of a service, which the file need not list.
    #[must_use]
    pub fn leader_name_of<'a>(&'a self, service: &'a str) -> &'a str {
        self.service(service).map_or(service, Service::leader_name)
    }

    /// Returns the listed services that `follows` keeps on the same hosts as this one, including
    /// itself.
    pub fn group_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Service> {
        let leader = self.leader_name_of(service);
        let services = self.services.iter();
        services.filter(move |other| other.leader_name() == leader)
    }

    /// Returns what a check of a service tests at each of its addresses.
    pub fn tests_of<'a>(
        &'a self,
        service: &'a Service,
        check: &'a Check,
    ) -> impl Iterator<Item = CheckTest<'a>> {
        let port = service.check_port(check).unwrap_or(0);
        let protocols = match check.kind {
            CheckKind::Dns { .. } => service.checked_protocols(),
            _ => &[],
        };

        let mut addresses = self.check_addresses(service, check);
        if addresses.is_empty() {
            addresses = own_address_placeholders(&self.active_addresses_of(service));
        }

        addresses.into_iter().map(move |address| CheckTest {
            kind: &check.kind,
            target: SocketAddr::new(address, port),
            timeout: check.timeout,
            protocols,
            is_role: check.role.is_some(),
            active_for: check.active_only.then_some(&service.name),
        })
    }
}

/// Returns stand-ins for the host's own addresses, which are checked in the IP versions of the
/// service's addresses.
fn own_address_placeholders(addresses: &[IpAddr]) -> Vec<IpAddr> {
    let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
    let has_ipv4 = !has_ipv6 || addresses.iter().any(IpAddr::is_ipv4);

    let ipv4 = has_ipv4.then_some(IpAddr::from(Ipv4Addr::UNSPECIFIED));
    let ipv6 = has_ipv6.then_some(IpAddr::from(Ipv6Addr::UNSPECIFIED));
    ipv4.into_iter().chain(ipv6).collect()
}

impl Service {
    /// Returns this service's VIPs, given those of the cluster.
    #[must_use]
    pub fn vips_among<'a>(&'a self, cluster_vips: &'a [IpAddr]) -> &'a [IpAddr] {
        if self.vips.is_empty() {
            cluster_vips
        } else {
            &self.vips
        }
    }

    /// Returns whether this service is configured for one of the cluster's VIPs.
    #[must_use]
    pub fn uses_vip(&self, vip: IpAddr) -> bool {
        self.vips.is_empty() || self.vips.contains(&vip)
    }

    /// Returns the name of the service that decides this one's hosts: the one that it follows, or
    /// else its own.
    #[must_use]
    pub fn leader_name(&self) -> &str {
        self.follows.as_ref().unwrap_or(&self.name)
    }

    /// Returns the port that a check of this service connects to, unless neither has one.
    #[must_use]
    pub fn check_port(&self, check: &Check) -> Option<u16> {
        check.port.or(self.probe_port(None))
    }

    /// Returns the protocols over which a DNS check queries this service. `default` has both.
    #[must_use]
    pub fn checked_protocols(&self) -> &[Protocol] {
        match &self.protocols[..] {
            [] => &[Protocol::Tcp, Protocol::Udp],
            listed => listed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(services: &str) -> ClusterConfig {
        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.1, 192.0.2.2], services: [{services}],
                hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}] }}"
        );
        crate::parse("", &text).unwrap()
    }

    #[test]
    fn group_has_the_leader_and_its_followers() {
        let config = config(
            "{ name: db, ports: [1] }, { name: ui, ports: [2], follows: db }, \
             { name: web, ports: [3], follows: default }",
        );
        let group = |name| Vec::from_iter(config.group_of(name).map(|it| it.name.as_str()));

        assert_eq!(group("db"), ["db", "ui"]);
        assert_eq!(group("ui"), ["db", "ui"]);
        assert_eq!(group("default"), ["web"]);
    }

    #[test]
    fn checks_are_identical_if_they_test_the_same() {
        let config = config(
            "{ name: a, ports: [1], check: { type: tcp } }, \
             { name: b, ports: [2], check: { type: tcp, port: 1, interval: 5s, timeout: 1s } }, \
             { name: c, ports: [3], check: { type: tcp, port: 1, interval: 9s, timeout: 1s } }, \
             { name: d, ports: [4], check: { type: tcp, timeout: 1s } }, \
             { name: e, ports: [5], vips: [192.0.2.2], check: { type: tcp, port: 1, timeout: 1s } }",
        );
        let tests = |name| {
            let service = config.service(name).unwrap();
            Vec::from_iter(config.tests_of(service, &service.check[0]))
        };

        assert_eq!(tests("b"), tests("c"));
        assert_eq!(tests("a")[0].target, tests("b")[0].target);
        assert_ne!(tests("b"), tests("d"));
        assert_eq!(tests("b")[1..], tests("e"));
    }
}
