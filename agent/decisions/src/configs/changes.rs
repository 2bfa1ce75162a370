//! Describes the differences between two configs for the operator.

use onemac_config::ClusterConfig;
use onemac_core::node::{ConnectionTracking, Sources};

use super::keys;
use crate::core_config::{DEFAULT_SERVICE, services, table};

/// Returns one line for each kind of change: hosts, VIPs, services, other keys, and the share of
/// clients that move to another host when all hosts are healthy.
pub fn describe(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add_change = |what: &str, names: Vec<String>| {
        lines.extend((!names.is_empty()).then(|| format!("{what}: {}", names.join(", "))));
    };
    let hosts = |of: &ClusterConfig, not: &ClusterConfig| {
        of.hosts
            .iter()
            .map(|h| h.name.clone())
            .filter(|name| not.host(name).is_none())
            .collect()
    };
    add_change("added hosts", hosts(after, before));
    add_change("removed hosts", hosts(before, after));
    let vips = |of: &ClusterConfig, not: &ClusterConfig| {
        of.vips
            .iter()
            .filter(|vip| !not.vips.contains(vip))
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    let (added_vips, removed_vips) = (vips(after, before), vips(before, after));
    // A change of `vips` may also concern only their order or prefix lengths.
    let names_vips = !added_vips.is_empty() || !removed_vips.is_empty();
    add_change("added VIPs", added_vips);
    add_change("removed VIPs", removed_vips);
    let weighed = after.hosts.iter().filter_map(|host| {
        let was = before.host(&host.name)?.weight;
        (was != host.weight).then(|| format!("{} from {was} to {}", host.name, host.weight))
    });
    add_change("weights", weighed.collect());
    let (old, new) = (services(before), services(after));
    let (kept, added): (Vec<String>, _) = new.iter().cloned().partition(|name| old.contains(name));
    add_change("added services", added);
    add_change(
        "removed services",
        old.iter()
            .filter(|name| !new.contains(name))
            .cloned()
            .collect(),
    );
    let changed = kept
        .iter()
        .filter(|name| before.service(name) != after.service(name));
    add_change("changed services", changed.cloned().collect());
    let digests = |config: &ClusterConfig| keys::digests(&config.to_yaml(), &[0; 32]);
    let other = keys::differing_keys(&digests(before), &digests(after)).into_iter();
    let is_described =
        |key: &str| ["hosts", "services"].contains(&key) || key == "vips" && names_vips;
    add_change(
        "other changed keys",
        other
            .filter(|key| !is_described(key))
            .map(Into::into)
            .collect(),
    );
    let moves = kept.iter().filter_map(|service| {
        let all = |of: &ClusterConfig| {
            table(
                of,
                service,
                &of.hosts.iter().map(|h| h.name.clone()).collect::<Vec<_>>(),
            )
        };
        let (from, to) = (all(before), all(after));
        let moved = (0..after.slices)
            .filter(|slice| from.owner(*slice) != to.owner(*slice))
            .count();
        (moved > 0).then(|| {
            format!(
                "{} % of {service}",
                (moved * 100).div_ceil(after.slices as usize)
            )
        })
    });
    add_change("clients that move to another host", moves.collect());
    lines
}

/// Describes the connections that a change will break. An implicit `default` service does not track
/// the connections that it takes over.
pub fn describe_broken_connections(
    before: &ConnectionTracking,
    after: &ConnectionTracking,
    sources: &Sources,
) -> String {
    let Some(from) = sources
        .get(DEFAULT_SERVICE)
        .filter(|_| !after.services.contains(DEFAULT_SERVICE))
    else {
        return String::new();
    };
    let lost: Vec<&str> = from
        .intersection(&before.services)
        .map(String::as_str)
        .collect();
    match lost.is_empty() {
        true => String::new(),
        false => format!(
            "; open connections to the ports that {} loses will break, unless you first add `- {{ \
             name: default }}` to `services`",
            lost.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_changed_hosts_services_keys_and_moved_clients() {
        let parse = |weights: &[u8], more: &str| {
            let host = |(n, weight)| {
                format!(
                    "{{ name: h{n}, gossip: '192.0.2.1{n}:7946', interface: eth0, weight: \
                     {weight} }}"
                )
            };
            let hosts: Vec<String> = weights.iter().enumerate().map(host).collect();
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{}]\n{more}",
                hosts.join(", ")
            );
            onemac_config::parse("a.yaml", &text).unwrap()
        };
        let before = parse(&[1], "services: [{ name: mail, ports: [25] }]");
        assert_eq!(describe(&before, &before), [""; 0]);
        let after = parse(
            &[3, 1],
            "on_event: [/bin/true]\nservices: [{ name: web, ports: [80] }]",
        );
        let lines = [
            "added hosts: h1",
            "weights: h0 from 1 to 3",
            "added services: web",
            "removed services: mail",
            "other changed keys: on_event",
            "clients that move to another host: 25 % of default",
        ];
        assert_eq!(describe(&before, &after), lines);
        let moved = ClusterConfig {
            vips: vec![[192, 0, 2, 80].into()],
            ..before.clone()
        };
        assert_eq!(
            describe(&before, &moved),
            ["added VIPs: 192.0.2.80", "removed VIPs: 192.0.2.53"]
        );
    }

    #[test]
    fn warns_when_ports_move_to_implicit_default_service() {
        let follow = |services: &[&str]| ConnectionTracking {
            services: services.iter().map(|s| (*s).to_owned()).collect(),
            ..ConnectionTracking::default()
        };
        let sources = Sources::from([("default".into(), ["web".into(), "dns".into()].into())]);
        let description =
            describe_broken_connections(&follow(&["web"]), &follow(&["mail"]), &sources);
        assert!(description.contains("that web loses"), "{description}");
        assert_eq!(
            describe_broken_connections(&follow(&["web"]), &follow(&["default"]), &sources),
            ""
        );
        assert_eq!(
            describe_broken_connections(&follow(&["web"]), &follow(&["mail"]), &Sources::new()),
            ""
        );
    }
}
