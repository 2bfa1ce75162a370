//! Merges virtual services that differ only in protocol or address.

use std::collections::HashMap;
use std::net::IpAddr;

use onemac_config::{Backends, Protocol};

use crate::lvs::{Target, VirtualService};

/// A service under construction.
#[derive(Clone, Debug)]
pub(super) struct Draft {
    pub(super) line: usize,
    pub(super) name: Option<String>,
    pub(super) traffic: TrafficMatch,
    pub(super) backends: Backends,
}

/// The client traffic that a service matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum TrafficMatch {
    Port(PortMatch),
    Mark(MarkMatch),
}

/// Traffic to a port, or to all unused ports if `port` is 0.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PortMatch {
    pub(super) port: u16,
    pub(super) protocols: Vec<Protocol>,
    pub(super) addresses: Vec<IpAddr>,
}

/// Traffic that has a firewall mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MarkMatch {
    pub(super) mark: u32,
    /// The port that the marked packets probably have.
    pub(super) port: Option<u16>,
    pub(super) protocol: Protocol,
    pub(super) ipv6: bool,
}

impl Draft {
    pub(super) fn new(service: &VirtualService, backends: Backends) -> Self {
        let traffic = match service.target {
            Target::Mark { mark, ipv6 } => {
                // Infer the port from the real servers, or else from their check.
                let check_port = backends.check.as_ref().and_then(|check| check.port);
                TrafficMatch::Mark(MarkMatch {
                    mark,
                    port: common_server_port(service).or(check_port),
                    protocol: service.marked,
                    ipv6,
                })
            }
            Target::Address {
                protocol,
                address,
                port,
            } => TrafficMatch::Port(PortMatch {
                port,
                protocols: vec![protocol],
                addresses: vec![address],
            }),
        };

        Draft {
            line: service.line,
            name: service.name.clone(),
            traffic,
            backends,
        }
    }
}

/// Returns the port of the real servers, if they all specify the same one.
fn common_server_port(service: &VirtualService) -> Option<u16> {
    let port = service.servers.first()?.port?;
    let is_common = service
        .servers
        .iter()
        .all(|server| server.port == Some(port));
    (port > 0 && is_common).then_some(port)
}

/// Merges by protocol first and then by address, so that, for example, nameservers on two addresses
/// become one service.
pub(super) fn merge(drafts: Vec<Draft>) -> Vec<Draft> {
    let drafts = join(drafts, Differing::Protocols);
    join(drafts, Differing::Addresses)
}

#[derive(Clone, Copy)]
enum Differing {
    Protocols,
    Addresses,
}

/// Joins drafts that differ only in their protocols, or only in their addresses.
fn join(drafts: Vec<Draft>, differing: Differing) -> Vec<Draft> {
    let mut merged: Vec<Draft> = Vec::new();
    let mut indices = HashMap::new();
    for draft in drafts {
        // Port 0 means all ports that no other service uses. Those differ between addresses, so
        // such services are not merged.
        let traffic = match &draft.traffic {
            TrafficMatch::Port(traffic) if traffic.port != 0 => traffic,
            _ => {
                merged.push(draft);
                continue;
            }
        };

        let mut common = traffic.clone();
        match differing {
            Differing::Protocols => common.protocols.clear(),
            Differing::Addresses => common.addresses.clear(),
        }
        let key = (draft.name.clone(), draft.backends.clone(), common);
        let index = *indices.entry(key).or_insert(merged.len());

        let earlier = merged.get_mut(index).map(|earlier| &mut earlier.traffic);
        let Some(TrafficMatch::Port(earlier)) = earlier else {
            merged.push(draft);
            continue;
        };
        match differing {
            Differing::Protocols => earlier.protocols.extend(&traffic.protocols),
            Differing::Addresses => earlier.addresses.extend(&traffic.addresses),
        }
        earlier.protocols.sort_unstable();
    }
    merged
}
