//! Validates the changes that a new config may make while the cluster is running.

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Host, Mode};

use crate::core_config::{affinity, services};

/// Returns an error if a host takes no config from other hosts.
pub fn ensure_accepts_apply(host: &Host) -> Result<(), String> {
    if host.accept_apply {
        return Ok(());
    }
    Err(format!(
        "{} has `accept_apply: false`, so it accepts no configuration from other hosts; copy the \
         file to every host and run `onemac reload` on each",
        host.name
    ))
}

/// Returns an error if a service that is currently served would be left without a running host.
pub fn ensure_served(
    active: &ClusterConfig,
    new: &ClusterConfig,
    runs: impl Fn(&str) -> bool,
) -> Result<(), String> {
    let before = unserved(active, &runs);
    let lost = unserved(new, &runs)
        .into_iter()
        .find(|(service, _)| !before.contains_key(service));
    let Some((service, hosts)) = lost else {
        return Ok(());
    };

    Err(format!(
        "no host would serve {service}: the new file assigns it to {}, where no agent is running; \
         nothing was changed. Start one of those hosts first, or use --force to \
         accept the outage",
        hosts.join(", ")
    ))
}

/// Returns an error if the running hosts are at most half of the active config but a majority of
/// the new one.
///
/// The other hosts may be running behind a network partition, where they would also have a
/// majority. Two-host clusters are exempt, because one host of a pair can decide alone anyway.
pub fn ensure_majority(
    active: &ClusterConfig,
    new: &ClusterConfig,
    runs: impl Fn(&str) -> bool,
) -> Result<(), String> {
    let before = hosts(active);
    let after = hosts(new);
    let running: Vec<&str> = before.iter().copied().filter(|host| runs(host)).collect();
    if !makes_majority(&before, &after, &running) {
        return Ok(());
    }

    Err(format!(
        "of {} hosts, only {} can be reached, and the new file would give them a quorum. If the \
         others are running behind a network partition, both sides would serve (split brain); \
         nothing was changed. Restore connectivity first, or use --force if the \
         other hosts are switched off",
        before.len(),
        running.join(", ")
    ))
}

fn hosts(config: &ClusterConfig) -> Vec<&str> {
    config.hosts.iter().map(|host| host.name.as_str()).collect()
}

/// Returns whether the running hosts are a majority of `after` but not of `before`.
fn makes_majority(before: &[&str], after: &[&str], running: &[&str]) -> bool {
    let stay = running.iter().filter(|host| after.contains(host)).count();
    before.len() > 2 && running.len() * 2 <= before.len() && stay * 2 > after.len()
}

/// Returns the services that have no running host, each with its configured hosts.
fn unserved(config: &ClusterConfig, runs: impl Fn(&str) -> bool) -> BTreeMap<String, Vec<String>> {
    let mut unserved = BTreeMap::new();
    for name in services(config) {
        let hosts: Vec<String> = match config.service(&name) {
            Some(service) if service.mode == Mode::Off => continue,
            Some(service) if !service.hosts.is_empty() => {
                service.hosts.iter().map(|host| host.name.clone()).collect()
            }
            _ => config.hosts.iter().map(|host| host.name.clone()).collect(),
        };

        if !hosts.iter().any(|host| runs(host)) {
            unserved.insert(name, hosts);
        }
    }
    unserved
}

/// Returns an error if a config changes keys that cannot change while the cluster is running.
///
/// `device` is the current name of the service interface on host `me`, which the new file may have
/// adopted. `runs` returns whether another host is running with the active config. Hosts that are
/// not may come back with a different address.
pub fn ensure_reloadable(
    active: &ClusterConfig,
    new: &ClusterConfig,
    (me, device): (&str, &str),
    runs: impl Fn(&str) -> bool,
) -> Result<(), String> {
    let mut before = active.clone();
    for known in &mut before.hosts {
        let successor = new
            .hosts
            .iter()
            .find(|new| new.gossip == known.gossip && new.name != known.name);
        if let Some(successor) = successor
            && runs(&known.name)
        {
            return Err(format!(
                "{0} would take over the gossip address of {1}, breaking its connections; nothing \
                 was changed. First remove {1} from the file, reload, and wait for its agent to \
                 exit",
                successor.name, known.name
            ));
        }

        // Copy the permitted changes, so that the comparison below does not find them.
        match new.host(&known.name) {
            Some(host) if known.name == me && host.interface == device => {
                known.interface = device.into();
            }
            Some(host) if known.name != me && !runs(&known.name) => known.gossip = host.gossip,
            _ => {}
        }
    }

    let keys = needs_restart(&before, new, me);
    if keys.is_empty() {
        Ok(())
    } else {
        Err(describe_restart(&keys, active, me))
    }
}

