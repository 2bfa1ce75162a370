//! Verifies that the link mode suits this machine, in the respects that an imported keepalived.conf
//! does not show.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, Link, Mode};
use onemac_import::subnet::common_bits;

use super::Rehearsal;
use crate::doctor::platform::{self, Network, Platform};
use crate::doctor::{Report, Severity, Site};

/// `local` has this host's addresses.
pub fn check(report: &mut Report, site: &Site<'_>, local: &[IpAddr], rehearsal: Rehearsal) {
    let config = site.config;
    let interface = &site.host.interface;

    if let Some(platform) = platform::detect(interface) {
        check_platform(report, config, platform, rehearsal);
    }

    if config.link == Link::Relay {
        check_vip_subnets(
            report,
            config,
            local,
            Severity::problem_if(rehearsal.is_migration),
        );
    }
}

fn check_vip_subnets(
    report: &mut Report,
    config: &ClusterConfig,
    local: &[IpAddr],
    severity: Severity,
) {
    for (vip, length) in config.vip_prefixes.iter().filter(|(vip, _)| vip.is_ipv4()) {
        let has_own_address = local
            .iter()
            .any(|own| !config.vips.contains(own) && common_bits(*vip, *own) >= *length);
        if !has_own_address {
            report.add(
                severity,
                format!("this host has no address of its own in the subnet of {vip}/{length}"),
                "with `link: relay`, it cannot resolve the clients and routers in that subnet",
                "give every host an address there, or set `link: unicast` if the network floods",
            );
        }
    }
}

/// Reports a link mode that does not work by default on this cloud or hypervisor.
fn check_platform(
    report: &mut Report,
    config: &ClusterConfig,
    platform: &Platform,
    rehearsal: Rehearsal,
) {
    let Platform { name, network } = platform;
    let has_one_active_host = has_one_active_host(config);
    let has_hook = config
        .services
        .iter()
        .any(|service| !service.role_hooks.is_empty());
    let is_relay = config.link == Link::Relay;
    let has_one_receiver = is_relay && has_one_active_host;

    if *network == Network::Routed && !(has_one_receiver && has_hook) {
        report.add(
            Severity::problem_if(rehearsal.is_migration && !has_one_receiver),
            format!("this machine runs on {name}, which routes each address to one machine"),
            "that needs `link: relay`, one active host for all services, and a role hook that \
             moves the address",
            "follow docs/how-to/routed-clouds.md",
        );
    } else if !is_relay {
        report.add(
            Severity::problem_if(rehearsal.is_migration && !rehearsal.is_link_explicit),
            format!(
                "this machine runs on {name}, which by default does not flood the VIP's traffic \
                 to every host"
            ),
            format!(
                "with `link: {}`, clients would then get no reply",
                config.link
            ),
            "set `link: relay`; or set up flooding as docs/getting-started/switches.md describes, \
             and write that mode in `link`",
        );
    } else if *network == Network::Filtered && !has_one_active_host && !config.vips.is_empty() {
        report.note(
            format!("this machine runs on {name}, which by default drops relayed packets"),
            "packets are relayed unless all services are active on the same host",
            "allow any source address on the hosts' ports (see docs/how-to/relay-mode.md)",
        );
    }
}

/// Whether all services are always active on the same single host.
fn has_one_active_host(config: &ClusterConfig) -> bool {
    let leaders: Vec<_> = config
        .services
        .iter()
        .filter(|service| service.follows.is_none() && service.mode != Mode::Off)
        .collect();
    matches!(leaders[..], [leader] if leader.mode == Mode::Single)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_on_a_platform_that_does_not_flood_fails_the_rehearsal() {
        let single = "link: relay\nservices: [{ name: default, mode: single }]";
        for (network, more, is_bad) in [
            (Network::Switched, "", Some(true)),
            (Network::Switched, "link: unicast", Some(false)),
            (Network::Switched, "'link' : unicast", Some(false)),
            (Network::Switched, "slices: 256", Some(true)),
            (Network::Switched, "link: relay", None),
            (Network::Filtered, "link: relay", Some(false)),
            (Network::Filtered, single, None),
            (Network::Routed, "link: relay", Some(true)),
            (Network::Routed, single, Some(false)),
        ] {
            let text = format!(
                "cluster: a\nsecret_file: key\nvips: [192.0.2.80]\nhosts: [{{ name: a, gossip: 192.0.2.11:7953, interface: eth0 }}]\n{more}"
            );
            let file = onemac_config::parse_file("a", &text).unwrap();
            let rehearsal = Rehearsal {
                is_migration: true,
                is_link_explicit: file.is_link_explicit,
            };
            let platform = Platform { name: "X", network };

            let mut report = Report::default();
            check_platform(&mut report, &file.config, &platform, rehearsal);
            assert_eq!(report.findings.first().map(|it| it.bad), is_bad, "{more}");
        }
    }
}
