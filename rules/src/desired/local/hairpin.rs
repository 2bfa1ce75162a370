//! The path between a local client and another host of the cluster.
//!
//! The kernel routes every packet for a VIP to `lo`, because the VIP is a local address. Packets
//! that `local_clients` has tagged for another host are taken off `lo` here and sent to the cluster
//! MAC, like those of any other client. This needs neither routing rules nor firewall marks.
//!
//! The replies come from a VIP, which reverse-path checks reject on the service interface. So
//! expected replies are put back on `lo`, where the host's firewall saw the request leave.
//! `vip_sources` decides about the other IPv4 packets from a VIP.

use std::time::Duration;

use super::clients::is_remote;
use super::vip_sources::VIP_SOURCE;
use crate::desired::egress::EGRESS_PRIORITY;
use crate::desired::terms::ip::{IpTerms, TCP, UDP};
use crate::desired::terms::quick::DESTINATION_MAC;
use crate::desired::{PACKET_HOST, Plan, chain, goto, hooked, is, is_in, join, jump, rule};
use crate::model::*;

pub(crate) const LOOPBACK: &str = "lo";
/// The loopback interface has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

const TO_CLUSTER: &str = "to_cluster";
pub(crate) const FROM_CLUSTER: &str = "from_cluster";
const TO_LOOPBACK: &str = "to_loopback";
/// Set of the source ports that local clients have used to reach other hosts.
const CLIENT_PORTS: &str = "local_client_ports";
const CLIENT_PORTS_MAX: u32 = 65_536;
/// How long a reply is expected after the last request. Later replies are treated like any other
/// packet from a VIP.
const CLIENT_PORTS_KEPT: Duration = Duration::from_mins(10);

/// A raw field, because nft's named fields imply a check for an Ethernet interface, which `lo`
/// fails.
const SOURCE_MAC: RawField = RawField {
    base: Base::Link,
    offset: 6,
    len: 6,
};

/// Builds a set in which rules record the source ports that expect a reply.
pub(crate) fn port_set(name: &str, comment: &str, why: &str) -> Set {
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

/// Records a local client's source port, so that other hosts' replies to it are put on `lo`.
pub(crate) fn expect_reply() -> Statement {
    Statement::Update(CLIENT_PORTS.into(), Expr::ProtocolSourcePort)
}

/// Returns the matches for the replies that local clients expect.
pub(super) fn expected_replies(version: &IpTerms) -> [Statement; 2] {
    let is_echo_reply = if version.is_v4 {
        is(Field::IcmpType, Value::Named(0, "echo-reply"))
    } else {
        is(Field::Icmpv6Type, Value::Named(129, "echo-reply"))
    };
    [is_in(Expr::ProtocolPort, CLIENT_PORTS), is_echo_reply]
}

impl Plan<'_> {
    pub(crate) fn hairpin_set(&self) -> Set {
        let why = "Ports on which local clients expect replies from other hosts.";
        port_set(
            CLIENT_PORTS,
            "source ports of local clients that other hosts serve",
            why,
        )
    }

    /// Returns the ingress rule for packets of one IP version that another host sends from a VIP to
    /// this host.
    pub(crate) fn replies_to_local_clients(&self, version: &IpTerms) -> Rule {
        let is_reply = [
            is(Expr::PacketType, PACKET_HOST),
            version.match_from_vip(),
            jump(FROM_CLUSTER),
        ];
        rule(
            "Another host replies to a local client.",
            "",
            join(self.prefilter_from_vip(version), is_reply),
        )
    }

    /// Builds the chains that take requests off `lo` and put their replies back on it.
    pub(crate) fn hairpin_chains(&self) -> Vec<Chain> {
        let divert = self.versions().map(|version| {
            let why = "Table inet has decided that another host serves this packet.";
            rule(
                why,
                "",
                vec![is_remote(), version.match_vip(), goto(TO_CLUSTER)],
            )
        });
        let mut loopback = self.admitted_loopback_rules();
        loopback.extend(self.notify_loopback_rule());
        loopback.extend(divert);

        let to_loopback = vec![
            Statement::SetRaw(DESTINATION_MAC, vec![0; 6]),
            Statement::Counter,
            Statement::ForwardTo(LOOPBACK_INDEX),
        ];

        let mut chains = vec![
            hooked(
                "loopback",
                HookPoint::Egress(LOOPBACK.into()).with_priority(EGRESS_PRIORITY),
                "diverts packets of local clients that another host serves",
                "Every packet that this host sends to itself.",
                loopback,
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
        ];
        chains.extend(self.vip_source_chains());
        chains
    }

    fn requests(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for protocol in [TCP, UDP] {
            rules.push(rule(
                "Expect a reply.",
                "",
                vec![is(Expr::L4Proto, protocol), expect_reply()],
            ));
        }

        rules.push(rule(
            "Send it through the service interface.",
            "",
            self.send_to_cluster(),
        ));
        rules
    }

    /// Returns the statements that send an outgoing frame to the host that owns its slice.
    pub(crate) fn send_to_cluster(&self) -> Vec<Statement> {
        // In relay mode, a frame that the macvlan interface sends to itself arrives at this host's
        // ingress chain, which relays it.
        let interface = if self.wanted.is_relay_mode() {
            self.wanted.indexes.macvlan
        } else {
            self.wanted.indexes.interface
        };

        vec![
            Statement::SetRaw(DESTINATION_MAC, self.wanted.cluster_mac.0.to_vec()),
            Statement::SetRaw(SOURCE_MAC, self.wanted.interface_mac.0.to_vec()),
            Statement::SetPriority(0),
            Statement::Counter,
            Statement::ForwardTo(interface),
        ]
    }

    fn replies(&self) -> Vec<Rule> {
        let mut rules = Vec::from_iter(self.reenter_reply());
        for version in self.versions() {
            for is_expected in expected_replies(&version) {
                rules.push(rule(
                    "An expected reply. Fragments are excluded, because one of them could take a \
                     whole packet past the firewall.",
                    "",
                    vec![version.unfragmented.clone(), is_expected, goto(TO_LOOPBACK)],
                ));
            }
        }

        if !self.vips4.is_empty() {
            rules.push(rule(
                "Any other IPv4 packet can enter only through the macvlan interface.",
                "",
                vec![
                    is(Expr::Protocol, crate::desired::terms::fields::IP),
                    goto(VIP_SOURCE),
                ],
            ));
        }
        rules
    }
}
