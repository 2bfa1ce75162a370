//! States in which every host gets the DNS NOTIFY messages or answers queries early, and such messages.

use onemac_rules::{DesiredState, EarlyTakeover};

use super::*;

/// The start of a query and of a NOTIFY, each with one question.
pub const QUERY: [u8; 12] = [0x12, 0x34, 0x01, 0x20, 0, 1, 0, 0, 0, 0, 0, 1];
pub const NOTIFY: [u8; 12] = [0x12, 0x34, 0x24, 0x00, 0, 1, 0, 1, 0, 0, 0, 1];

/// Returns a copy that has a nameserver on port 53 of every VIP.
pub fn with_nameservers(wanted: DesiredState) -> DesiredState {
    let nameservers = wanted.vips.iter().map(|vip| SocketAddr::new(*vip, 53));
    DesiredState {
        nameservers: nameservers.collect(),
        ..wanted
    }
}

pub(super) fn examples() -> [(&'static str, DesiredState); 2] {
    let mut flooding = with_nameservers(DesiredState {
        services: services(),
        ..dual_stack()
    });
    for service in &mut flooding.services {
        service.early = (service.name != "web").then(|| EarlyTakeover {
            slices: [20, 21].into(),
            covered: [23].into(),
            closed_ports: [53].into(),
            ..EarlyTakeover::default()
        });
    }

    let mut relay = flooding.clone();
    for service in &mut relay.services {
        service.routes = Some(Default::default());
        if let Some(early) = &mut service.early {
            early.passed_on.insert(22, PEER);
        }
    }
    [("nameservers", flooding), ("nameservers-relay", relay)]
}
