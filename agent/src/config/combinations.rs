//! Notes about combinations of keys that are often intended, but have an effect that is easy to
//! miss. `onemac check` prints them. Unlike [`ClusterConfig::notes`], they stay out of the status.

use ipnet::IpNet;
use onemac_config::{
    CheckKind, ClusterConfig, Mode, PortRange, Protocol, Service, ServiceRoute, Track,
};

use super::setup::{DEFAULT_SERVICE, connection_tracking, service_at};

/// `RT_TABLE_MAIN` (linux/rtnetlink.h).
const MAIN_TABLE: u32 = 254;
const DNS_PORT: u16 = 53;

/// Returns the notes for a configuration, including those about its real servers.
pub fn notes(config: &ClusterConfig) -> Vec<String> {
    let mut notes = onemac_director::advice::notes(config);
    notes.extend(super::mistakes::notes(config));
    if config.hosts.len() < 2 {
        return notes;
    }

    notes.extend(untracked_other_ports(config));
    notes.extend(tracked_only_by_default(config));
    for service in &config.services {
        notes.extend(dns_without_udp(config, service));
        notes.extend(separately_checked_follower(config, service));
        for route in &service.routes {
            notes.extend(route_over_gossip(config, service, route));
        }
    }
    notes
}

/// Returns the notes that a change adds, and those about the change itself.
pub fn added_notes(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let known = notes(before);
    let mut added = notes(after);
    added.retain(|note| !known.contains(note));

    let known_advice = before.notes();
    let mut advice = after.notes();
    advice.retain(|note| !known_advice.contains(note));
    added.extend(advice.iter().map(ToString::to_string));

    added.extend(super::disruptions::notes(before, after));
    added
}

fn untracked_other_ports(config: &ClusterConfig) -> Option<String> {
    let is_implicit = config.service(DEFAULT_SERVICE).is_none();
    let is_tracked = connection_tracking(config)
        .services
        .contains(DEFAULT_SERVICE);
    let takes_all = |service: &Service| service.matches_all_traffic() && service.vips.is_empty();
    let has_other_ports = !config.vips.is_empty() && !config.services.iter().any(takes_all);

    let note = "no listed service keeps its connections on a host, so a drain also resets \
                connections to other ports of the VIPs, such as SSH; to keep those, add \
                `- { name: default }` to `services`";
    (is_implicit && has_other_ports && !is_tracked).then(|| note.to_owned())
}

/// `track` is not inherited, so a following `default` keeps conntrack in use.
fn tracked_only_by_default(config: &ClusterConfig) -> Option<String> {
    let default = config.service(DEFAULT_SERVICE)?;
    let leader = config.service(default.follows.as_ref()?)?;
    let tracked = connection_tracking(config).services;
    let is_only_tracked = tracked.iter().eq([DEFAULT_SERVICE]);

    (leader.track == Track::Never && default.track == Track::Auto && is_only_tracked).then(|| {
        format!(
            "service {} has `track: never`, but `default` does not inherit that, so the hosts \
             still use conntrack; to turn it off, add `track: never` to `default` too",
            leader.name
        )
    })
}

fn dns_without_udp(config: &ClusterConfig, service: &Service) -> Option<String> {
    let leaves_udp_to_default = config.vips.iter().any(|vip| {
        service_at(config, *vip, Protocol::Tcp, DNS_PORT) == service.name
            && service_at(config, *vip, Protocol::Udp, DNS_PORT) == DEFAULT_SERVICE
    });
    let lists_port = service.ports.contains(&PortRange::single(DNS_PORT));
    if !leaves_udp_to_default || !lists_port || service.mode == Mode::Off {
        return None;
    }

    let mut linked = config.group_of(&service.name);
    let moves_with_default = service.follows.as_deref() == Some(DEFAULT_SERVICE)
        || linked.any(|other| other.name == DEFAULT_SERVICE);
    (!moves_with_default).then(|| {
        format!(
            "service {0} covers port {DNS_PORT} only for TCP, so DNS queries over UDP do not fail \
             over with it; set `protocols: [udp, tcp]` for {0}",
            service.name
        )
    })
}

/// A drained host serves a service that is unhealthy everywhere else, but not the services that
/// are linked with it.
fn separately_checked_follower(config: &ClusterConfig, follower: &Service) -> Option<String> {
    let leader = config.service(follower.follows.as_ref()?)?;
    let are_local_servers = [leader, follower]
        .iter()
        .all(|service| !service.ports.is_empty() && service.backends.is_none());
    let fail_together = has_all_checks_of(leader, follower) && has_all_checks_of(follower, leader);

    (are_local_servers && !fail_together).then(|| format!(
        "services {} and {} end up on different hosts if the check of only one of them fails on \
         every host that is not drained; to prevent that, give both the same checks, each with \
         its `port`",
        leader.name, follower.name
    ))
}

