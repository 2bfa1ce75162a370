//! Notes services that have nearly every port, as those imported from keepalived do. Only the
//! operator knows which of these ports the firewall is meant to close, so none raises a warning.

use std::collections::BTreeSet;

use onemac_rules::firewall::Outcome;
use onemac_rules::{Protocol, Service};

use super::packets::{ClientPath, lists_nearly_all};
use super::search::Search;
use super::tracking::is_tracked;
use super::{first_of_each_family, is_translated};
use crate::config::setup;
use crate::doctor::Report;

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

pub(super) fn check(report: &mut Report, search: &Search<'_>) {
    let site = search.site;
    let has_only_default = site
        .config
        .services
        .iter()
        .all(|service| service.name == setup::DEFAULT_SERVICE);

    for service in setup::kernel_services(site.config) {
        let path = ClientPath::of(site.config, &service.name, &site.host.name);

        let has_clients = path == ClientPath::Local && !search.vips(&service).is_empty();
        if has_clients && (has_only_default || lists_most_ports(&service)) {
            report.note(
                describe(&service.name, blocked_ports(search, &service)),
                "the service has nearly all ports, so onemac cannot tell which ones must be open",
                "list the ports that your clients use, as docs/reference/firewalls.md describes",
            );
        }
    }
}

fn lists_most_ports(service: &Service) -> bool {
    let has_long_list = |protocol| lists_nearly_all(service, protocol);
    service.matches_all_ports() || PROTOCOLS.into_iter().any(has_long_list)
}

/// Returns the ports, such as `80/tcp`, on which a server listens but no client gets through.
fn blocked_ports(search: &Search<'_>, service: &Service) -> BTreeSet<String> {
    let mut blocked = BTreeSet::new();
    for vip in first_of_each_family(&search.vips(service)) {
        for protocol in PROTOCOLS {
            let tracked = is_tracked(search.site.config, &service.name, protocol);
            for port in search.ports_in_use(service, vip, protocol) {
                let mut request = search.request(vip, protocol, port);
                // A rule that admits only some clients does not count.
                request.from = None;
                request.tracked = tracked;

                let outcome = search.firewall.evaluate(&request);
                let is_forwarded = is_translated(search.firewall, &request);
                if matches!(outcome, Outcome::Dropped { .. }) && !is_forwarded {
                    blocked.insert(format!("{port}/{}", protocol.name()));
                }
            }
        }
    }
    blocked
}

fn describe(service: &str, blocked_ports: BTreeSet<String>) -> String {
    if blocked_ports.is_empty() {
        return format!("the status will not warn if a firewall blocks service {service}");
    }

    format!(
        "the firewall blocks {} of service {service}, where a server listens, and the status will \
         not warn about it",
        Vec::from_iter(blocked_ports).join(", ")
    )
}
