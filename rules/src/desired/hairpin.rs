//! The path between a local client and another host of the cluster.
//!
//! The kernel routes every packet for a VIP to `lo`, because the VIP is a local address. Packets
//! that `local_clients` has tagged for another host are taken off `lo` here and sent to the cluster
//! MAC, like those of any other client. This needs neither routing rules nor firewall marks.
//!
//! The replies come from a VIP, which reverse-path checks reject on the service interface. So
//! expected replies are put back on `lo`, where the host's firewall saw the request leave. Other
//! IPv4 packets from a VIP enter through the macvlan interface, which accepts local source
//! addresses, and meet the firewall as usual.

use std::time::Duration;

use super::{
    Indexes, PACKET_HOST, Plan, VIPS4, VIPS6, accept, chain,
    egress::EGRESS_PRIORITY,
    fields::{UNFRAGMENTED4, UNFRAGMENTED6},
    forward::{TCP, UDP},
    goto, hooked, jump,
    local_clients::is_remote,
    rule,
};
use crate::model::*;

pub(super) const LOOPBACK: &str = "lo";
/// The loopback interface has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

const TO_CLUSTER: &str = "to_cluster";
pub(super) const FROM_CLUSTER: &str = "from_cluster";
const TO_LOOPBACK: &str = "to_loopback";
/// Set of the source ports that local clients have used to reach other hosts.
const CLIENT_PORTS: &str = "local_client_ports";
const CLIENT_PORTS_MAX: u32 = 65_536;
/// How long a reply is expected after the last request. Later replies are treated like any other
/// packet from a VIP.
const CLIENT_PORTS_KEPT: Duration = Duration::from_secs(600);

/// Raw fields, because nft's named fields imply a check for an Ethernet interface, which `lo`
/// fails.
const DESTINATION_MAC: RawField = RawField {
    base: Base::Link,
    offset: 0,
    len: 6,
};
const SOURCE_MAC: RawField = RawField {
    base: Base::Link,
    offset: 6,
    len: 6,
};

/// Builds a set in which rules record the source ports that expect a reply.
pub(super) fn port_set(name: &str, comment: &str, why: &str) -> Set {
    Set {
        name: name.into(),
        key: KeyType::ProtocolPort,
        size: Some(CLIENT_PORTS_MAX),
        timeout: Timeout::All(CLIENT_PORTS_KEPT),
        data: None,
        filled: ElementSource::ByPackets,
        comment: comment.into(),
        why: why.into(),
        elements: Vec::new(),
    }
}

impl Plan<'_> {
    pub(super) fn hairpin_set(&self) -> Set {
        let why = "Ports on which local clients expect replies from other hosts.";
        port_set(
            CLIENT_PORTS,
            "source ports of local clients that other hosts serve",
            why,
        )
    }

    /// Returns the ingress rule for packets of one IP version that another host sends from a VIP to
    /// this host.
    pub(super) fn replies_to_local_clients(&self, is_v4: bool) -> Rule {
        let (prefilter, source, vips) = match is_v4 {
            true => (self.prefilter_from_vip4(), Field::IpSaddr, VIPS4),
            false => (self.prefilter_from_vip6(), Field::Ip6Saddr, VIPS6),
        };
        let is_reply = [
            Statement::Compare(Expr::PacketType, Op::Eq, PACKET_HOST),
            Statement::In(Expr::Field(source), vips.into()),
            jump(FROM_CLUSTER),
        ];
        rule(
            "Another host replies to a local client.",
            "",
            prefilter.into_iter().chain(is_reply).collect(),
        )
    }

    pub(super) fn hairpin_chains(&self) -> Vec<Chain> {
        let divert = self.versions().map(|version| {
            let why = "Table inet has decided that another host serves this packet.";
            rule(
                why,
                "",
                vec![is_remote(), version.match_vip(), goto(TO_CLUSTER)],
            )
        });
        let to_loopback = vec![
            Statement::SetRaw(DESTINATION_MAC, vec![0; 6]),
            Statement::Counter,
            Statement::ForwardTo(LOOPBACK_INDEX),
        ];
        vec![
            hooked(
                "loopback",
                Hook {
                    place: HookPoint::Egress(LOOPBACK.into()),
                    priority: EGRESS_PRIORITY,
                },
                "diverts packets of local clients that another host serves",
                "Every packet that this host sends to itself.",
                divert.collect(),
            ),
            chain(
                TO_CLUSTER,
                "sends a local client's packet to the cluster MAC",
                "Packets of local clients that another host serves.",
                self.requests(),
            ),
            chain(
                FROM_CLUSTER,
                "gets packets from a VIP past reverse-path checks",
                "Packets from a VIP that were sent to this host's own MAC address.",
                self.replies(),
            ),
            chain(
                TO_LOOPBACK,
                "delivers a reply to a local client through lo",
                "Replies that a local client expects.",
                vec![rule("The MAC address of lo is all zeros.", "", to_loopback)],
            ),
        ]
    }

    fn requests(&self) -> Vec<Rule> {
        let remember = |protocol| {
            let update = Statement::Update(CLIENT_PORTS.into(), Expr::ProtocolSourcePort);
            rule(
                "Expect a reply.",
                "",
                vec![Statement::Compare(Expr::L4Proto, Op::Eq, protocol), update],
            )
        };
        vec![
            remember(TCP),
            remember(UDP),
            rule(
                "Send it through the service interface.",
                "",
                self.send_to_cluster(),
            ),
        ]
    }

    /// Returns the statements that send an outgoing frame to the host that owns its slice.
    pub(super) fn send_to_cluster(&self) -> Vec<Statement> {
        // In relay mode, a frame that the macvlan interface sends to itself arrives at this host's
        // ingress chain, which relays it.
        let Indexes {
            interface, macvlan, ..
        } = self.wanted.indexes;
        vec![
            Statement::SetRaw(DESTINATION_MAC, self.wanted.cluster_mac.0.to_vec()),
            Statement::SetRaw(SOURCE_MAC, self.wanted.interface_mac.0.to_vec()),
            Statement::SetPriority(0),
            Statement::Counter,
            Statement::ForwardTo(if self.wanted.is_relay_mode() {
                macvlan
            } else {
                interface
            }),
        ]
    }

    fn replies(&self) -> Vec<Rule> {
        let mut rules = Vec::from_iter(self.reenter_reply());
        for version in self.versions() {
            let (whole, icmp_type, echo_reply) = match version.is_v4 {
                true => (UNFRAGMENTED4, Field::IcmpType, 0),
                false => (UNFRAGMENTED6, Field::Icmpv6Type, 129),
            };
            let is_echo_reply = Statement::Compare(
                Expr::Field(icmp_type),
                Op::Eq,
                Value::Named(echo_reply, "echo-reply"),
            );
            for is_expected in [
                Statement::In(Expr::ProtocolPort, CLIENT_PORTS.into()),
                is_echo_reply,
            ] {
                rules.push(rule(
                    "An expected reply. Fragments are excluded, because one of them could take a \
                     whole packet past the firewall.",
                    "",
                    vec![whole.clone(), is_expected, goto(TO_LOOPBACK)],
                ));
            }
        }
        if !self.vips4.is_empty() {
            rules.push(rule(
                "Any other IPv4 packet enters through the macvlan interface. Its tc filter passes \
                 this source MAC address.",
                "",
                vec![
                    Statement::Compare(Expr::Protocol, Op::Eq, super::fields::IP),
                    Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
                    Statement::SetMac(Field::EtherSaddr, self.shared_mac()),
                    accept(),
                ],
            ));
        }
        rules
    }
}
