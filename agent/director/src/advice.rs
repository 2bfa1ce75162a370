//! Notes about non-obvious effects of the configuration of a service with real servers.

use onemac_config::{ClusterConfig, Service};
use onemac_core::delivery::IpVersion;
use onemac_decisions::health::check_applies_to_host;

use super::pool;

/// Returns notes about a configuration, shown to the operator when it is checked.
pub fn notes(config: &ClusterConfig) -> Vec<String> {
    config.services.iter().flat_map(|service| service_notes(config, service)).collect()
}

fn service_notes(config: &ClusterConfig, service: &Service) -> Vec<String> {
    let Some(backends) = &service.backends else { return Vec::new() };
    let name = &service.name;
    let mut notes = Vec::new();
    let vips = if service.vips.is_empty() { &config.vips } else { &service.vips };
    for version in IpVersion::BOTH {
        let of_version = |vip: &&std::net::IpAddr| vip.is_ipv4() == (version == IpVersion::V4);
        let is_served =
            pool::addresses(backends).any(|address| pool::serves(backends.method, address, version));
        if let Some(vip) = vips.iter().find(of_version).filter(|_| !is_served) {
            let which = if version == IpVersion::V4 { "IPv4" } else { "IPv6" };
            notes.push(format!(
                "service {name}: clients of {vip} will get no reply because no real server has an {which} address; add \
                 one, or leave that VIP out of the service's `vips`"
            ));
        }
    }
    if service.check.is_some() && backends.check.is_some() && !check_applies_to_host(service) {
        notes.push(format!(
            "service {name}: `check` is ignored because `backends.check` is set; only a `check` of type `exec` can be \
             combined with it, to test the director itself"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::config;

    #[test]
    fn notes_vips_without_real_servers() {
        let web = |more: &str, servers: &str| {
            notes(&config(&format!("ports: [80], {more} backends: {{ method: nat, servers: [{servers}] }}")))
        };
        let v4 = "{ address: 10.0.0.1 }";
        assert!(web("", v4)[0].contains("clients of 2001:db8::25 will get no reply"));
        assert_eq!(web("vips: [192.0.2.25],", v4), Vec::<String>::new());
        assert_eq!(web("", &format!("{v4}, {{ address: local }}")), Vec::<String>::new());
    }

    #[test]
    fn notes_ignored_health_check() {
        let backends = "backends: { method: nat, servers: [{ address: local }], check: { type: tcp } }";
        let with = |check: &str| notes(&config(&format!("ports: [80], {check} {backends}")));
        assert_eq!(with(""), Vec::<String>::new());
        assert_eq!(with("check: { type: tcp },").len(), 1);
        assert_eq!(with("check: { type: exec, command: [/bin/true] },"), Vec::<String>::new());
    }
}
