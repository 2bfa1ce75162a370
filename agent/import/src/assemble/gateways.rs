//! Assigns the real servers' gateways. With NAT, replies must pass through the director that tracks
//! the connection.

use std::net::IpAddr;

use onemac_config::{Gateway, Method, ServerAddress};

use super::{BuiltService, ServerGateway};
use crate::notes::Note;
use crate::subnet::common_bits;

const SNAT: &str = "`snat: true`, which hides the clients' addresses and needs a `scheduler` that \
                    nftables supports, such as `mh`";

/// Returns the gateway that is most likely to be in a real server's subnet.
pub(super) fn nearest(gateways: &[ServerGateway], server: IpAddr) -> Option<Gateway> {
    // Iterate in reverse, because `max_by_key` returns the last element on a tie.
    let candidates = gateways
        .iter()
        .rev()
        .filter(|gateway| gateway.address.is_ipv4() == server.is_ipv4());
    let nearest = candidates
        .clone()
        .max_by_key(|gateway| common_bits(gateway.address, server))?;

    // Within one /24 or /64, being closer means nothing, and the first address is the usual
    // gateway.
    let subnet_bits = if server.is_ipv4() { 24 } else { 64 };
    let chosen = candidates
        .filter(|gateway| gateway.interface == nearest.interface)
        .max_by_key(|gateway| common_bits(gateway.address, server).min(subnet_bits))?;

    Some(Gateway {
        address: chosen.address,
        interface: chosen.interface.clone(),
    })
}

/// Keeps the gateways on one interface, as a config requires, and reports those that are missing or
/// unused.
pub(super) fn finalize(
    built: &mut [BuiltService],
    gateways: &[ServerGateway],
    unknown: &mut Vec<Note>,
    lost: &mut Vec<Note>,
) {
    let mut used: Vec<Gateway> = Vec::new();
    for BuiltService { line, service } in built {
        let Some(backends) = &mut service.backends else {
            continue;
        };

        let forwards = backends
            .servers
            .iter()
            .any(|server| server.address != ServerAddress::Local);
        if backends.method == Method::Nat && backends.gateway.is_none() && forwards {
            unknown.push(Note::new(
                *line,
                format_args!(
                    "service {}: with `method: nat`, replies must return through the director that \
                 forwarded the request, or clients are not served. If the real servers are on \
                 another interface than the clients, add `gateway` with their gateway address to \
                 `backends`. Otherwise add {SNAT}",
                    service.name
                ),
            ));
        }

        backends
            .gateway
            .take_if(|gateway| is_elsewhere(&used, &gateway.interface));
        used.extend(backends.gateway.clone());
    }

    note_unused(gateways, &used, lost);
}

/// Whether the gateways in use are on another interface than this one.
fn is_elsewhere(used: &[Gateway], interface: &str) -> bool {
    used.first()
        .is_some_and(|first| first.interface != interface)
}

fn note_unused(gateways: &[ServerGateway], used: &[Gateway], lost: &mut Vec<Note>) {
    for ServerGateway {
        line,
        address,
        interface,
    } in gateways
    {
        if used.iter().any(|gateway| gateway.address == *address) {
            continue;
        }

        let what = if is_elsewhere(used, interface) {
            format!(
                "a cluster can be the gateway of only one server network, so the real servers on \
                 {interface} cannot reply. Move them to {}, or give their services no `gateway` \
                 but {SNAT}. See docs/how-to/director-mode.md",
                used[0].interface
            )
        } else {
            "on the real servers' network, onemac shares only one address per service. If the \
             servers use it as their gateway, enter it as the service's `gateway`"
                .into()
        };
        lost.push(Note::new(
            *line,
            format_args!("{address} on {interface} is skipped: {what}"),
        ));
    }
}
