//! Notes about changes of a service that disturb its open flows. `onemac apply` prints them.

use onemac_config::{ClusterConfig, Method, Protocol, Service};
use onemac_decisions::core_config::{DEFAULT_SERVICE, connection_tracking, sources};
use onemac_director::pool::lists_hosts;

/// Returns a note for each service whose flows the change disturbs.
pub(super) fn notes(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    let mut notes = Vec::new();
    for new in &after.services {
        if let Some(old) = before.service(&new.name)
            && let Some(note) = disruption(before, old, new)
        {
            notes.push(format!("service {}: {note}", new.name));
        }
    }

    for name in services_that_start_sessions(before, after) {
        notes.push(format!(
            "service {name}: UDP ports come under `track: sessions`, so their open flows can lose \
             a datagram. A flow that has changed hosts in the last two minutes can be answered by \
             both until `drain_timeout`, so wait for two minutes after a drain or another reload"
        ));
    }
    notes
}

/// Returns the services with `track: sessions` that get UDP flows which were not tracked so far.
fn services_that_start_sessions(before: &ClusterConfig, after: &ClusterConfig) -> Vec<String> {
    if after.hosts.len() < 2 {
        return Vec::new();
    }

    let tracked_before = connection_tracking(before).sessions;
    let sources = sources(before, after);
    let gets_untracked_flows = |name: &String| {
        let existing = before.service(name).map(|service| &service.name);
        let mut origins = sources.get(name).into_iter().flatten().chain(existing);
        let was_implicit = name == DEFAULT_SERVICE && existing.is_none();
        was_implicit || origins.any(|origin| !tracked_before.contains(origin))
    };
    // `default` lists no protocols, and has all of them.
    let has_udp = |service: &Service| {
        service.protocols.is_empty() || service.protocols.contains(&Protocol::Udp)
    };

    let tracked = connection_tracking(after).sessions.into_iter();
    tracked
        .filter(|name| after.service(name).is_some_and(has_udp) && gets_untracked_flows(name))
        .collect()
}

fn disruption(config: &ClusterConfig, old: &Service, new: &Service) -> Option<&'static str> {
    let method = |service: &Service| service.backends.as_ref().map(|backends| backends.method);
    if method(old) != method(new) {
        return Some(
            "its open connections break, because it is now forwarded differently; clients have to \
             reconnect",
        );
    }

    let (old, new) = old.backends.as_ref().zip(new.backends.as_ref())?;
    if old.gateway.is_some() && new.gateway.is_none() {
        return Some(
            "removing `gateway` breaks its open connections and UDP flows; for UDP clients that \
             keep their source port, run `conntrack -D -p udp -d VIP` for each VIP on every \
             director",
        );
    }

    let loses_hosts = lists_hosts(config, old) && !lists_hosts(config, new);
    (new.method == Method::Direct && loses_hosts).then_some(
        "connections to the cluster hosts that leave `servers` may be reset, unless you have \
         drained those servers with `onemac backend drain --wait`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(method: &str, server: &str) -> ClusterConfig {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
             hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
             services: [{{ name: web, ports: [80], \
             backends: {{ method: {method}, servers: [{{ address: {server} }}] }} }}]\n"
        );
        onemac_config::parse("a.yaml", &text).unwrap()
    }

    #[test]
    fn ports_that_come_under_sessions_are_noted() {
        let pair = |services: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\nservices: [{services}]\nhosts:\n\
                 - {{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}\n\
                 - {{ name: b, gossip: '192.0.2.12:7946', interface: eth0 }}\n"
            );
            onemac_config::parse("a.yaml", &text).unwrap()
        };
        let plain = "{ name: vpn, ports: [1194], protocols: [udp] }";
        let tracked = "{ name: vpn, ports: [1194], protocols: [udp], track: sessions }";
        let wider = tracked.replace("1194", "1194, 1195");
        let renamed = tracked.replace("vpn", "tunnel");

        for (before, after, is_noted) in [
            (plain, tracked, true),
            ("", tracked, true),
            (tracked, &wider, true),
            ("", "{ name: default, track: sessions }", true),
            (tracked, tracked, false),
            (tracked, &renamed, false),
            (&wider, tracked, false),
            (tracked, plain, false),
        ] {
            let text = notes(&pair(before), &pair(after)).concat();
            assert_eq!(
                text.contains("track: sessions"),
                is_noted,
                "{before} to {after}"
            );
        }
    }

    #[test]
    fn only_disruptive_changes_are_noted() {
        let direct = config("direct", "192.0.2.21");
        let to_host = config("direct", "192.0.2.11");
        let snat = config("nat, snat: true", "10.0.0.1");
        let gateway = config(
            "nat, gateway: { address: 10.0.0.254, interface: eth1 }",
            "10.0.0.1",
        );

        assert!(
            notes(&direct, &snat)
                .concat()
                .contains("forwarded differently")
        );
        assert!(notes(&gateway, &snat).concat().contains("conntrack -D"));
        assert!(notes(&to_host, &direct).concat().contains("backend drain"));

        for (before, after) in [(&snat, &gateway), (&direct, &to_host), (&direct, &direct)] {
            assert_eq!(notes(before, after).concat(), "");
        }
    }
}
