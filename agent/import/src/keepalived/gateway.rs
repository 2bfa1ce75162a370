//! Decides whether the VIPs are a default gateway.
//!
//! keepalived.conf does not record this, because the kernel forwards whatever arrives. onemac needs
//! `router: true`, and a wrong guess causes an outage either way: without the key, the clients'
//! traffic is dropped, and with it, a host that does not forward stops serving. The operator is
//! therefore asked whenever the file looks like it belongs to a router.

use std::net::IpAddr;

use super::tracking::Kind;
use super::vrrp::{Instance, Vip};
use crate::assemble::Source;
use crate::notes::Note;

/// Words in the name of an instance that suggest a router.
const NAMES: [&str; 7] = ["gw", "gateway", "router", "lan", "wan", "firewall", "fw"];

/// Sets `router` in `source`. `answer` is the operator's choice from `--router` or `--no-router`.
/// Without an answer, `router` is off, and signs of a gateway only produce a note.
pub(super) fn decide(
    instances: &[&Instance],
    spans_interfaces: bool,
    answer: Option<bool>,
    source: &mut Source,
) {
    source.globals.router = answer == Some(true);
    if source.globals.router {
        source.to_review.push(Note::general(format_args!(
            "`router`: the clients are taken to be on {}; if they are not, swap `vips` and \
             `addresses` with their interfaces. Every host needs IP forwarding and its NAT rules; \
             see docs/how-to/default-gateway.md",
            source
                .interface
                .as_deref()
                .unwrap_or("the service interface")
        )));
    }

    if answer.is_some() || source.vips.is_empty() || !source.services.is_empty() {
        return;
    }

    let mut served = instances
        .iter()
        .filter(|instance| has_served_vip(instance, source));
    let sign = served.find_map(|instance| match instance.group {
        Some(line) if spans_interfaces => {
            Some((line, "a sync group has VIPs on several interfaces".into()))
        }
        _ => Some((instance.line, sign_of_router(instance)?)),
    });
    if let Some((line, sign)) = sign {
        source.unknown.push(Note::new(
            line,
            format_args!(
                "this may be a default gateway, because {sign}. A gateway needs `router: true`, \
                 or all forwarded traffic is dropped. Import again with --router if clients route \
                 through the VIP, or with --no-router if they do not"
            ),
        ));
    }
}

fn has_served_vip(instance: &Instance, source: &Source) -> bool {
    instance.vips.iter().any(|vip| {
        source
            .vips
            .iter()
            .any(|(_, address)| *address == vip.address)
    })
}

fn sign_of_router(instance: &Instance) -> Option<String> {
    let tracked_link = instance
        .trackers
        .iter()
        .find(|tracker| matches!(tracker.kind, Kind::Interface));

    if let Some(link) = tracked_link {
        Some(format!(
            "the instance tracks a second interface, {}",
            link.name
        ))
    } else if let Some(vip) = instance.vips.iter().find(|vip| is_at_subnet_edge(vip)) {
        Some(format!(
            "{} is the first or last address of its subnet",
            vip.address
        ))
    } else if instance.has_routing_settings {
        Some("the instance has virtual routes or runs conntrackd".into())
    } else {
        let name = instance.name.to_ascii_lowercase();
        let is_named = name
            .split(|c: char| !c.is_ascii_alphabetic())
            .any(|word| NAMES.contains(&word));
        is_named.then(|| format!("the instance is named {}", instance.name))
    }
}

/// Whether the VIP is the first or last usable address of its subnet, which is taken to be a /24 or
/// /64 if it has no prefix.
fn is_at_subnet_edge(vip: &Vip) -> bool {
    let (bits, host_bits) = match vip.address {
        IpAddr::V4(address) => (address.to_bits().into(), 32 - vip.prefix.unwrap_or(24)),
        IpAddr::V6(address) => (address.to_bits(), 128 - vip.prefix.unwrap_or(64)),
    };
    let mask = (1_u128 << host_bits) - 1;
    [1, mask - 1].contains(&(bits & mask))
}
