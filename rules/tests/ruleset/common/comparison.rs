//! States in which hosts are compared.

use onemac_rules::{Affinity, ComparedPort, DesiredState};

use super::*;

/// Returns a copy in which all listed ports are compared and watched.
pub fn watching_all_ports(wanted: DesiredState) -> DesiredState {
    let mut compared = Vec::new();
    for service in &wanted.services {
        for (protocol, ports) in service.listed_ports() {
            compared.extend([false, true].map(|is_ipv6| ComparedPort {
                service: service.name.clone(),
                protocol,
                number: ports.first,
                is_ipv6,
            }));
        }
    }

    DesiredState {
        watched: compared.iter().cloned().collect(),
        compared,
        ..wanted
    }
}

pub(super) fn examples() -> [(&'static str, DesiredState); 2] {
    let mut services = services();
    services[0].affinity = Affinity::ClientPort;
    services[1].affinity = Affinity::Network;
    let by_affinity = DesiredState {
        services,
        ..dual_stack()
    };

    [
        ("compared", watching_all_ports(by_affinity)),
        ("compared-by-address", watching_all_ports(by_address())),
    ]
}
