//! Advice for a firewall whose forward rules drop the clients of a `nat` director.

use std::net::IpAddr;

use onemac_rules::firewall::Manager;
use onemac_rules::{PortRange, Protocol};

/// A rule of ufw takes 15 ports, and a range counts as two.
const RANGES_PER_COMMAND: usize = 7;
/// Keeps the message readable for a director with many real servers.
const MAX_COMMANDS: usize = 16;

/// Consecutive ports of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerPorts {
    pub address: IpAddr,
    pub protocol: Protocol,
    pub ports: PortRange,
}

impl ServerPorts {
    pub fn differs_only_in_ports(&self, other: &Self) -> bool {
        self.address == other.address && self.protocol == other.protocol
    }
}

/// Returns how to let clients through from `interface` to the servers, which must be sorted.
pub(super) fn advice(manager: &Manager, interface: &str, servers: &[ServerPorts]) -> String {
    match manager {
        Manager::Ufw => with_ufw(interface, servers),
        // Its forward chain accepts all translated connections unless this is set.
        Manager::Firewalld { .. } => "set `StrictForwardPorts=no` in \
                                      /etc/firewalld/firewalld.conf, and run `firewall-cmd --reload`"
            .into(),
        Manager::Plain => "add a rule that accepts `ct status dnat` to the forward chain, or `-m \
                           conntrack --ctstate DNAT` with iptables"
            .into(),
    }
}

/// The commands name each server, so that a host that also routes opens nothing else.
fn with_ufw(interface: &str, servers: &[ServerPorts]) -> String {
    let mut commands: Vec<String> = servers
        .chunk_by(ServerPorts::differs_only_in_ports)
        .flat_map(|ranges| ranges.chunks(RANGES_PER_COMMAND))
        .map(|ranges| ufw_command(interface, ranges))
        .collect();

    let rest = if commands.len() > MAX_COMMANDS {
        ", do the same for the other real servers"
    } else {
        ""
    };
    commands.truncate(MAX_COMMANDS);

    format!(
        "run `{}`{rest}, and delete any rule in `ufw status` that denies forwarding to these ports",
        commands.join("; ")
    )
}

/// `ranges` must not be empty, and must differ only in their ports.
fn ufw_command(interface: &str, ranges: &[ServerPorts]) -> String {
    let address = ranges[0].address;
    let protocol = ranges[0].protocol.name();

    let ports = ranges.iter().map(|range| match range.ports {
        PortRange { first, last } if first == last => first.to_string(),
        PortRange { first, last } => format!("{first}:{last}"),
    });
    let ports = Vec::from_iter(ports).join(",");

    format!("ufw route allow in on {interface} to {address} port {ports} proto {protocol}")
}
