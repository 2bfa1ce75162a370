//! Finds rules that handle clients' connections before the server does: a port redirect, which
//! health checks bypass, and a SYN proxy, which does not work during a handover.
//!
//! A SYN proxy is missed if it is a named nftables object, or a rule of legacy iptables.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use onemac_config::{Check, CheckKind, Service};
use onemac_rules::Protocol;
use onemac_rules::firewall::Packet;

use super::MAX_PORTS_IN_USE;
use super::packets::ClientPath;
use super::search::Search;
use crate::config::setup;
use crate::doctor::Report;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

pub(super) fn check(report: &mut Report, search: &Search<'_>) {
    let site = search.site;
    for &vip in &site.config.vips {
        search.note_syn_proxy(report, vip);
    }
    for service in &site.config.services {
        for vip in site.config.client_addresses_of(&service.name) {
            search.note_bypassed_redirect(report, service, vip);
        }
    }
}

impl Search<'_> {
    fn note_syn_proxy(&self, report: &mut Report, vip: IpAddr) {
        let config = self.site.config;
        let tracked = setup::connection_tracking(config).services;
        let ports = self.listening.ports(onemac_config::Protocol::Tcp, vip);

        for port in ports.into_iter().take(MAX_PORTS_IN_USE) {
            let service = setup::service_at(config, vip, onemac_config::Protocol::Tcp, port);
            let syn = Packet {
                tracked: false,
                ..self.request(vip, Protocol::Tcp, port)
            };

            if tracked.contains(service)
                && let Some(chain) = self.firewall.syn_proxy_chain(&syn)
            {
                report.note(
                    format!(
                        "the SYNPROXY rule in chain `{chain}` locks out new clients while their \
                         slice moves, as in a drain"
                    ),
                    "during a handover, a host accepts only connections that conntrack knows",
                    "exclude the VIPs from the SYNPROXY rule and its NOTRACK rule; or set `track: \
                     never` on every service, including `default`, and accept that a drain breaks \
                     connections",
                );
            }
        }
    }

    fn note_bypassed_redirect(&self, report: &mut Report, service: &Service, vip: IpAddr) {
        let path = ClientPath::of(self.site.config, &service.name, &self.site.host.name);
        if path != ClientPath::Local {
            return;
        }

        for port in service
            .check
            .iter()
            .filter_map(|check| tcp_port(service, check))
        {
            let request = self.request(vip, Protocol::Tcp, port);
            if self.firewall.translates(&request) && self.is_closed(vip, port) {
                report.note(
                    format!(
                        "a NAT rule redirects the clients of port {port}, but not the health \
                         check of service {}",
                        service.name
                    ),
                    "a check starts on this host, so PREROUTING rules do not apply to it",
                    "set the check's `port` to the port on which the server listens",
                );
            }
        }
    }

    /// Whether a local connection is refused. An OUTPUT rule may redirect it too.
    fn is_closed(&self, vip: IpAddr, port: u16) -> bool {
        if self
            .listening
            .ports(onemac_config::Protocol::Tcp, vip)
            .contains(&port)
        {
            return false;
        }

        // A VIP is not on this host until the agent runs, and a floating address may never be.
        let address = match self.site.agent {
            Some(_) if self.site.config.vips.contains(&vip) => vip,
            _ => self.site.host.gossip.ip(),
        };
        let outcome = TcpStream::connect_timeout(&(address, port).into(), CONNECT_TIMEOUT);
        outcome.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }
}

/// Returns the port of a check that always uses TCP.
fn tcp_port(service: &Service, check: &Check) -> Option<u16> {
    match check.kind {
        CheckKind::Udp { .. } | CheckKind::Dns { .. } | CheckKind::Exec { .. } => None,
        _ => service.check_port(check),
    }
}
