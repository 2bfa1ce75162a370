//! Keeps local clients and guests away from the local server of a service with `cut_connections`,
//! unless this host is the active one and its agent is running. That server would otherwise be a
//! second writer.
//!
//! Most of their packets go to the active host instead. This module drops those that cannot, such
//! as the packets of a host that has lost its own address, which come from the VIP. Health checks
//! come from there too, and must pass.

use super::clients::{LOCAL_PRIORITY, health_checks, is_agent, is_remote, tag_remote_rule};
use super::hairpin::port_set;
use crate::desired::relay::chains::back;
use crate::desired::terms::ip::ICMP;
use crate::desired::{IPPROTO_ICMPV6, Plan, accept, chain, drop, goto, is, is_in, jump, rule};
use crate::model::*;

/// UDP port of a VIP to which the agent sends a packet with each renewal of the lease. It is the
/// discard port.
pub const ALIVE_PORT: u16 = 9;

/// Chain for packets that are served locally only while the agent is renewing the lease.
pub(crate) const SERVED_WHILE_ALIVE: &str = "answered_awake";
/// Set that contains [`LOCAL_PRIORITY`] while the agent renews the lease.
const AGENT_ALIVE: &str = "agent_alive";
/// Set of the source ports of health checks. It stands in for conntrack, which such a service need
/// not use.
const CHECK_PORTS: &str = "check_ports";
const FROM_VIP: &str = "from_vip";
const SINGLE_WRITER: &str = "single_writer";
const CHOOSE_WRITER: &str = "choose_writer";

impl Plan<'_> {
    fn has_single_writer(&self) -> bool {
        self.all().any(|service| service.cut)
    }

    /// Returns the verdict for an untagged packet that no other host can serve. It is accepted,
    /// unless the single-writer chain drops it.
    pub(crate) fn local_verdict(&self) -> Statement {
        if self.has_single_writer() {
            goto(SINGLE_WRITER)
        } else {
            accept()
        }
    }

    /// Returns the verdict for a packet that this host sends from a VIP to a VIP.
    pub(crate) fn vip_source_verdict(&self) -> Statement {
        if self.has_single_writer() {
            goto(FROM_VIP)
        } else {
            accept()
        }
    }

    /// Returns the rule that records the agent's signal. Health checks do not count, because they
    /// continue while the agent has no lease.
    pub(crate) fn alive_signal_rule(&self) -> Option<Rule> {
        let record = vec![
            is_agent(),
            is(Field::UdpDport, Value::Number2(ALIVE_PORT)),
            Statement::Update(AGENT_ALIVE.into(), Expr::Priority),
            accept(),
        ];
        let why = "The agent sends such a packet with each renewal of the lease.";
        self.has_single_writer().then(|| rule(why, "", record))
    }

    pub(crate) fn single_writer_sets(&self) -> Vec<Set> {
        if !self.has_single_writer() {
            return Vec::new();
        }

        let alive = Set {
            name: AGENT_ALIVE.into(),
            key: KeyType::Priority,
            size: Some(1),
            timeout: Timeout::All(self.wanted.longest_lease),
            data: None,
            filled: ElementSource::ByPackets,
            comment: "whether the agent renews the lease".into(),
            why: "Has an element for as long as the agent renews the lease.".into(),
            elements: Vec::new(),
        };

        let why = "Ports of a VIP on which health checks expect replies.";
        vec![
            alive,
            port_set(CHECK_PORTS, "source ports of health checks", why),
        ]
    }

    /// Builds the chains that keep clients from an inactive local server. [`CHOOSE_WRITER`] tags a
    /// packet as remote, in its priority, unless this host may serve it. [`SINGLE_WRITER`] then
    /// drops the tagged packets.
    pub(crate) fn single_writer_chains(&self) -> Vec<Chain> {
        if !self.has_single_writer() {
            return Vec::new();
        }

        // A lookup takes its key from the packet, so the priority is first set to the element that
        // the agent keeps refreshing.
        let is_alive = vec![
            Statement::SetPriority(LOCAL_PRIORITY),
            is_in(Expr::Priority, AGENT_ALIVE),
            back(),
        ];
        let unserved = vec![is_remote(), Statement::Counter, drop()];

        vec![
            chain(
                SERVED_WHILE_ALIVE,
                "served by this host while its agent is running",
                "Without its agent, this host must not become a second writer.",
                vec![
                    rule("The agent renews the lease.", "", is_alive),
                    tag_remote_rule(),
                ],
            ),
            chain(
                FROM_VIP,
                "tells health checks from local clients",
                "Packets from a VIP to a VIP.",
                vip_source_rules(),
            ),
            chain(
                SINGLE_WRITER,
                "drops packets for a single-writer service that is not active here",
                "Packets of local clients and guests that cannot be sent to another host.",
                vec![
                    rule("Find the service.", "", vec![jump(CHOOSE_WRITER)]),
                    rule(
                        "The server here would be a second writer.",
                        "served by another host",
                        unserved,
                    ),
                ],
            ),
            chain(
                CHOOSE_WRITER,
                "tags the packets of single-writer services that another host serves",
                "The local servers of all other services may answer.",
                self.choose_host(|service| service.cut),
            ),
        ]
    }
}

/// Returns the rules for packets from a VIP to a VIP, which let ICMP and health checks pass. A
/// check's source port is recorded, because replies and packets sent after its socket has closed
/// can only be recognised by that port.
fn vip_source_rules() -> Vec<Rule> {
    let mut rules = Vec::new();
    for protocol in [ICMP, IPPROTO_ICMPV6] {
        let is_icmp = is(Expr::L4Proto, protocol);
        rules.push(rule(
            "ICMP reaches no server, and UDP checks need its errors.",
            "",
            vec![is_icmp, accept()],
        ));
    }

    for is_check in health_checks() {
        let remember = Statement::Update(CHECK_PORTS.into(), Expr::ProtocolSourcePort);
        rules.push(rule(
            "A health check.",
            "health checks",
            vec![is_check, remember, accept()],
        ));
    }

    let is_closing = vec![
        Statement::TcpNotSyn,
        is_in(Expr::ProtocolSourcePort, CHECK_PORTS),
        accept(),
    ];
    rules.extend([
        rule(
            "A reply to a health check.",
            "",
            vec![is_in(Expr::ProtocolPort, CHECK_PORTS), accept()],
        ),
        rule("A health check that has closed its socket.", "", is_closing),
        rule(
            "Any other program is a client.",
            "",
            vec![goto(SINGLE_WRITER)],
        ),
    ]);
    rules
}
