//! The kinds of client, and which of them try a configuration.

use std::net::{IpAddr, SocketAddr};

use onemac_config::{Protocol, Service};
use onemac_test_env::{neighbour_v4, neighbour_v6};

use crate::case::Setup;
use crate::site::addresses::{IpVersion, Network, UNLISTED_PORT};
use crate::site::{UPSTREAM, container_name};

/// The routed clients are divided among the endpoints, so that a dense case costs little more.
const ROUTED_CLIENTS: usize = 96;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// Beyond the router.
    Routed,
    OnLink,
    /// A program on the host with this number.
    Host(u8),
    Container(u8),
    /// A client of a service's `addresses` on the upstream network.
    Upstream,
    /// A machine on the LAN that uses a VIP as its gateway.
    Transit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Tcp,
    Udp,
    FragmentedRequest,
    FragmentedReply,
}

#[derive(Clone, Copy)]
pub struct Client {
    pub place: Place,
    pub kind: Kind,
    /// The source address that the cluster sees.
    pub address: IpAddr,
    pub target: SocketAddr,
}

impl Client {
    /// Returns clients of every place and kind for every endpoint. Only `hosts` run local clients.
    pub fn all(setup: &Setup, hosts: &[u8]) -> Vec<Self> {
        let mut clients = Vec::new();
        let endpoints = setup.endpoints();
        let routed = (ROUTED_CLIENTS / endpoints.len()).max(3);

        for (target, protocol) in endpoints {
            for (kind, routed) in kinds(protocol, routed) {
                let sources = vip_clients(setup, IpVersion::of(target.ip()), routed, hosts);
                clients.extend(sources.into_iter().map(|(place, address)| Self {
                    place,
                    kind,
                    address,
                    target,
                }));
            }
        }

        for kind in [
            Kind::Tcp,
            Kind::Udp,
            Kind::FragmentedRequest,
            Kind::FragmentedReply,
        ] {
            clients.extend(Self::upstream(setup, kind));
            if setup.config.router {
                clients.extend(Self::transit(setup, kind));
            }
        }
        clients
    }

    pub fn service<'a>(&self, setup: &'a Setup) -> &'a Service {
        let protocol = if self.kind == Kind::Tcp {
            Protocol::Tcp
        } else {
            Protocol::Udp
        };
        setup.service_for(self.target, protocol)
    }

    /// Returns whether the address that this client needs is in the configuration.
    pub fn is_offered(&self, setup: &Setup) -> bool {
        let target = self.target.ip();
        match self.place {
            Place::Upstream => setup.is_service_address(target),
            Place::Transit => setup
                .config
                .vips
                .iter()
                .any(|vip| vip.is_ipv4() == target.is_ipv4()),
            _ => setup.config.is_client_address(target),
        }
    }

    /// Returns whether this is an ordinary client of a VIP, on another machine.
    pub fn is_external(&self) -> bool {
        matches!(self.place, Place::Routed | Place::OnLink)
    }

    /// Returns the cluster host that this client runs on.
    pub fn local_host(&self) -> Option<String> {
        match self.place {
            Place::Host(number) | Place::Container(number) => Some(format!("h{number}")),
            _ => None,
        }
    }

    /// Returns the label under which similar clients are reported.
    pub fn group(&self, setup: &Setup) -> String {
        format!(
            "{}/{:?}/{:?}",
            self.service(setup).name,
            self.place,
            self.kind
        )
    }

    pub fn machine(&self) -> String {
        match self.place {
            Place::Routed => "clients".to_owned(),
            Place::OnLink | Place::Transit => "neighbour".to_owned(),
            Place::Host(number) => format!("h{number}"),
            Place::Container(number) => container_name(number),
            Place::Upstream => UPSTREAM.to_owned(),
        }
    }

    fn upstream(setup: &Setup, kind: Kind) -> impl Iterator<Item = Self> {
        setup
            .config
            .service_addresses()
            .filter(|(_, entry)| !setup.config.is_floating(entry))
            .map(move |(service, entry)| Self {
                place: Place::Upstream,
                kind,
                address: Network::remote(&service.name).address(IpVersion::of(entry.address), 1),
                target: SocketAddr::new(entry.address, UNLISTED_PORT),
            })
    }

    fn transit(setup: &Setup, kind: Kind) -> impl Iterator<Item = Self> {
        let addresses = setup
            .stack()
            .into_iter()
            .flat_map(|version| neighbours(version, 4));
        let clients = addresses.map(move |address| Self {
            place: Place::Transit,
            kind,
            address,
            target: SocketAddr::new(
                Network::Upstream.address(IpVersion::of(address), 1),
                UNLISTED_PORT,
            ),
        });
        clients.filter(|client| client.is_offered(setup))
    }
}

/// Returns the kinds of traffic for a protocol, each with its number of routed clients.
fn kinds(protocol: Protocol, routed: usize) -> Vec<(Kind, usize)> {
    match protocol {
        Protocol::Tcp => vec![(Kind::Tcp, routed)],
        Protocol::Udp => vec![
            (Kind::Udp, routed),
            (Kind::FragmentedRequest, 3),
            (Kind::FragmentedReply, 2),
        ],
    }
}

fn vip_clients(
    setup: &Setup,
    version: IpVersion,
    routed: usize,
    hosts: &[u8],
) -> Vec<(Place, IpAddr)> {
    let routed = (1..)
        .take(routed)
        .map(|index| (Place::Routed, Network::Client(index).address(version, 1)));
    let on_link = neighbours(version, 2)
        .into_iter()
        .map(|address| (Place::OnLink, address));
    let mut clients: Vec<_> = routed.chain(on_link).collect();

    for number in hosts {
        let address = Network::Lan.host(version, *number);
        clients.push((Place::Host(*number), address));
        if setup.choices.is("containers", "on") {
            clients.push((Place::Container(*number), address));
        }
    }
    clients
}

fn neighbours(version: IpVersion, count: u8) -> Vec<IpAddr> {
    match version {
        IpVersion::V4 => neighbour_v4(count).into_iter().map(IpAddr::from).collect(),
        IpVersion::V6 => neighbour_v6(count).into_iter().map(IpAddr::from).collect(),
    }
}