/// Tells the operator how to change keys that a reload cannot change.
fn describe_restart(keys: &[RestartKey], active: &ClusterConfig, me: &str) -> String {
    match keys {
        // This procedure also suits every other key.
        [RestartKey::MovedAddress { address, to_vips }, ..] => {
            let [from, to] = if *to_vips {
                ["addresses", "vips"]
            } else {
                ["vips", "addresses"]
            };
            format!(
                "the new file moves {address} from `{from}` to `{to}`, which is not possible while \
                 the cluster is running; nothing was changed. Edit the file on every host, stop all \
                 agents with `systemctl stop onemac`, and then start them again"
            )
        }
        [RestartKey::Gossip(moved)] if moved != me => format!(
            "{moved} is still running at its old gossip address and may have connections; nothing \
             was changed. Run `systemctl stop onemac` there, then try again"
        ),
        // `auto` derives the MAC from the first VIP.
        _ if keys.contains(&RestartKey::Mac) => format!(
            "the new file would change the cluster MAC, which is not possible while the cluster \
             is running; nothing was changed. To keep the current one, set `mac: {}`. To change \
             it, stop all agents and start them with the new file",
            active.mac
        ),
        _ => format!(
            "{} cannot be changed by a reload; nothing was changed. Copy the file to every host, \
             then run `systemctl restart onemac` on each in turn",
            keys.iter()
                .map(RestartKey::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        ),
    }
}

/// A config key that a reload cannot change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestartKey {
    /// The list that has an address. The hosts switch configs a moment apart, and would meanwhile
    /// serve and fence it in two ways that know nothing of each other.
    MovedAddress {
        /// The address.
        address: IpAddr,
        /// Whether it moves from a service's `addresses` to `vips`, rather than the other way.
        to_vips: bool,
    },
    /// The cluster MAC.
    Mac,
    /// The gossip address of this host.
    Gossip(String),
    /// Any other key, as it is named in messages.
    Other(String),
}

impl std::fmt::Display for RestartKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::MovedAddress { address, .. } => write!(f, "the key that lists {address}"),
            Self::Mac => f.write_str("mac"),
            Self::Gossip(host) => write!(f, "gossip of {host}"),
            Self::Other(key) => f.write_str(key),
        }
    }
}

/// Returns the keys that a reload cannot change and that differ between the two configs. The list
/// is empty if a reload is enough.
pub fn needs_restart(before: &ClusterConfig, after: &ClusterConfig, me: &str) -> Vec<RestartKey> {
    let mut keys = moved_addresses(before, after);
    keys.extend(if_changed("cluster", &before.cluster, &after.cluster));
    keys.extend(if_changed(
        "secret_file",
        &before.secret_file,
        &after.secret_file,
    ));
    if before.mac != after.mac {
        keys.push(RestartKey::Mac);
    }
    keys.extend(if_changed("link", &before.link, &after.link));
    keys.extend(if_changed("slices", &before.slices, &after.slices));
    keys.extend(changed_affinities(before, after));
    keys.extend(if_changed("router", &before.router, &after.router));
    keys.extend(if_changed("xdp", &before.xdp, &after.xdp));
    keys.extend(if_changed("partition", &before.partition, &after.partition));
    keys.extend(if_changed(
        "timing.heartbeat",
        &before.timing.heartbeat,
        &after.timing.heartbeat,
    ));
    keys.extend(if_changed(
        "timing.lease",
        &before.timing.lease,
        &after.timing.lease,
    ));

    for host in &after.hosts {
        let Some(known) = before.host(&host.name) else {
            continue;
        };
        if host.gossip != known.gossip {
            keys.push(RestartKey::Gossip(host.name.clone()));
        }
        if host.name == me && host.interface != known.interface {
            keys.push(RestartKey::Other(format!("interface of {me}")));
        }
    }
    keys
}

