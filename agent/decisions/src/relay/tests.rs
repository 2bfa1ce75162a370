use super::*;

fn config(more: &str) -> ClusterConfig {
    let host = |n| format!("{{ name: h{n}, gossip: '192.0.2.{n}:7946', interface: eth0 }}");
    let hosts = [1, 2, 3].map(host).join(", ");
    let text = format!(
        "cluster: a\nsecret_file: s\nlink: relay\nvips: [192.0.2.53, 192.0.2.54]\nhosts: [{hosts}]\n{more}"
    );
    onemac_config::parse("a.yaml", &text).unwrap()
}

fn slices(service: &str, slices: &[u32]) -> Claims {
    [(service.into(), slices.iter().copied().collect())].into()
}

/// Returns three serving hosts as h1 sees them. Host `n` owns slice `n`.
fn members() -> Members {
    let member = |n: u8| Member {
        mac: (n > 1).then_some([n; 6]),
        state: HostState::Serving,
        claims: slices("default", &[n.into()]),
        ..Member::default()
    };
    Members((1..=3).map(|n| (format!("h{n}"), member(n))).collect())
}

fn with(host: &str, change: impl FnOnce(&mut Member)) -> Members {
    let mut members = members();
    change(members.0.get_mut(host).unwrap());
    members
}

fn receivers(members: &Members, more: &str) -> Vec<String> {
    members.receivers(&config(more)).into_values().collect()
}

#[test]
fn vips_are_spread_and_a_failure_moves_only_its_own() {
    let mut members = members();
    assert_eq!(receivers(&members, ""), ["h1", "h2"]);
    members.0.remove("h2");
    assert_eq!(receivers(&members, ""), ["h1", "h3"]);
}

#[test]
fn joining_drained_and_unreachable_hosts_do_not_receive() {
    let changes: [fn(&mut Member); 4] = [
        |h| h.state = HostState::Joining,
        |h| h.state = HostState::Draining,
        |h| h.claims.clear(),
        |h| h.no_delivery = true,
    ];
    for change in changes {
        assert_eq!(receivers(&with("h1", change), ""), ["h2", "h2"]);
    }
}

#[test]
fn last_host_receives_until_it_has_left() {
    let mut members = with("h1", |h| h.state = HostState::Leaving);
    members.0.retain(|name, _| name == "h1");
    assert_eq!(receivers(&members, ""), ["h1", "h1"]);
}

#[test]
fn active_host_of_single_service_receives_its_vip() {
    let service = "services: [{ name: db, ports: [5432], vips: [192.0.2.53], mode: single, hosts: \
                   [h3, h1] }]";
    assert_eq!(
        receivers(
            &with("h3", |h| h.claims.extend(slices("db", &[0]))),
            service
        ),
        ["h3", "h2"]
    );
}

/// Returns the receivers if h3 serves `web` with these keys on the first VIP, and h1 is active for
/// `default`.
fn receivers_beside_default(keys: &str, more: &str) -> Vec<String> {
    let mut members = members();
    for (name, member) in &mut members.0 {
        member.claims = match name.as_str() {
            "h1" => slices("default", &[0]),
            "h3" => slices("web", &[0]),
            _ => Claims::new(),
        };
    }

    let web = format!("{{ name: web, vips: [192.0.2.53], {keys} }}");
    let services = format!("services: [{web}, {more} {{ name: default, mode: single }}]");
    receivers(&members, &services)
}

const ALL_PORTS: &str = "ports: [1-65535], protocols: [tcp, udp]";

#[test]
fn default_does_not_attract_a_vip_whose_ports_are_all_taken() {
    let udp = "{ name: udp, ports: [1-65535], protocols: [udp] },";
    for mode in ["single", "shared"] {
        for (ports, more) in [
            (ALL_PORTS, ""),
            ("ports: [81-65535, 1-80], protocols: [tcp, udp]", ""),
            ("ports: [1-65535]", udp),
        ] {
            let keys = format!("mode: {mode}, {ports}");
            let receivers = receivers_beside_default(&keys, more);
            assert_eq!(receivers, ["h3", "h1"], "{keys}");
        }
    }
}

#[test]
fn default_counts_while_it_has_a_port() {
    for ports in [
        "ports: [1-65535]",
        "ports: [2-65535], protocols: [tcp, udp]",
        "ports: [1-65534], protocols: [tcp, udp]",
        "ports: [1-21, 23-65535], protocols: [tcp, udp]",
    ] {
        let receivers = receivers_beside_default(&format!("mode: single, {ports}"), "");
        assert_eq!(receivers, ["h1", "h1"], "{ports}");
    }
}

#[test]
fn route_follows_a_handover() {
    let hands_to = |to: &str| {
        let members = with("h2", |h| {
            h.moving = std::mem::take(&mut h.claims);
            h.relayed.insert(to.into(), h.moving.clone());
        });
        members.routes("default", None).remove(&2).unwrap()
    };
    assert_eq!(
        members().routes("default", None)[&2],
        Route {
            owner: Some([2; 6]),
            holders: vec![[2; 6]]
        }
    );
    assert_eq!(
        hands_to("h3"),
        Route {
            owner: Some([3; 6]),
            holders: vec![[2; 6]]
        }
    );
    assert_eq!(
        hands_to("h1").owner,
        Some([2; 6]),
        "the local host is not its own next hop"
    );
}
