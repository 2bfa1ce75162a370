//! Describes the differences between two configs for the operator.

use onemac_config::ClusterConfig;
use onemac_core::node::{ConnectionTracking, Sources};

use super::changed_keys;
use crate::core_config::{DEFAULT_SERVICE, affinity, connection_tracking, services, sources};

/// Returns one line for each kind of change: hosts, VIPs, services and other keys. What moves
/// depends on the state of the cluster, and is left to the [forecast](super::forecast).
pub fn describe(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let old_hosts = host_names(before);
    let new_hosts = host_names(after);

    let added_vips = difference(&after.client_addresses(), &before.client_addresses());
    let removed_vips = difference(&before.client_addresses(), &after.client_addresses());

    let old_services = services(before);
    let new_services = services(after);
    let mut changed_services = new_services.clone();
    changed_services
        .retain(|name| old_services.contains(name) && before.service(name) != after.service(name));

    let mut described_keys = vec!["hosts", "services"];
    // A change of `vips` may also concern only their order or prefix lengths.
    if !added_vips.is_empty() || !removed_vips.is_empty() {
        described_keys.push("vips");
    }
    let mut other_keys = changed_top_level_keys(before, after);
    other_keys.retain(|key| !described_keys.contains(&key.as_str()));

    let changes = [
        ("added hosts", difference(&new_hosts, &old_hosts)),
        ("removed hosts", difference(&old_hosts, &new_hosts)),
        ("added VIPs", added_vips),
        ("removed VIPs", removed_vips),
        ("weights", describe_weights(before, after)),
        ("added services", difference(&new_services, &old_services)),
        ("removed services", difference(&old_services, &new_services)),
        ("changed services", changed_services),
        ("other changed keys", other_keys),
        (
            "connections that may break because their `affinity` changes",
            rehashed_ports(before, after),
        ),
    ];
    changes
        .into_iter()
        .filter(|(_, items)| !items.is_empty())
        .map(|(label, items)| format!("{label}: {}", items.join(", ")))
        .collect()
}

fn host_names(config: &ClusterConfig) -> Vec<String> {
    config.hosts.iter().map(|host| host.name.clone()).collect()
}

/// Returns the items that are not in `excluded`, as text.
fn difference<T: PartialEq + ToString>(items: &[T], excluded: &[T]) -> Vec<String> {
    items
        .iter()
        .filter(|item| !excluded.contains(item))
        .map(ToString::to_string)
        .collect()
}

fn changed_top_level_keys(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let mut keys = changed_keys(before, after);
    for key in &mut keys {
        key.truncate(key.find('.').unwrap_or(key.len()));
    }
    keys.dedup();
    keys
}

fn describe_weights(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let mut changes = Vec::new();
    for new in &after.hosts {
        if let Some(old) = before.host(&new.name)
            && old.weight != new.weight
        {
            changes.push(format!(
                "{} from {} to {}",
                new.name, old.weight, new.weight
            ));
        }
    }
    changes
}

/// Describes the connections that a change will break. An implicit `default` service does not track
/// the connections that it takes over.
pub fn describe_broken_connections(
    before: &ConnectionTracking,
    after: &ConnectionTracking,
    sources: &Sources,
) -> String {
    if after.services.contains(DEFAULT_SERVICE) {
        return String::new();
    }
    let Some(from) = sources.get(DEFAULT_SERVICE) else {
        return String::new();
    };

    let lost: Vec<&str> = from
        .intersection(&before.services)
        .map(String::as_str)
        .collect();
    if lost.is_empty() {
        String::new()
    } else {
        format!(
            "; open connections to the ports that {} loses will break, unless you first add `- {{ \
             name: default }}` to `services`",
            lost.join(", ")
        )
    }
}

/// Describes the tracked ports that move to a service with another affinity. Their connections fall
/// into other slices, which their hosts do not keep.
fn rehashed_ports(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let tracked = connection_tracking(before).services;

    let mut moves = Vec::new();
    for (new, old_services) in sources(before, after) {
        for old in old_services.intersection(&tracked) {
            if before.hosts.len() > 1 && affinity(before, old) != affinity(after, &new) {
                moves.push(format!("ports that move from {old} to {new}"));
            }
        }
    }
    moves
}

/// Like [`describe_broken_connections`], for the ports whose affinity changes.
pub fn describe_rehashed_connections(before: &ClusterConfig, after: &ClusterConfig) -> String {
    let ports = rehashed_ports(before, after).join(" and ");
    if ports.is_empty() {
        return String::new();
    }

    format!(
        "; open connections to {ports} may break because their `affinity` changes, unless all \
         hosts but one have finished draining"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_changed_hosts_services_and_keys() {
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
    fn warns_when_ports_move_to_another_affinity() {
        let parse = |services: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nservices: [{services}]\nhosts:\n\
                 - {{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}\n\
                 - {{ name: b, gossip: '192.0.2.12:7946', interface: eth0 }}\n"
            );
            onemac_config::parse("a.yaml", &text).unwrap()
        };
        let plain = parse("{ name: default }");
        let same = parse("{ name: web, ports: [80] }");
        let other = parse("{ name: web, ports: [80], affinity: network }");

        assert!(describe_rehashed_connections(&plain, &other).contains("from default to web"));
        assert!(
            describe(&other, &plain)
                .concat()
                .contains("from web to default")
        );
        assert_eq!(describe_rehashed_connections(&plain, &same), "");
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
