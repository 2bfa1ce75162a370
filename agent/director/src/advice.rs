//! Notes about non-obvious effects of the configuration of a service with real servers.

use std::net::IpAddr;

use onemac_config::{
    Affinity, Backends, ClusterConfig, Engine, Method, Protocol, Scheduler, Service,
};
use onemac_core::delivery::IpVersion;
use onemac_decisions::health::check_applies_to_host;

use super::{pool, slots};

const RADIUS_PORT: u16 = 1812;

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

    let vips = config.vips_of(service);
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
    notes.extend(fragment_note(config, service, backends));
    notes.extend(dual_stack_hosts_note(config, service, backends));
    notes.extend(slow_start_note(service, backends));
    notes
}

/// Fragments belong to `default`, so they can reach another director than the rest of their flow.
fn fragment_note(config: &ClusterConfig, service: &Service, backends: &Backends) -> Option<String> {
    if !service.protocols.contains(&Protocol::Udp) || service.matches_all_traffic() {
        return None;
    }

    let name = &service.name;
    let is_radius = service
        .ports
        .iter()
        .any(|range| range.contains(RADIUS_PORT));
    let drops_fragments =
        backends.method == Method::Direct && backends.effective_engine() == Engine::Nft;
    if is_radius && drops_fragments {
        return Some(format!(
            "service {name}: RADIUS certificate logins need IP fragments, which `direct` does not \
             forward; use `method: nat` and `follows: default`"
        ));
    }

    let is_split = config.hosts.len() > 1 && !config.is_colocated_with_default(service);
    let needs_one_director = is_radius || backends.gateway.is_some();
    let advice = config.advice_for_default_to_follow(service);
    let precondition = match service.affinity {
        Affinity::ClientPort => "use `affinity: client` and ",
        Affinity::Client | Affinity::Network => "",
    };
    (is_split && needs_one_director).then(|| {
        format!(
            "service {name}: UDP requests that arrive as IP fragments belong to the service \
         `default`, so they may reach another director and fail; if clients send such long \
         requests, {precondition}{advice}"
        )
    })
}

/// A host is recognised only by its gossip address, and those all have the same IP version.
fn dual_stack_hosts_note(
    config: &ClusterConfig,
    service: &Service,
    backends: &Backends,
) -> Option<String> {
    if backends.method != Method::Direct {
        return None;
    }

    let addresses: Vec<IpAddr> = pool::addresses(backends).filter_map(pool::ip).collect();
    let host = addresses.iter().find(|address| config.is_host(**address))?;
    let other = addresses
        .iter()
        .find(|address| address.is_ipv4() != host.is_ipv4())?;
    Some(format!(
        "service {}: `direct` can use a cluster host only by its `gossip` address, so the agent \
         will not start if {other} belongs to one; in that case, replace the hosts with \
         `address: local`",
        service.name
    ))
}

fn slow_start_note(service: &Service, backends: &Backends) -> Option<String> {
    let uses_ipvs_sh =
        backends.scheduler == Scheduler::Sh && backends.effective_engine() == Engine::Ipvs;
    (uses_ipvs_sh && backends.slow_start.is_some()).then(|| {
        format!(
            "service {}: with the IPVS scheduler `sh`, every step of `slow_start` sends many \
         clients to another real server; use `scheduler: mh`",
            service.name
        )
    })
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
    use crate::example::{config, forwarding};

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
    fn notes_fragments_unless_they_stay_with_the_service() {
        let has_note = |keys: &str, method: &str| {
            let config = config(&format!(
                "{keys}, protocols: [udp], \
                 backends: {{ method: {method}, servers: [{{ address: 10.0.0.1 }}] }}"
            ));
            notes(&config).concat().contains("IP fragments")
        };
        let gateway = "nat, gateway: { address: 10.0.0.254, interface: eth1 }";
        assert!(has_note("ports: [53]", gateway));
        assert!(!has_note("ports: [53], follows: default", gateway));
        assert!(!has_note("ports: [53]", "nat, snat: true"));
        assert!(has_note("ports: [1812]", "nat, snat: true"));
        assert!(has_note("ports: [1812], follows: default", "direct"));
    }

    #[test]
    fn notes_hosts_as_servers_in_both_ip_versions() {
        for (first, is_noted) in [("192.0.2.11", true), ("192.0.2.21", false)] {
            let config = forwarding(&format!(
                "method: direct, servers: [{{ address: {first} }}, {{ address: '2001:db8::11' }}]"
            ));
            assert_eq!(notes(&config).concat().contains("`gossip`"), is_noted);
        }
    }

    #[test]
    fn notes_slow_start_with_ipvs_source_hashing() {
        for (engine, is_noted) in [("ipvs", true), ("nft", false)] {
            let config = forwarding(&format!(
                "method: direct, engine: {engine}, scheduler: sh, slow_start: 10s, \
                 servers: [{{ address: 192.0.2.21 }}]"
            ));
            assert_eq!(notes(&config).concat().contains("`slow_start`"), is_noted);
        }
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
