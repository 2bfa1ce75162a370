//! Finds listed ports that a NAT rule publishes, as for a container, although their service has
//! `track: never`. NAT ignores untracked packets, so these never reach the container.

use std::collections::BTreeSet;

use onemac_rules::{Protocol, Service};

use super::first_of_each_family;
use super::packets::{ClientPath, listed_ports};
use super::search::Search;
use super::tracking::is_tracked;
use crate::config::setup;
use crate::doctor::Report;
use crate::observe::conditions::FirewallFault;

pub(super) fn check(report: &mut Report, search: &Search<'_>) {
    let config = search.site.config;
    let published = search.firewall.translated_ports();

    let mut missed = BTreeSet::new();
    for service in setup::kernel_services(config) {
        let path = ClientPath::of(config, &service.name, &search.site.host.name);
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            if path == ClientPath::Local && !is_tracked(config, &service.name, protocol) {
                let ports = published.iter().copied();
                let ports = ports.filter(|port| search.is_published(&service, protocol, *port));
                missed.extend(ports.map(|port| format!("{port}/{}", protocol.name())));
            }
        }
    }

    if !missed.is_empty() {
        let fault = FirewallFault::PublishedPortsUntracked {
            ports: Vec::from_iter(missed),
        };
        let why = "these packets are untracked, so the DNAT rule does not apply to them";
        report.firewall_fault(fault.text(), fault, why);
    }
}

impl Search<'_> {
    /// Whether the service lists the port, and its packets would be translated if they were tracked.
    fn is_published(&self, service: &Service, protocol: Protocol, port: u16) -> bool {
        let is_listed = listed_ports(service, protocol).any(|ports| ports.contains(port));
        let mut vips = first_of_each_family(service.vips_among(&self.site.config.vips));

        is_listed && vips.any(|vip| self.firewall.translates(&self.request(vip, protocol, port)))
    }
}
