//! States of directors whose new flows pass the host's input rules.

use onemac_rules::HostFirewall;

use super::*;

pub(super) fn examples(
    states: &[(&'static str, DesiredState)],
) -> [(&'static str, DesiredState); 2] {
    let (_, director) = states.iter().find(|(name, _)| *name == "director").unwrap();
    let with_local_servers = DesiredState {
        host_firewall: HostFirewall::STATEFUL,
        ..director.clone()
    };

    let mut on_bridge = with_local_servers.clone();
    on_bridge.indexes.macvlan_on_bridge = Some(5);
    for service in &mut on_bridge.services {
        service.routes = Some(Default::default());
    }
    let servers = on_bridge.forwards.iter_mut().flat_map(|it| &mut it.servers);
    for server in servers.filter(|server| server.at == ServerLocation::Local) {
        server.at = ServerLocation::Unknown;
    }

    [
        ("input-rules", with_local_servers),
        ("input-rules-bridge", on_bridge),
    ]
}
