//! Finds clients and their real servers in the IPVS connection table, which the kernel lists only
//! in `/proc`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_config::Service;
use onemac_director::open_connections::OpenConnection;
use onemac_ipvs::table::{Key, Protocol};

use super::connections::{ConnectionCounts, ipvs_server};
use super::ipvs::Table;
use super::pool::Server;
use super::virtual_services::VirtualService;

/// Adds the clients of the drained servers to `counts`.
pub fn find_remaining(
    counts: &mut ConnectionCounts,
    services: &[(Service, Vec<Server>)],
    virtual_services: &[VirtualService],
    table: &Table,
) -> io::Result<()> {
    let has_drained_server = counts.remaining.keys().any(|(name, _)| {
        virtual_services
            .iter()
            .any(|service| service.service == *name)
    });
    if !has_drained_server {
        return Ok(());
    }

    let tcp_timeout = table.tcp_timeout();
    for line in BufReader::new(File::open("/proc/net/ip_vs_conn")?).lines() {
        if let Some(entry) = Entry::parse(&line?)
            && let Some(owner) = virtual_services
                .iter()
                .find(|service| entry.belongs_to(service))
            && let Some(server) = ipvs_server(services, &owner.service, entry.server)
            && let Some(remaining) = counts
                .remaining
                .get_mut(&(owner.service.clone(), server.text()))
        {
            if entry.is_template && !server.moves_clients {
                remaining.persistent.insert(entry.client);
            } else if !entry.is_template && entry.protocol == Some(Protocol::Udp) {
                remaining.udp.insert(entry.client);
            } else if entry.is_established {
                let idle = tcp_timeout.map(|timeout| timeout.saturating_sub(entry.expires_in));
                let connection = OpenConnection::new((entry.client, entry.client_port), idle);
                let key = (owner.service.clone(), server.text());
                counts.open.entry(key).or_default().insert(connection);
            }
        }
    }
    Ok(())
}

/// Returns the servers that a client is using, through any of its ports unless one is given.
pub fn servers_of(
    client: IpAddr,
    port: Option<u16>,
    services: &[VirtualService],
) -> io::Result<BTreeSet<(IpAddr, u16)>> {
    let mut servers = BTreeSet::new();
    for line in BufReader::new(File::open("/proc/net/ip_vs_conn")?).lines() {
        if let Some(entry) = Entry::parse(&line?)
            && entry.client == client
            && (entry.is_template || port.is_none_or(|port| port == entry.client_port))
            && services.iter().any(|service| entry.belongs_to(service))
        {
            servers.insert(entry.server);
        }
    }
    Ok(servers)
}

/// One line of the table.
struct Entry {
    /// `None` for the persistence template of a firewall mark.
    protocol: Option<Protocol>,
    /// Whether this is a persistent client, as opposed to a connection.
    is_template: bool,
    is_established: bool,
    expires_in: Duration,
    client: IpAddr,
    client_port: u16,
    vip: IpAddr,
    port: u16,
    server: (IpAddr, u16),
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        let protocol = match fields.next()? {
            "TCP" => Some(Protocol::Tcp),
            "UDP" => Some(Protocol::Udp),
            "IP" => None,
            _ => return None,
        };
        let (client, client_port) = endpoint(&mut fields)?;
        let (vip, port) = endpoint(&mut fields)?;
        let server = endpoint(&mut fields)?;
        let is_established = fields.next()? == "ESTABLISHED";
        let expires_in = Duration::from_secs(fields.next()?.parse().ok()?);

        // The kernel invalidates a template by overwriting its ports.
        let is_template = client_port == 0;
        if is_template && port == u16::MAX {
            return None;
        }
        Some(Entry {
            protocol,
            is_template,
            is_established,
            expires_in,
            client,
            client_port,
            vip,
            port,
            server,
        })
    }

    fn belongs_to(&self, service: &VirtualService) -> bool {
        match service.entry.key {
            Key::Address {
                address,
                protocol,
                port,
            } => {
                address == self.vip
                    && Some(protocol) == self.protocol
                    && (port == 0 || port == self.port)
            }
            Key::Mark { mark, .. } if self.is_template => mark == self.mark(),
            // This service has all ports.
            Key::Mark { .. } if service.marked.is_empty() => true,
            Key::Mark { .. } => service.marked.iter().any(|marked| {
                marked.address == self.vip
                    && Some(marked.protocol) == self.protocol
                    && marked.ports.contains(self.port)
            }),
        }
    }

    /// Returns a template's firewall mark, which takes the place of the VIP's first four bytes.
    fn mark(&self) -> u32 {
        match self.vip {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(address) => u32::try_from(address.to_bits() >> 96).unwrap_or(0),
        }
    }
}

/// Parses an address and a port. IPv4 addresses and ports are hexadecimal numbers.
fn endpoint<'a>(fields: &mut impl Iterator<Item = &'a str>) -> Option<(IpAddr, u16)> {
    let text = fields.next()?;
    let address = match u32::from_str_radix(text, 16) {
        Ok(bits) => Ipv4Addr::from_bits(bits).into(),
        Err(_) => text.parse().ok()?,
    };
    Some((address, u16::from_str_radix(fields.next()?, 16).ok()?))
}
