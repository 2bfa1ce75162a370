//! Reports input rules that would keep clients from a virtual server under IPVS, but that the nft
//! engine bypasses.

use std::net::IpAddr;
use std::path::Path;

use nix::net::if_::if_nametoindex;
use onemac_config::{Backends, Engine, Method, Mode, Service};
use onemac_ipvs::Ipvs;
use onemac_ipvs::table::{self, Key};
use onemac_rules::firewall::Outcome;
use onemac_rules::{PortRange, Protocol};

use super::config_protocol;
use super::search::Search;
use crate::config::instance::names;
use crate::config::keepalived::running::{self as keepalived, VirtualServer};
use crate::config::setup;
use crate::doctor::Report;

const ALL_PORTS: PortRange = PortRange {
    first: 1,
    last: u16::MAX,
};

/// Ports of a VIP on which a chain drops an arbitrary client.
struct Closed {
    vip: IpAddr,
    protocol: Protocol,
    ports: PortRange,
    chain: String,
}

impl Closed {
    fn is_served_by(&self, server: &VirtualServer) -> bool {
        server.address.is_none_or(|address| address == self.vip)
            && server
                .protocol
                .is_none_or(|protocol| protocol == config_protocol(self.protocol))
            && server.port.is_none_or(|port| self.ports.contains(port))
    }

    fn describe(&self) -> String {
        let PortRange { first, last } = self.ports;
        let ports = if first == last {
            first.to_string()
        } else {
            format!("{first}-{last}")
        };
        format!("{} {ports} at {}", self.protocol.name(), self.vip)
    }
}

pub(super) fn check(report: &mut Report, search: &Search<'_>) {
    let site = search.site;
    for service in &site.config.services {
        let is_served = service.mode != Mode::Off && service.allows_host(&site.host.name);
        if let Some(backends) = &service.backends
            && backends.effective_engine() == Engine::Nft
            && is_served
        {
            check_service(report, search, service, backends);
        }
    }
}

fn check_service(report: &mut Report, search: &Search<'_>, service: &Service, backends: &Backends) {
    let closed = closed_ports(search, service, backends.method);
    let Some(first) = closed.first() else {
        return;
    };

    let current_servers = servers_before_cutover();
    let protected_today = closed.iter().find(|ports| {
        current_servers
            .iter()
            .any(|server| ports.is_served_by(server))
    });
    let is_bad = protected_today.is_some() && backends.engine != Engine::Nft;

    let example = protected_today.unwrap_or(first);
    report.add(
        is_bad,
        format!(
            "the firewall's input rules do not apply to service {}, \
             so it is open to all clients unless you filter at ingress",
            service.name
        ),
        format!(
            "chain `{}` drops an arbitrary client of {}. IPVS obeys that chain, but the nft engine \
             forwards packets before it",
            example.chain,
            example.describe()
        ),
        advice(search, service, is_bad),
    );
}

fn advice(search: &Search<'_>, service: &Service, is_bad: bool) -> String {
    let mut advice = "to restrict the clients, add the ingress rule from \
                      docs/reference/firewalls.md#directors, which this command cannot see"
        .to_owned();
    if is_bad {
        advice += "; then, or if all clients are welcome, set `engine: nft` in the service's \
                   `backends`, which turns this into a note";
    }

    let may_use_ipvs = names().suffix.is_empty();
    if may_use_ipvs && let Some(offer) = search.site.config.offer_ipvs(&[service]) {
        advice += &format!(". {offer}");
    }
    advice
}

fn closed_ports(search: &Search<'_>, service: &Service, method: Method) -> Vec<Closed> {
    let config = search.site.config;
    let vips = config.vips_of(service);

    let boundaries = search.firewall.port_boundaries();
    let pieces: Vec<PortRange> = port_ranges(service)
        .into_iter()
        .flat_map(|ports| boundaries.split(ports))
        .collect();

    let mut closed = Vec::new();
    for &vip in vips {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for &ports in &pieces {
                let owner = setup::service_at(config, vip, config_protocol(protocol), ports.first);
                if owner == service.name
                    && let Some(chain) = bypassed_chain(search, method, vip, protocol, ports.first)
                {
                    closed.push(Closed {
                        vip,
                        protocol,
                        ports,
                        chain,
                    });
                }
            }
        }
    }
    closed
}

fn port_ranges(service: &Service) -> Vec<PortRange> {
    if service.ports.is_empty() {
        return vec![ALL_PORTS];
    }

    let ranges = service.ports.iter();
    ranges
        .map(|range| PortRange {
            first: range.first,
            last: range.last,
        })
        .collect()
}

/// Returns the chain that drops an arbitrary client, unless the nft engine obeys it.
fn bypassed_chain(
    search: &Search<'_>,
    method: Method,
    vip: IpAddr,
    protocol: Protocol,
    port: u16,
) -> Option<String> {
    let request = search.request(vip, protocol, port);
    let Outcome::Dropped { by } = search.firewall.evaluate(&request) else {
        return None;
    };

    let is_obeyed = method == Method::Nat
        && matches!(
            search.firewall.evaluate_before_dnat(&request),
            Outcome::Dropped { .. }
        );
    (!is_obeyed).then_some(by)
}

/// Returns the virtual servers of keepalived and IPVS, unless an agent has already taken over.
fn servers_before_cutover() -> Vec<VirtualServer> {
    if if_nametoindex(names().vip_interface.as_str()).is_ok() {
        return Vec::new();
    }

    let mut servers = keepalived::virtual_servers();
    servers.extend(ipvs_servers().unwrap_or_default());
    servers
}

fn ipvs_servers() -> Option<Vec<VirtualServer>> {
    // Opening the table would load the kernel module.
    if !Path::new("/proc/net/ip_vs").exists() {
        return None;
    }

    let table = Ipvs::open().ok()?.table().ok()?;
    let servers = table.into_iter().map(|state| match state.service.key {
        Key::Address {
            address,
            protocol,
            port,
        } => VirtualServer {
            address: Some(address),
            protocol: match protocol {
                table::Protocol::Tcp => Some(onemac_config::Protocol::Tcp),
                table::Protocol::Udp => Some(onemac_config::Protocol::Udp),
                table::Protocol::Sctp => None,
            },
            port: (port != 0).then_some(port),
        },
        Key::Mark { .. } => VirtualServer::default(),
    });
    Some(servers.collect())
}