fn has_all_checks_of(service: &Service, other: &Service) -> bool {
    check_targets(other).all(|wanted| check_targets(service).any(|own| own == wanted))
}

/// This compares less than [`ClusterConfig::tests_of`] on purpose: the note's advice must silence
/// it even if the services have different VIPs or timeouts.
fn check_targets(service: &Service) -> impl Iterator<Item = (&CheckKind, Option<u16>)> {
    service.check.iter().map(|check| match check.kind {
        CheckKind::Exec { .. } => (&check.kind, None),
        _ => (&check.kind, service.check_port(check)),
    })
}

/// The file does not have the hosts' prefix lengths, so this cannot tell which route wins.
fn route_over_gossip(
    config: &ClusterConfig,
    service: &Service,
    route: &ServiceRoute,
) -> Option<String> {
    if route.prefix_length == 0 || route.table.is_some_and(|table| table != MAIN_TABLE) {
        return None;
    }

    let network = IpNet::new(route.to, route.prefix_length).ok()?;
    let host = config
        .hosts
        .iter()
        .find(|host| network.contains(&host.gossip.ip()))?;
    Some(format!(
        "service {}: the route to {network} covers the `gossip` address of {}. Unless the hosts \
         have a more specific route, it cuts the active host off from its peers, and `onemac \
         apply` cannot undo that; leave the hosts' subnet out, or use another `table`",
        service.name, host.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes_for(services: &str) -> String {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nservices: [{services}]\nhosts:\n\
             - {{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}\n\
             - {{ name: b, gossip: '192.0.2.12:7946', interface: eth0 }}\n"
        );
        notes(&onemac_config::parse("a.yaml", &text).unwrap()).concat()
    }

    #[test]
    fn other_ports_are_untracked_until_default_is_listed() {
        for service in [
            "{ name: dns, ports: [53], protocols: [udp] }",
            "{ name: db, ports: [5432], mode: single, cut_connections: true }",
            "{ name: web, ports: [80], backends: { method: direct, \
             servers: [{ address: 192.0.2.21 }] } }",
        ] {
            assert!(notes_for(service).contains("such as SSH"), "{service}");
            assert_eq!(notes_for(&format!("{service}, {{ name: default }}")), "");
        }
        assert_eq!(notes_for("{ name: web, ports: [80] }"), "");
    }

    #[test]
    fn udp_port_53_must_follow_or_have_a_service() {
        assert!(notes_for("{ name: dns, ports: [53] }").contains("only for TCP"));
        for services in [
            "{ name: dns, ports: [53], protocols: [udp, tcp] }",
            "{ name: dns, ports: [53], follows: default }",
            "{ name: dns, ports: [53] }, { name: default, follows: dns }",
            "{ name: dns, ports: [53] }, { name: udp, ports: [53], protocols: [udp] }",
        ] {
            assert_eq!(notes_for(services), "");
        }
    }

    #[test]
    fn following_default_needs_its_own_track_never() {
        let with = |keys: &str| {
            notes_for(&format!(
                "{{ name: default, follows: web, {keys} }}, {{ name: web, ports: [80], track: never }}"
            ))
        };
        assert!(with("").contains("to `default` too"));
        assert_eq!(with("track: never"), "");
    }

    #[test]
    fn linked_services_need_the_same_checks() {
        let checking = |port: u16| {
            notes_for(&format!(
                "{{ name: web, ports: [80], check: {{ type: tcp }} }}, \
             {{ name: tls, ports: [443], follows: web, check: {{ type: tcp, port: {port} }} }}"
            ))
        };
        assert!(checking(443).contains("web and tls end up on different hosts"));
        assert_eq!(checking(80), "");
    }

    #[test]
    fn only_routes_that_can_divert_gossip_are_noted() {
        let routing = |to: &str| {
            notes_for(&format!(
                "{{ name: default, mode: single, routes: [{{ to: {to}, via: 203.0.113.1 }}] }}"
            ))
        };
        assert!(routing("192.0.2.0/25").contains("`gossip` address of a"));
        for harmless in ["default", "192.0.2.128/25", "192.0.2.0/25, table: 7"] {
            assert_eq!(routing(harmless), "");
        }
    }
}
