//! Lets local clients receive the UDP replies of a service that another program forwards.
//!
//! With direct server return, those come from a VIP, and from a machine that the agent does not know.
//! The requests never reach `hairpin`, so their ports are recorded in the inet table instead.
//! `vip_sources` cannot see that set, and tags the packets, which are then checked here.
//!
//! A host without such a service has none of these rules.

use super::clients::is_remote;
use super::guests::LAST;
use super::hairpin::port_set;
use crate::desired::terms::ip::UDP;
use crate::desired::{Plan, Service, accept, drop, hooked, is, is_in, rule};
use crate::model::*;

const CLIENT_PORTS: &str = "forwarded_client_ports";

impl Plan<'_> {
    pub(super) fn expects_forwarded_replies(&self) -> bool {
        let forwards_udp = |service: &Service| service.forwarded && has_udp(service);
        !self.vips4.is_empty() && self.all().any(forwards_udp)
    }

    pub(crate) fn forwarded_reply_set(&self) -> Option<Set> {
        self.expects_forwarded_replies().then(|| {
            port_set(
                CLIENT_PORTS,
                "source ports of local clients that another program may forward",
                "Ports on which local clients expect replies from unknown servers.",
            )
        })
    }

    /// Returns the rule that records a local client's request.
    pub(super) fn expect_forwarded_reply(&self) -> Option<Rule> {
        let why = "Another program may forward it to a server that replies directly.";
        let record = vec![
            is(Expr::L4Proto, UDP),
            Statement::Update(CLIENT_PORTS.into(), Expr::ProtocolSourcePort),
        ];
        self.expects_forwarded_replies()
            .then(|| rule(why, "", record))
    }

    /// Returns the rule that accepts a tagged packet if it is such a reply.
    pub(super) fn accept_forwarded_reply(&self) -> Option<Rule> {
        let why = "A reply to a local client of a forwarded service.";
        let untag = vec![
            is_remote(),
            is(Expr::InputName, self.macvlan_name()),
            is_in(Expr::ProtocolPort, CLIENT_PORTS),
            Statement::SetPriority(0),
            accept(),
        ];
        self.expects_forwarded_replies()
            .then(|| rule(why, "", untag))
    }

    /// Builds the chain for the tagged packets, unless `guests` has one.
    pub(crate) fn forwarded_reply_chain(&self) -> Option<Chain> {
        if self.forwards_guests() {
            return None;
        }

        let accept_reply = self.accept_forwarded_reply()?;
        let refuse = rule(
            "Anything else would bypass the firewall's rules for the service interface.",
            "guard: not a reply to a local client",
            vec![
                is_remote(),
                is(Expr::InputName, self.macvlan_name()),
                Statement::Counter,
                drop(),
            ],
        );

        Some(hooked(
            "forwarded_replies",
            HookPoint::Prerouting.with_priority(LAST),
            "accepts only replies from an unknown sender with a VIP",
            "After NAT, and directly before routing.",
            vec![accept_reply, refuse],
        ))
    }
}

fn has_udp(service: &Service) -> bool {
    let mut listed = service.listed_ports();
    service.ports.is_none()
        || service.matches_all_ports()
        || listed.any(|(protocol, _)| protocol == Protocol::Udp)
}
