//! Handles replies from real servers behind the shared gateway when IPVS does the translation.
//!
//! IPVS has its own connection table, separate from conntrack, and lets unknown packets through. A
//! packet that still has a real server's address after IPVS therefore belongs to another host's
//! connection and must be dropped.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{
    Forward, Forwarding, Plan, ServerLocation, drop,
    forward::{IpVersion, SERVERS},
    gateway::{FROM_SERVER, REPLY},
    hooked, rule,
    sets::fixed,
};
use crate::model::*;

const SERVERS4: &str = "servers4";
const SERVERS6: &str = "servers6";
/// Set of the ports from which real servers reply.
const REPLY_PORTS: &str = "answered_from";
/// Hook priority just after source NAT, which is at 100 (linux/netfilter_ipv4.h).
const AFTER_SRCNAT: i32 = 110;

/// Returns the addresses and ports of the servers that see the client's address.
fn unmasqueraded_servers(forward: &Forward) -> impl Iterator<Item = (IpAddr, Option<u16>)> {
    forward.servers.iter().filter_map(|server| match server.at {
        ServerLocation::Address {
            address,
            port,
            masquerade: false,
        } => Some((address, port)),
        _ => None,
    })
}

impl Plan<'_> {
    /// Returns the IPVS services whose real servers reply through the gateway.
    fn ipvs_gateway_services(&self) -> impl Iterator<Item = &Forward> {
        let by_ipvs =
            |f: &&Forward| matches!(f.method, Forwarding::Ipvs { .. }) && !f.servers.is_empty();
        self.wanted
            .forwards
            .iter()
            .filter(|_| self.wanted.gateway.is_some())
            .filter(by_ipvs)
    }

    /// Whether IPVS connections would pass through conntrack, which does not need to track them.
    pub(super) fn has_ipvs_replies(&self) -> bool {
        self.ipvs_gateway_services().next().is_some()
    }

    /// Returns the chain for packets for which the host that has the connection cannot be
    /// determined.
    pub(super) fn unknown_owner_chain(&self) -> &'static str {
        if self.has_ipvs_replies() {
            FROM_SERVER
        } else {
            REPLY
        }
    }

    /// Builds the inet table's sets of real server addresses and ports.
    pub(super) fn untranslated_sets(&self) -> Vec<Set> {
        if self.ipvs_gateway_services().next().is_none() {
            return Vec::new();
        }
        let addresses: BTreeSet<IpAddr> = self
            .ipvs_gateway_services()
            .flat_map(unmasqueraded_servers)
            .map(|(a, _)| a)
            .collect();
        let keys = |v4: bool| {
            let those = addresses.iter().filter(|address| address.is_ipv4() == v4);
            let key = |address: &IpAddr| match address {
                IpAddr::V4(address) => Key::Ipv4(*address),
                IpAddr::V6(address) => Key::Ipv6(*address),
            };
            those.map(key).collect()
        };
        let mut ports = BTreeSet::new();
        for forward in self.ipvs_gateway_services() {
            let service = self
                .by_port()
                .find(|service| service.name == forward.service);
            for (protocol, virtual_port) in service
                .iter()
                .flat_map(|service| service.ports.iter().flatten())
            {
                ports.extend(
                    unmasqueraded_servers(forward).map(|(_, port)| {
                        Key::ProtocolPort(*protocol, port.unwrap_or(*virtual_port))
                    }),
                );
            }
        }
        let why = "Real servers whose replies IPVS translates.";
        let servers = |name, kind, v4| Set {
            size: Some(SERVERS),
            ..fixed(
                name,
                kind,
                keys(v4),
                "real servers whose replies IPVS translates",
                why,
            )
        };
        let from = "The ports from which they reply.";
        let ports = fixed(
            REPLY_PORTS,
            KeyType::ProtocolPort,
            ports.into_iter().collect(),
            "their ports",
            from,
        );
        vec![
            servers(SERVERS4, KeyType::Ipv4, true),
            servers(SERVERS6, KeyType::Ipv6, false),
            Set {
                size: ports.size.max(Some(SERVERS)),
                ..ports
            },
        ]
    }

    fn sent_by_server(&self, of: &IpVersion) -> Vec<Statement> {
        let (field, set) = if of.is_v4 {
            (Field::IpSaddr, SERVERS4)
        } else {
            (Field::Ip6Saddr, SERVERS6)
        };
        let device = self
            .wanted
            .gateway
            .as_ref()
            .map(|gateway| Value::Name(gateway.interface.clone()));
        let by_device = device.map(|device| Statement::Compare(Expr::InputName, Op::Eq, device));
        by_device
            .into_iter()
            .chain([Statement::In(Expr::Field(field), set.into())])
            .collect()
    }

    /// Returns the rules that exempt IPVS replies from conntrack, which would otherwise create and
    /// discard an entry for each packet.
    pub(super) fn untracked_replies(&self) -> Vec<Rule> {
        if !self.has_ipvs_replies() {
            return Vec::new();
        }
        let one = |of: IpVersion| {
            let mut statements = self.sent_by_server(&of);
            statements.push(Statement::In(Expr::ProtocolSourcePort, REPLY_PORTS.into()));
            statements.push(Statement::NoTrack);
            rule(
                "IPVS tracks its own connections.",
                "replies for IPVS",
                statements,
            )
        };
        self.versions().map(one).collect()
    }

    /// Builds the inet chain that drops replies that were not translated.
    pub(super) fn untranslated(&self) -> Option<Chain> {
        self.ipvs_gateway_services().next()?;
        let one = |of: IpVersion| {
            let mut statements = self.sent_by_server(&of);
            statements.extend([Statement::Counter, drop()]);
            rule(
                "Neither IPVS nor conntrack knows it.",
                "reply of a connection unknown on this host",
                statements,
            )
        };
        Some(hooked(
            "untranslated",
            Hook {
                place: HookPoint::Postrouting,
                priority: AFTER_SRCNAT,
            },
            "drops replies that still have a real server's address",
            "Packets from real servers, after all address translation.",
            self.versions().map(one).collect(),
        ))
    }

    /// Builds the chain for connections that real servers open themselves, if no service uses
    /// nftables NAT.
    pub(super) fn server_originated_chain(&self) -> Option<Chain> {
        self.ipvs_gateway_services().next()?;
        let by_nft = self
            .wanted
            .forwards
            .iter()
            .any(|forward| forward.method == Forwarding::Nat);
        (!by_nft).then(|| self.masquerading(self.server_originated_rules()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::wanted;
    use super::super::{Gateway, RealServer, Service, ruleset};
    use super::*;

    /// Otherwise conntrack would create and discard an entry for each packet.
    #[test]
    fn ipvs_traffic_is_exempt_from_conntrack() {
        let server = ServerLocation::Address {
            address: [10, 77, 0, 151].into(),
            port: None,
            masquerade: false,
        };
        let forward = Forward {
            service: "web".into(),
            method: Forwarding::Ipvs { mark: None },
            by: Default::default(),
            servers: vec![RealServer {
                name: "a".into(),
                id: 1,
                at: server,
            }],
            slots4: Vec::new(),
            slots6: Vec::new(),
            persistence: None,
        };
        let gateway = Gateway {
            interface: "eth1".into(),
            interface_mac: MacAddr([2, 0, 0, 0, 0, 2]),
            macvlan: "onemac1".into(),
            mac: MacAddr([6, 0, 0, 0, 0, 1]),
            addresses: vec![[10, 77, 0, 254].into()],
        };
        let web = Service {
            ports: Some(vec![(Protocol::Tcp, 80)]),
            ..Service::catch_all("web", false)
        };
        let wanted = super::super::DesiredState {
            services: vec![web, Service::catch_all("default", false)],
            forwards: vec![forward],
            gateway: Some(gateway),
            ..wanted()
        };
        let text = ruleset(&wanted).to_nft();
        assert!(text.contains("ip daddr @vips4 notrack"), "{text}");
        assert!(text.contains(
            "iifname \"eth1\" ip saddr @servers4 meta l4proto . th sport @answered_from notrack"
        ));
    }
}
