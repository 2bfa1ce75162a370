//! Finds the VIPs and UDP ports on which the hosts run a nameserver. Every host gets the DNS NOTIFY
//! messages for them, and [early takeover](crate::early_takeover) applies to their queries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use onemac_config::{ClusterConfig, Mode, Protocol, Service};

use crate::core_config::service_at;

const DNS_PORT: u16 = 53;

/// Returns the addresses of the services that have a DNS check and no real servers.
pub fn nameservers(config: &ClusterConfig) -> BTreeSet<SocketAddr> {
    let services = config.services.iter().filter(|it| is_nameserver(it));
    services
        .flat_map(|service| dns_addresses(config, service))
        .collect()
}

/// Returns the services to which early takeover applies, each with the addresses of its nameserver.
pub fn early_services(config: &ClusterConfig) -> BTreeMap<String, BTreeSet<SocketAddr>> {
    let mut services = BTreeMap::new();
    for service in &config.services {
        if let Some(addresses) = early_addresses(config, service) {
            services.insert(service.name.clone(), addresses);
        }
    }
    services
}

/// Returns the addresses whose queries a service answers early, or `None` if there are none.
pub fn early_addresses(config: &ClusterConfig, service: &Service) -> Option<BTreeSet<SocketAddr>> {
    if !service.takes_over_early() || config.leader_of(service).mode != Mode::Shared {
        return None;
    }

    let addresses = dns_addresses(config, service);
    (!addresses.is_empty()).then_some(addresses)
}

fn dns_addresses(config: &ClusterConfig, service: &Service) -> BTreeSet<SocketAddr> {
    let mut addresses = BTreeSet::new();
    for &vip in config.vips_of(service) {
        let ports = dns_ports(config, service, vip);
        addresses.extend(ports.into_iter().map(|port| SocketAddr::new(vip, port)));
    }
    addresses
}

fn is_nameserver(service: &Service) -> bool {
    let is_served_here = service.backends.is_none() && service.mode != Mode::Off;
    is_served_here && service.has_dns_check()
}

/// Returns the service's ports that carry DNS. Its others may carry any protocol, such as QUIC.
fn dns_ports(config: &ClusterConfig, service: &Service, vip: IpAddr) -> Vec<u16> {
    let is_own = |port: &u16| service_at(config, vip, Protocol::Udp, *port) == service.name;

    let dns_checks = service.check.iter().filter(|check| check.is_dns());
    let checked = dns_checks.filter_map(|check| service.check_port(check));
    let mut ports: Vec<u16> = checked.chain([DNS_PORT]).filter(is_own).collect();

    // The checks query another server, such as the one behind a proxy.
    if ports.is_empty() {
        ports.extend(service.probe_port(None).filter(is_own));
    }
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `DNS` in `services` stands for the keys of a DNS check.
    fn config(services: &str) -> ClusterConfig {
        let services = services.replace("DNS", "type: dns, query: example.org");
        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.1, '2001:db8::1'], services: [{services}],
                hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}] }}"
        );
        onemac_config::parse("", &text).unwrap()
    }

    fn addresses(services: &str) -> Vec<String> {
        nameservers(&config(services))
            .iter()
            .map(|it| it.to_string())
            .collect()
    }

    #[test]
    fn a_dns_check_selects_the_vips_of_its_service() {
        let dns = "name: dns, ports: [53], protocols: [udp, tcp], check: { DNS }";
        let both = ["192.0.2.1:53", "[2001:db8::1]:53"];

        assert_eq!(addresses(&format!("{{ {dns} }}")), both);
        assert_eq!(addresses(&format!("{{ {dns}, mode: single }}")), both);
        assert_eq!(
            addresses(&format!("{{ {dns}, vips: [192.0.2.1] }}")),
            ["192.0.2.1:53"]
        );
    }

    #[test]
    fn only_the_ports_that_carry_dns_are_selected() {
        for (ports, check, expected) in [
            ("53, 443", "DNS", vec![53]),
            ("5300, 443", "DNS", vec![5300]),
            ("443, 53", "DNS, port: 5353", vec![53]),
            ("53, 5353", "DNS, port: 5353", vec![53, 5353]),
            ("5300", "DNS, port: 5353", vec![5300]),
        ] {
            let found = addresses(&format!(
                "{{ name: dns, vips: [192.0.2.1], ports: [{ports}], protocols: [udp], \
                 check: {{ {check} }} }}"
            ));

            let expected = expected.iter().map(|port| format!("192.0.2.1:{port}"));
            assert_eq!(found, Vec::from_iter(expected), "{ports} with {check}");
        }
    }

    #[test]
    fn default_does_not_select_the_port_of_another_service() {
        let found = addresses(
            "{ name: default, check: { DNS, port: 53 } }, \
             { name: other, vips: [192.0.2.1], ports: [53], protocols: [udp] }",
        );
        assert_eq!(found, ["[2001:db8::1]:53"]);
    }

    #[test]
    fn early_takeover_needs_an_active_active_service_without_sessions() {
        for (keys, is_early) in [
            ("track: auto", true),
            ("follows: web", true),
            ("follows: db", false),
            ("mode: single", false),
            ("track: sessions", false),
            ("early_takeover: false", false),
        ] {
            let config = config(&format!(
                "{{ name: dns, ports: [53], protocols: [udp], check: {{ DNS }}, {keys} }}, \
                 {{ name: web, ports: [80] }}, {{ name: db, ports: [5432], mode: single }}"
            ));

            let names = Vec::from_iter(early_services(&config).into_keys());
            assert_eq!(names, Vec::from_iter(is_early.then_some("dns")), "{keys}");
        }
    }

    #[test]
    fn other_services_are_left_out() {
        for keys in [
            "protocols: [udp, tcp], check: { type: tcp }",
            "protocols: [tcp], check: { DNS }",
            "protocols: [udp], check: { DNS }, mode: off",
            "protocols: [udp], check: { DNS }, vips: [192.0.2.1], \
             backends: { method: direct, servers: [{ address: 192.0.2.21 }] }",
        ] {
            let found = addresses(&format!("{{ name: dns, ports: [53], {keys} }}"));
            assert!(found.is_empty(), "{keys}: {found:?}");
        }
    }
}
