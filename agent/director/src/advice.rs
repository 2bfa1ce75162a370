//! Notes about non-obvious effects of the configuration of a service with real servers.

use std::net::IpAddr;

use onemac_config::{Affinity, Backends, ClusterConfig, Engine, Service};
use onemac_core::delivery::IpVersion;
use onemac_decisions::health::check_applies_to_host;

use super::{pool, slots};

/// Returns notes about a configuration, shown to the operator when it is checked.
pub fn notes(config: &ClusterConfig) -> Vec<String> {
    config
        .services
        .iter()
        .flat_map(|service| service_notes(config, service))
        .collect()
}

fn service_notes(config: &ClusterConfig, service: &Service) -> Vec<String> {
    let Some(backends) = &service.backends else {
        return Vec::new();
    };
    let name = &service.name;
    let mut notes = Vec::new();

    let vips = if service.vips.is_empty() {
        &config.vips
    } else {
        &service.vips
    };
    for version in IpVersion::BOTH {
        let is_ipv4 = version == IpVersion::V4;
        let is_served = pool::addresses(backends)
            .any(|address| pool::serves(backends.method, address, version));
        if !is_served && let Some(vip) = vips.iter().find(|vip| vip.is_ipv4() == is_ipv4) {
            let which = if is_ipv4 { "IPv4" } else { "IPv6" };
            notes.push(format!(
                "service {name}: clients of {vip} will get no reply because no real server has an \
                 {which} address; add one, or leave that VIP out of the service's `vips`"
            ));
        }
    }

    if !service.check.is_empty() && backends.check.is_some() && !check_applies_to_host(service) {
        notes.push(format!(
            "service {name}: `check` is ignored because `backends.check` is set; only a `check` \
             of type `exec` can be combined with it, to test the director itself"
        ));
    }

    notes.extend(companion_note(config, service, backends));
    notes
}

/// Explains why `follows` does not keep a client on one real server, if that is the case.
fn companion_note(
    config: &ClusterConfig,
    service: &Service,
    backends: &Backends,
) -> Option<String> {
    service.follows.as_ref()?;

    slots::companions(&config.services, service).find_map(|other| {
        let why = selection_difference(backends, other.backends.as_ref()?)?;
        Some(format!(
            "service {}: `follows` keeps a client on one director, but the client may reach a \
             different real server than for service {}, because {why}",
            service.name, other.name
        ))
    })
}

fn selection_difference(ours: &Backends, theirs: &Backends) -> Option<&'static str> {
    let uses_ipvs =
        ours.effective_engine() == Engine::Ipvs || theirs.effective_engine() == Engine::Ipvs;
    let affinity = slots::affinity(ours);

    if uses_ipvs {
        Some("IPVS schedules each service separately; use `engine: nft` for both")
    } else if affinity == Affinity::ClientPort || affinity != slots::affinity(theirs) {
        Some(
            "they do not both choose by client address; give both `scheduler: mh` without flags, \
             and the same `netmask`",
        )
    } else if weights(ours) != weights(theirs) {
        Some("their servers or weights differ; list the same addresses and weights for both")
    } else {
        None
    }
}

/// Returns each server's address and scheduled weight, ordered by address and port.
fn weights(backends: &Backends) -> Vec<(Option<IpAddr>, u16)> {
    let mut servers = Vec::new();
    for server in &backends.servers {
        let weight = slots::scheduled_weight(backends.scheduler, server.weight);
        servers.push((pool::ip(server.address), server.port, weight));
    }
    servers.sort_unstable();

    servers
        .into_iter()
        .map(|(address, _, weight)| (address, weight))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::config;

    #[test]
    fn notes_vips_without_real_servers() {
        let web = |more: &str, servers: &str| {
            notes(&config(&format!(
                "ports: [80], {more} backends: {{ method: nat, servers: [{servers}] }}"
            )))
        };
        let v4 = "{ address: 10.0.0.1 }";
        assert!(web("", v4)[0].contains("clients of 2001:db8::25 will get no reply"));
        assert_eq!(web("vips: [192.0.2.25],", v4), Vec::<String>::new());
        assert_eq!(
            web("", &format!("{v4}, {{ address: local }}")),
            Vec::<String>::new()
        );
    }

    #[test]
    fn notes_linked_services_that_choose_different_servers() {
        let with = |more: &str, weight: u16| {
            let service = |keys: &str, more: &str, weight| {
                let servers =
                    format!("[{{ address: local }}, {{ address: 10.0.0.1, weight: {weight} }}]");
                format!("{keys}, backends: {{ method: nat, {more} servers: {servers} }}")
            };
            let tls = service("name: tls, ports: [443], follows: web", more, weight);
            notes(&config(&format!(
                "{} }}, {{ {tls}",
                service("ports: [80]", "", 1)
            )))
            .concat()
        };
        assert_eq!(with("", 1), "");
        assert!(with("", 2).contains("servers or weights differ"));
        assert!(with("scheduler: wrr,", 1).contains("`scheduler: mh`"));
        assert!(with("engine: ipvs,", 1).contains("`engine: nft`"));
    }

    #[test]
    fn notes_ignored_health_check() {
        let backends =
            "backends: { method: nat, servers: [{ address: local }], check: { type: tcp } }";
        let with = |check: &str| notes(&config(&format!("ports: [80], {check} {backends}")));
        assert_eq!(with(""), Vec::<String>::new());
        assert_eq!(with("check: { type: tcp },").len(), 1);
        assert_eq!(
            with("check: { type: exec, command: [/bin/true] },"),
            Vec::<String>::new()
        );
    }
}
