//! Lets packets from a VIP on another host through to a guest only if they are replies.
//!
//! `hairpin` moves these packets from the service interface to the macvlan interface or to `lo`, so
//! the host's firewall rules for the service interface do not match them.
//!
//! Conntrack recognises a reply. Requests that it does not track are recorded in two sets instead,
//! because a rule that needs conntrack would activate it for all of the host's traffic.

use super::guests::is_internal;
use super::hairpin::{LOOPBACK, port_set};
use crate::desired::routed::OTHER_MACHINE;
use crate::desired::terms::ip::{V4, V6};
use crate::desired::{Plan, accept, chain, drop, goto, is, is_in, is_not, join, rule};
use crate::model::*;

/// Chain that records a guest's request.
pub(crate) const EXPECT_REPLY: &str = "guest_expects_reply";
const REPLY: &str = "guest_reply";
const GUEST_ADDRESSES: &str = "guest_addresses";
const GUEST_PORTS: &str = "guest_ports";

impl Plan<'_> {
    pub(crate) fn guest_reply_sets(&self) -> Vec<Set> {
        if !self.forwards_guests() {
            return Vec::new();
        }

        let why = "Guests that have sent untracked packets to another host.";
        let addresses = Set {
            key: KeyType::Ipv4,
            ..port_set(GUEST_ADDRESSES, "guests that expect untracked replies", why)
        };

        let why = "The same, with their source ports.";
        let ports = Set {
            key: KeyType::Ipv4Port,
            ..port_set(
                GUEST_PORTS,
                "ports on which guests expect untracked replies",
                why,
            )
        };
        vec![addresses, ports]
    }

    /// Returns the rules of the forward hook that select the packets that `hairpin` has moved.
    pub(crate) fn check_guest_replies(&self) -> Vec<Rule> {
        let from_loopback = is(Expr::InputName, Value::Name(LOOPBACK.into()));
        let mut rules = Vec::new();

        if self.forwards_guests() {
            let from_macvlan = is(Expr::InputName, self.macvlan_name());
            for from_interface in [from_macvlan, from_loopback.clone()] {
                let check = [from_interface, V4.match_from_vip(), goto(REPLY)];
                rules.push(rule(
                    "From a VIP on another host.",
                    "",
                    join(self.prefilter_from_vip(&V4), check),
                ));
            }
        }

        if !self.vips6.is_empty() {
            let refuse = [
                from_loopback,
                V6.match_from_vip(),
                Statement::Counter,
                drop(),
            ];
            rules.push(rule(
                "A guest's IPv6 packets stay on this host, so this cannot be a reply.",
                "guard: not a reply to a guest",
                join(self.prefilter_from_vip(&V6), refuse),
            ));
        }
        rules
    }

    /// Returns the rule for the packets that `vip_sources` has tagged as possible replies to a guest.
    /// It must follow NAT, which gives a reply its guest's address.
    pub(crate) fn refuse_reply_to_host(&self) -> Rule {
        rule(
            "It is from an unknown sender, and would not be forwarded.",
            "guard: not a reply to a guest",
            vec![
                is(Expr::InputName, self.macvlan_name()),
                is_not(Expr::DestinationType, OTHER_MACHINE),
                Statement::Counter,
                drop(),
            ],
        )
    }

    pub(crate) fn expect_reply_chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.tracks_guest_connections() {
            let is_tracked = Statement::HasLabel(Label::ServedElsewhere);
            rules.push(rule(
                "Conntrack has recorded it.",
                "",
                vec![is_tracked, accept()],
            ));
        }

        let record = Statement::Update(GUEST_ADDRESSES.into(), Field::IpSaddr.into());
        rules.push(rule("For replies without ports.", "", vec![record]));
        for port in [Field::TcpSport, Field::UdpSport] {
            let source = Expr::FieldPair(Field::IpSaddr, port);
            let record = Statement::Update(GUEST_PORTS.into(), source);
            rules.push(rule("For replies with ports.", "", vec![record]));
        }

        chain(
            EXPECT_REPLY,
            "records the untracked requests of guests",
            "Packets from guests to another host.",
            rules,
        )
    }

    pub(crate) fn guest_reply_chain(&self) -> Chain {
        let mut rules = Vec::new();
        if self.tracks_guest_connections() {
            rules.push(accept_for_guest(
                "Conntrack knows the connection.",
                vec![Statement::CtEstablished],
            ));
        }

        let why = "A reply to an untracked request.";
        rules.push(accept_for_guest(
            why,
            vec![Statement::TcpNotSyn, to_recorded(Field::TcpDport)],
        ));
        rules.push(accept_for_guest(why, vec![to_recorded(Field::UdpDport)]));

        for has_no_ports in [
            is_not(Expr::Ip4FragmentOffset, Value::Zero),
            is(Field::IcmpType, Value::Named(0, "echo-reply")),
            is(Field::IcmpType, Value::Named(3, "destination-unreachable")),
        ] {
            let matching = vec![is_in(Field::IpDaddr, GUEST_ADDRESSES), has_no_ports];
            rules.push(accept_for_guest("The same without ports.", matching));
        }

        rules.push(rule(
            "Anything else would bypass the firewall's rules for the service interface.",
            "guard: not a reply to a guest",
            vec![Statement::Counter, drop()],
        ));

        chain(
            REPLY,
            "forwards only replies to guests",
            "Packets from a VIP on another host.",
            rules,
        )
    }
}

fn to_recorded(port: Field) -> Statement {
    is_in(Expr::FieldPair(Field::IpDaddr, port), GUEST_PORTS)
}

fn accept_for_guest(why: &str, matching: Vec<Statement>) -> Rule {
    rule(
        why,
        "",
        join(matching, [is_internal(Expr::OutputName), accept()]),
    )
}
