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
    pub(super) reach: TrafficMatch,
    pub(super) backends: Backends,
}

/// The client traffic that a service matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum TrafficMatch {
    Port {
        port: u16,
        protocols: Vec<Protocol>,
        addresses: Vec<IpAddr>,
    },
    Mark {
        mark: u32,
        port: Option<u16>,
        protocol: Protocol,
        ipv6: bool,
    },
}

impl Draft {
    pub(super) fn new(service: &VirtualService, backends: Backends) -> Self {
        let reach = match service.target {
            Target::Mark { mark, ipv6 } => {
                // Infer the port from the real servers, or else from their check.
                let mut ports = service
                    .servers
                    .iter()
                    .map(|server| server.port.filter(|port| *port > 0));
                let first = ports
                    .next()
                    .flatten()
                    .filter(|first| ports.all(|port| port == Some(*first)));
                let port = first.or(backends.check.as_ref().and_then(|check| check.port));
                TrafficMatch::Mark {
                    mark,
                    port,
                    protocol: service.marked,
                    ipv6,
                }
            }
            Target::Address {
                protocol,
                address,
                port,
            } => TrafficMatch::Port {
                port,
                protocols: vec![protocol],
                addresses: vec![address],
            },
        };
        Draft {
            line: service.line,
            name: service.name.clone(),
            reach,
            backends,
        }
    }
}

/// Merges by protocol first and then by address, so that, for example, nameservers on two addresses
/// become one service.
pub(super) fn merge(drafts: Vec<Draft>) -> Vec<Draft> {
    join(join(drafts, true), false)
}

/// Joins drafts that differ only in their protocols, or only in their addresses.
fn join(drafts: Vec<Draft>, protocols: bool) -> Vec<Draft> {
    let mut merged: Vec<Draft> = Vec::new();
    let mut places: HashMap<(Option<String>, Backends, TrafficMatch), usize> = HashMap::new();
    for draft in drafts {
        let mut alike = draft.reach.clone();
        let mut own = (Vec::new(), Vec::new());
        match &mut alike {
            // Port 0 means all ports that no other service uses. Those differ between addresses, so
            // such services are not merged.
            TrafficMatch::Port {
                port: 1..,
                protocols: of,
                ..
            } if protocols => own.0 = std::mem::take(of),
            TrafficMatch::Port {
                port: 1..,
                addresses: of,
                ..
            } if !protocols => own.1 = std::mem::take(of),
            _ => {
                merged.push(draft);
                continue;
            }
        }
        let place = *places
            .entry((draft.name.clone(), draft.backends.clone(), alike))
            .or_insert(merged.len());
        match merged.get_mut(place).map(|earlier| &mut earlier.reach) {
            Some(TrafficMatch::Port {
                protocols,
                addresses,
                ..
            }) => {
                protocols.extend(own.0);
                protocols.sort_unstable();
                addresses.extend(own.1);
            }
            _ => merged.push(draft),
        }
    }
    merged
}
