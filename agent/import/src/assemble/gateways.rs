//! Assigns the real servers' gateways. With NAT, replies must pass through the director that tracks
//! the connection.

use std::net::IpAddr;

use onemac_config::{Gateway, Method, ServerAddress};

use super::Built;
use crate::notes::Note;
use crate::subnet::common_bits;

const SNAT: &str = "`snat: true`, which hides the clients' addresses and needs a `scheduler` that \
                    nftables supports, such as `mh`";

/// Returns the gateway that is most likely to be in a real server's subnet.
pub(super) fn nearest(gateways: &[(usize, IpAddr, String)], server: IpAddr) -> Option<Gateway> {
    let candidates = || {
        gateways
            .iter()
            .filter(|(_, address, _)| address.is_ipv4() == server.is_ipv4())
    };
    // Within one /24 or /64, being closer means nothing, and the first address is the usual
    // gateway.
    let subnet_bits = if server.is_ipv4() { 24 } else { 64 };
    let (_, _, nearest) = candidates()
        .rev()
        .max_by_key(|(_, address, _)| common_bits(*address, server))?;
    let on_interface = candidates()
        .rev()
        .filter(|(_, _, interface)| interface == nearest);
    let (_, address, _) = on_interface
        .max_by_key(|(_, address, _)| common_bits(*address, server).min(subnet_bits))?;
    Some(Gateway {
        address: *address,
        interface: nearest.clone(),
    })
}

/// Keeps the gateways on one interface, as a config requires, and reports those that are missing or
/// unused.
pub(super) fn finalize(
    built: &mut [Built],
    gateways: &[(usize, IpAddr, String)],
    placeholders: &mut Vec<Note>,
    lost: &mut Vec<Note>,
) {
    let mut used: Vec<Gateway> = Vec::new();
    let is_elsewhere = |used: &[Gateway], interface: &str| {
        used.first()
            .is_some_and(|first| first.interface != interface)
    };
    for backends in built
        .iter_mut()
        .filter_map(|(_, service)| service.backends.as_mut())
    {
        let forwards = backends
            .servers
            .iter()
            .any(|server| server.address != ServerAddress::Local);
        if backends.method == Method::Nat && backends.gateway.is_none() && forwards {
            placeholders.push(Note::general(format_args!(
                "`backends`: with `method: nat`, replies must return through the director that \
                 forwarded the request. If the real servers are on another interface than the \
                 clients, add `gateway` with their gateway address. Otherwise add {SNAT}"
            )));
        }
        backends
            .gateway
            .take_if(|gateway| is_elsewhere(&used, &gateway.interface));
        used.extend(backends.gateway.clone());
    }
    for (line, address, interface) in gateways
        .iter()
        .filter(|it| used.iter().all(|used| used.address != it.1))
    {
        let what = if is_elsewhere(&used, interface) {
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
