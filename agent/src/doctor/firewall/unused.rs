//! Finds the services that nothing on this host serves, such as one that only chooses the host for a
//! cron job. A firewall that closes their ports loses no client.
//!
//! A service counts as unused if it has no `check` and no `backends`, no server listens on any of
//! its ports, and no DNAT rule publishes one.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_rules::{Protocol, Service};

use super::config_protocol;
use super::packets::listed_ports;
use super::search::Search;
use crate::config::setup;

/// Returns the services without a check, real servers, a listening socket or a DNAT rule.
pub(super) fn services(search: &Search<'_>) -> BTreeSet<String> {
    let config = search.site.config;
    let published = search.firewall.translated_ports();

    let mut unused = BTreeSet::new();
    for service in setup::kernel_services(config) {
        let expects_server = config
            .service(&service.name)
            .is_none_or(|configured| !configured.check.is_empty() || configured.backends.is_some());
        let has_server_at = |&vip: &IpAddr| {
            [Protocol::Tcp, Protocol::Udp]
                .into_iter()
                .any(|protocol| search.has_server(&service, vip, protocol, &published))
        };

        if !expects_server && !search.vips(&service).iter().any(has_server_at) {
            unused.insert(service.name);
        }
    }
    unused
}

impl Search<'_> {
    /// Whether a socket or a DNAT rule takes one of the service's ports. `published` has the ports
    /// that NAT rules mention.
    fn has_server(
        &self,
        service: &Service,
        vip: IpAddr,
        protocol: Protocol,
        published: &BTreeSet<u16>,
    ) -> bool {
        let listening = self.listening.ports(config_protocol(protocol), vip);
        let is_translated =
            |&port: &u16| self.firewall.translates(&self.request(vip, protocol, port));

        listed_ports(service, protocol).any(|ports| {
            let range = ports.first..=ports.last;
            listening.range(range.clone()).next().is_some()
                || published
                    .range(range)
                    .chain([&ports.first])
                    .any(is_translated)
        })
    }
}