/// Returns the addresses that move between `vips` and a service's `addresses`.
fn moved_addresses(before: &ClusterConfig, after: &ClusterConfig) -> Vec<RestartKey> {
    let mut keys = Vec::new();
    for (with_entry, with_vip, to_vips) in [(before, after, true), (after, before, false)] {
        let addresses = with_entry.service_addresses().map(|(_, it)| it.address);
        for address in addresses.filter(|address| with_vip.vips.contains(address)) {
            keys.push(RestartKey::MovedAddress { address, to_vips });
        }
    }
    keys
}

fn if_changed<T: PartialEq>(key: &str, before: &T, after: &T) -> Option<RestartKey> {
    (before != after).then(|| RestartKey::Other(key.into()))
}

/// Returns the changed `affinity` keys. Hosts switch one at a time, so during the change a client
/// would map to different slices on different hosts.
fn changed_affinities(before: &ClusterConfig, after: &ClusterConfig) -> Vec<RestartKey> {
    if before.affinity != after.affinity {
        return vec![RestartKey::Other("affinity".into())];
    }

    let old_services = services(before);
    services(after)
        .iter()
        .filter(|service| old_services.contains(service))
        .filter(|service| affinity(before, service) != affinity(after, service))
        .map(|service| RestartKey::Other(format!("affinity of {service}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_change_that_turns_minority_into_majority() {
        let five = ["a", "b", "c", "d", "e"];
        for (after, running, refused) in [
            (&five[..3], &five[..2], true),
            (&five[..2], &five[..2], true),
            (&five[..4], &five[..2], false),
            (&five[..3], &five[..3], false),
            (&["a", "f"], &five, false),
        ] {
            assert_eq!(
                makes_majority(&five, after, running),
                refused,
                "{after:?} {running:?}"
            );
        }
        assert!(!makes_majority(&["a", "b"], &["a"], &["a"]));
    }

    #[test]
    fn address_cannot_move_between_addresses_and_vips() {
        let config = |keys: &str| {
            let host = "{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }";
            let text = format!("{{ cluster: c, secret_file: s, hosts: [{host}], {keys} }}");
            onemac_config::parse("", &text).unwrap()
        };
        let floating = config(
            "link: relay, services: [{ name: default, mode: single, \
             addresses: [{ address: 192.0.2.80/24, interface: eth0 }] }]",
        );
        let shared = config("vips: [192.0.2.79, 192.0.2.80], timing: { lease: 1s }");
        let refusal = |from, to| ensure_reloadable(from, to, ("a", "eth0"), |_| true).unwrap_err();

        let to_vips = refusal(&floating, &shared);
        assert!(to_vips.contains("192.0.2.80 from `addresses` to `vips`"));
        assert!(to_vips.contains("stop all agents"), "{to_vips}");
        assert!(refusal(&shared, &floating).contains("from `vips` to `addresses`"));
    }

    #[test]
    fn service_is_unserved_without_running_hosts() {
        let host =
            |n: u8| format!("{{ name: h{n}, gossip: '192.0.2.1{n}:7946', interface: eth0 }}");
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{}, {}]\n\
             services: [{{ name: pin, ports: [82], hosts: [h2] }}, {{ name: off, ports: [83], mode: off }}]\n",
            host(1),
            host(2)
        );
        let config = onemac_config::parse("a.yaml", &text).unwrap();
        let of = |running: &[&str]| {
            unserved(&config, |host| running.contains(&host))
                .into_keys()
                .collect::<Vec<_>>()
        };
        assert_eq!(of(&["h1", "h2"]), [""; 0]);
        assert_eq!(of(&["h1"]), ["pin"]);
        assert_eq!(of(&["h3"]), ["default", "pin"]);
    }
}
