//! Names the keys in which two configurations differ, without their values.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::ClusterConfig;

/// The keys that lead to a value. Hosts and services appear under their names.
type KeyPath<'a> = Vec<&'a str>;

/// Returns keys such as `timing.drain_timeout` or `services.web.check`. A section that was added or
/// removed is named as a whole.
pub fn changed_keys(old: &ClusterConfig, new: &ClusterConfig) -> Vec<String> {
    let old_text = old.to_yaml();
    let new_text = new.to_yaml();
    let old_values = values_by_path(&old_text);
    let new_values = values_by_path(&new_text);

    let paths: BTreeSet<&KeyPath> = old_values.keys().chain(new_values.keys()).collect();
    let mut changed: Vec<&KeyPath> = Vec::new();
    for path in paths {
        let is_covered = changed.last().is_some_and(|last| path.starts_with(last));
        if !is_covered && old_values.get(path) != new_values.get(path) {
            changed.push(path);
        }
    }

    if changed.is_empty() && old_text != new_text {
        // Only the order of a list's entries has changed.
        let list = if old.hosts == new.hosts {
            "services"
        } else {
            "hosts"
        };
        return vec![list.into()];
    }
    changed.iter().map(|path| path.join(".")).collect()
}

/// Splits the printed form, which has one key on each line and indents each level by two spaces.
fn values_by_path(printed: &str) -> BTreeMap<KeyPath<'_>, Vec<&str>> {
    let mut values: BTreeMap<KeyPath, Vec<&str>> = BTreeMap::new();
    let mut path = KeyPath::new();

    for line in printed.lines() {
        let content = line.trim_start();
        path.truncate((line.len() - content.len()) / 2);

        if let Some(name) = content.strip_prefix("- name: ") {
            path.push(name.trim_matches('"'));
        } else if !content.starts_with('-')
            && let Some((key, _)) = content.split_once(':')
        {
            path.push(key);
        }
        values.entry(path.clone()).or_default().push(content);
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "cluster: c\nsecret_file: s\nvips: [192.0.2.80]\n\
        hosts: [{ name: a, gossip: '192.0.2.1:7946', interface: eth0, weight: 1 }]\n\
        services:\n\
        - { name: web, ports: [80], check: { type: http, path: /old } }\n\
        - { name: app, ports: [81], backends: { method: direct, servers: [{ address: 192.0.2.9 }] } }\n";

    fn parse(text: &str) -> ClusterConfig {
        onemac_config::parse("cluster.yaml", text).unwrap()
    }

    #[test]
    fn innermost_changed_keys_are_named() {
        for (from, to, keys) in [
            (", weight: 1", "", ""),
            ("weight: 1", "weight: 2", "hosts.a.weight"),
            ("/old", "/new", "services.web.check"),
            ("192.0.2.9", "192.0.2.8", "services.app.backends.servers"),
            ("name: web", "name: www", "services.web services.www"),
            ("services:", "on_event: [/bin/true]\nservices:", "on_event"),
        ] {
            let new = parse(&CONFIG.replace(from, to));
            assert_eq!(changed_keys(&parse(CONFIG), &new).join(" "), keys);
        }
    }

    #[test]
    fn new_order_is_a_change() {
        let mut new = parse(CONFIG);
        new.services.reverse();
        assert_eq!(changed_keys(&parse(CONFIG), &new), ["services"]);
    }
}
