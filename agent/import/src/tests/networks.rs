//! Tests importing VIPs on several interfaces.

use super::*;

const GROUP: &str = "vrrp_sync_group g {\ngroup {\none\ntwo\n}\n}\n";

fn on(interface: &str, name: &str, addresses: &str) -> String {
    instance(name, "", addresses).replace("eth0", interface)
}

#[test]
fn sync_group_and_dev_become_addresses() {
    for text in [
        on(
            "eth0",
            "one",
            "192.0.2.80\n10.0.0.80/24 dev eth1\n2001:db8::80 dev eth1",
        ),
        on("eth0", "one", "192.0.2.80") + &on("eth1", "two", "10.0.0.80/24\n2001:db8::80") + GROUP,
    ] {
        let (config, notes) = read(keepalived, &text);
        let service = &config.services[0];
        let found = service
            .addresses
            .iter()
            .map(|it| format!("{}/{} {}", it.address, it.prefix_length, it.interface));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [
                "192.0.2.80/32 eth0",
                "10.0.0.80/24 eth1",
                "2001:db8::80/128 eth1"
            ]
        );
        assert_eq!(
            (config.vips.len(), service.all_failed, notes.as_str()),
            (0, AllFailed::Silent, "")
        );

        let (config, imported) = nodes::import(
            &[text],
            Options {
                interface: Some("eth0"),
                ..Options::default()
            },
        );
        let mut addresses = config.service_addresses();
        assert!(addresses.all(|(_, entry)| entry.interface == "eth0"));
        assert!(imported.yaml.contains("Omit --interface"));
    }
}

#[test]
fn addresses_that_cannot_be_converted_are_reported() {
    for (entries, note) in [
        (["fe80::1 dev eth1"; 2], "link-local"),
        (
            ["10.0.0.80 dev eth1", "10.0.0.80 dev eth2"],
            "the same interface name",
        ),
        (
            ["192.0.2.80 dev eth1"; 2],
            "on other interfaces had to be dropped",
        ),
    ] {
        let (config, notes) = nodes::cluster(
            &entries.map(|entry| on("eth0", "one", &format!("192.0.2.80\n{entry}"))),
        );
        assert!(
            config.service("one").is_some() && notes.contains(note),
            "{notes}"
        );
    }
}

#[test]
fn nat_service_never_gets_the_gateway_of_another_network() {
    let first = virtual_server("lb_kind NAT\nlb_algo rr", "");
    let second = first
        .replace("2.1 80", "2.1 81")
        .replace("10.0.0.1", "10.0.1.1");
    let text = on("eth0", "one", "192.0.2.1")
        + &on("eth2", "b", "10.0.1.254")
        + &on("eth1", "a", "10.0.0.254")
        + &first
        + &second;
    let (config, notes) = read(keepalived, &text);
    let gateways = [0, 1].map(|index| {
        backends(&config.services[index])
            .gateway
            .as_ref()
            .map(|it| it.interface.as_str())
    });
    assert_eq!(gateways, [Some("eth1"), None]);
    assert!(
        notes.contains("10.0.1.254 on eth2") && notes.contains("`snat: true`"),
        "{notes}"
    );
    let yaml = keepalived(&text).unwrap().yaml;
    let (head, tail) = yaml.rsplit_once("method: nat").unwrap();
    parse(&format!("{head}method: nat\n      snat: true{tail}"));
}
