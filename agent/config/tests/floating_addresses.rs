//! Tests `addresses` on the service interface, with and without `vips`. The errors are in `broken/`.

#![allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Protocol};

use crate::common::accept;

const SERVICES: &str = "
  - name: web
    ports: [80]
    mode: single
    addresses:
      - { address: 203.0.113.80/24, interface: eth1 }
      - { address: '2001:db8::80/64', interface: eth0 }
      - { address: 192.0.2.80/24, interface: eth0 }
    check: [{ type: tcp }, { type: http, active_only: true }]
  - { name: db, ports: [5432], follows: web, check: { type: tcp, active_only: true } }
";
const OTHER_MASTER: &str = "
  - { name: www, ports: [80], mode: single, addresses: [{ address: 192.0.2.81, interface: ens3 }] }
";

/// Parses a pair whose hosts have different names for the service interface.
fn pair(vips: &str, services: &str) -> ClusterConfig {
    let config = accept(&format!(
        "cluster: c\nsecret_file: s\n{vips}\nlink: relay\nhosts:
  - {{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}
  - {{ name: b, gossip: '192.0.2.12:7946', interface: ens3 }}\nservices:{services}"
    ));
    assert_eq!(accept(&config.to_yaml()), config);
    config
}

fn ips(list: &str) -> Vec<IpAddr> {
    let words = list.split_whitespace();
    words.map(|word| word.parse().unwrap()).collect()
}

#[test]
fn vips_may_be_empty_or_missing() {
    let config = pair("vips: []", SERVICES);

    assert_eq!(pair("", SERVICES), config);
    assert_eq!(config.client_addresses(), ips("2001:db8::80 192.0.2.80"));
}

#[test]
fn mac_is_derived_from_addresses_only_without_vips() {
    let mac = |vips, services| pair(vips, services).mac.to_string();
    let elsewhere = SERVICES.replace("eth0", "eth1");

    assert_eq!(mac("", SERVICES), "02:bf:c0:00:02:50");
    assert_eq!(mac("", &elsewhere), "02:bf:cb:00:71:50");
    assert_eq!(mac("vips: ['2001:db8::1']", SERVICES), "02:bf:00:00:00:01");
}

#[test]
fn floating_address_goes_on_each_hosts_service_interface() {
    let config = pair("", SERVICES);
    let web = &config.services[0];

    let on_b = |entry| config.interface_of(entry, &config.hosts[1]);
    let interfaces = Vec::from_iter(web.addresses.iter().map(on_b));
    assert_eq!(interfaces, ["eth1", "ens3", "ens3"]);
    assert_eq!(Vec::from_iter(config.required_interfaces_of(web)), ["eth1"]);
}

#[test]
fn ports_belong_to_the_owner_unless_a_linked_service_lists_them() {
    let config = pair("", &format!("{SERVICES}{OTHER_MASTER}"));

    for (address, port, expected) in [
        ("192.0.2.80", 80, Some("web")),
        ("192.0.2.80", 22, Some("web")),
        ("192.0.2.80", 5432, Some("db")),
        ("192.0.2.81", 80, Some("www")),
        ("192.0.2.81", 5432, Some("www")),
        ("203.0.113.80", 80, None),
    ] {
        let service = config.floating_service_at(ips(address)[0], Protocol::Tcp, port);
        let name = service.map(|service| service.name.as_str());
        assert_eq!(name, expected, "{address} port {port}");
    }
}

#[test]
fn only_checks_of_the_active_host_use_floating_addresses() {
    for vips in ["", "192.0.2.1"] {
        let config = pair(&format!("vips: [{vips}]"), SERVICES);
        let targets = |service: usize, check: usize| {
            let service = &config.services[service];
            config.check_addresses(service, &service.check[check])
        };

        let all = ips(&format!("{vips} 2001:db8::80 192.0.2.80"));
        assert_eq!(targets(0, 0), ips(vips));
        assert_eq!(targets(0, 1), all);
        assert_eq!(targets(1, 0), all);
    }
}

#[test]
fn checks_of_the_own_address_differ_by_port() {
    let checked = "  - { name: ui, ports: [81], follows: web, check: { type: tcp } }";
    let config = pair("", &format!("{SERVICES}{checked}"));
    let tests = |name| {
        let service = config.service(name).unwrap();
        Vec::from_iter(config.tests_of(service, &service.check[0]))
    };

    assert_ne!(tests("web"), tests("ui"));
}
