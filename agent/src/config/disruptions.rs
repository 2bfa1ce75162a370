//! Notes about changes of a service that disturb its open flows. `onemac apply` prints them.

use onemac_config::{ClusterConfig, Method, Service};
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
    notes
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
