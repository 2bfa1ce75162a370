//! Detects that the configuration needs IPv6 forwarding, and that only the operator can enable it.
//!
//! Unlike for IPv4, an interface's own `forwarding` setting does not make the kernel forward. That
//! takes the global setting, or from Linux 6.17 on the interface's `force_forwarding`. The agent
//! never changes the global one, because the host would stop accepting router advertisements.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Method, ServerAddress, Service};

use crate::kernel::sysctl;
use crate::observe::conditions::ClientFault;

/// Why a host has to forward IPv6 packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Router,
    Nat,
}

/// The kernel's settings for packets that arrive on the service interface.
#[derive(Clone, Copy, Debug)]
struct Settings {
    is_global: bool,
    /// The interface's `force_forwarding`, or `None` if the kernel has no such setting.
    is_forced: Option<bool>,
}

/// Returns the fault if this host drops IPv6 packets that it should forward. Reads no sysctl unless
/// there are such packets.
pub fn check(config: &ClusterConfig, host: &str, interface: &str) -> Option<ClientFault> {
    let purpose = purpose(config, host)?;
    let settings = Settings::read(interface)?;

    let is_router = purpose == Purpose::Router;
    (!settings.suffice_for(purpose)).then_some(ClientFault::Ipv6NotForwarded { is_router })
}

fn purpose(config: &ClusterConfig, host: &str) -> Option<Purpose> {
    if !config.vips.iter().any(IpAddr::is_ipv6) {
        return None;
    }
    if config.router {
        return Some(Purpose::Router);
    }

    let mut services = config.services.iter();
    let has_nat = services.any(|service| service.allows_host(host) && has_ipv6_nat(service));
    has_nat.then_some(Purpose::Nat)
}

/// Whether a service translates IPv6 clients' packets for another machine. The methods `direct` and
/// `tunnel` bypass the kernel's forwarding.
fn has_ipv6_nat(service: &Service) -> bool {
    let Some(backends) = &service.backends else {
        return false;
    };

    let servers = backends.servers.iter().map(|server| server.address);
    let mut addresses = servers.chain(backends.sorry.as_ref().map(|sorry| sorry.address));
    backends.method == Method::Nat
        && addresses.any(|address| matches!(address, ServerAddress::Ip(IpAddr::V6(_))))
}

impl Settings {
    /// Returns `None` if the interface is missing or has no IPv6, which other warnings report.
    fn read(interface: &str) -> Option<Self> {
        let is_on = |scope: &str, name: &str| {
            let value = sysctl::read(&format!("net/ipv6/conf/{scope}/{name}"));
            value.ok().map(|value| value != 0)
        };

        // The setting for all interfaces shows whether the kernel has it.
        let is_forced = match is_on("all", "force_forwarding") {
            Some(_) => Some(is_on(interface, "force_forwarding")?),
            None => None,
        };
        Some(Settings {
            is_global: is_on("all", "forwarding")?,
            is_forced,
        })
    }

    fn suffice_for(self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::Router => self.is_global || self.is_forced == Some(true),
            // The agent sets `force_forwarding` itself.
            Purpose::Nat => self.is_global || self.is_forced.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> ClusterConfig {
        let text = format!(
            "cluster: c\nsecret_file: secret.key\nvips: [192.0.2.80, '2001:db8::80']\nhosts:\n\
             - {{ name: a, gossip: '192.0.2.11:7953', interface: eth0 }}\n\
             - {{ name: b, gossip: '192.0.2.12:7953', interface: eth0 }}\n{more}"
        );
        onemac_config::parse("cluster.yaml", &text).unwrap()
    }

    fn purpose_with(keys: &str, backends: &str) -> Option<Purpose> {
        let services =
            format!("services: [{{ name: web, ports: [80], {keys} backends: {{ {backends} }} }}]");
        purpose(&config(&services), "a")
    }

    #[test]
    fn only_nat_to_other_ipv6_machines_needs_forwarding() {
        let servers = "servers: [{ address: 10.0.0.1 }, { address: '2001:db8:1::1' }]";
        for engine in ["nft", "ipvs"] {
            let nat = format!("method: nat, engine: {engine}, {servers}");
            assert_eq!(purpose_with("", &nat), Some(Purpose::Nat));
            assert_eq!(purpose_with("hosts: [b],", &nat), None);
        }
        for method in ["direct", "tunnel"] {
            let backends = format!("method: {method}, {servers}");
            assert_eq!(purpose_with("", &backends), None);
        }

        let local = "method: nat, servers: [{ address: local }, { address: 10.0.0.1 }]";
        assert_eq!(purpose_with("", local), None);
        let with_sorry = format!("{local}, sorry: {{ address: '2001:db8:1::9' }}");
        assert_eq!(purpose_with("", &with_sorry), Some(Purpose::Nat));
    }

    #[test]
    fn router_needs_forwarding() {
        assert_eq!(purpose(&config(""), "a"), None);
        assert_eq!(purpose(&config("router: true"), "a"), Some(Purpose::Router));
    }

    #[test]
    fn agent_enables_forwarding_only_for_nat_on_a_recent_kernel() {
        for (is_global, is_forced, for_nat, for_router) in [
            (false, None, false, false),
            (true, None, true, true),
            (false, Some(false), true, false),
            (false, Some(true), true, true),
            (true, Some(false), true, true),
        ] {
            let settings = Settings {
                is_global,
                is_forced,
            };
            assert_eq!(settings.suffice_for(Purpose::Nat), for_nat, "{settings:?}");
            assert_eq!(
                settings.suffice_for(Purpose::Router),
                for_router,
                "{settings:?}"
            );
        }
    }
}
