//! Gives every host the DNS NOTIFY messages (RFC 1996) that are sent to a VIP over UDP. Each host is
//! a secondary of its own, and one that misses the message serves the old zone until its next refresh.
//!
//! These rules run before the slice lookup, and a message that they do not accept goes on to it. The
//! slice's owner therefore still gets a message that is fragmented or above the rate limit. Only the
//! Ethernet header is rewritten, so access lists and TSIG see what the primary has sent.
//!
//! A duplicate only makes a secondary check the serial again.
//!
//! In relay mode, the receiver broadcasts the frame, which needs no list of hosts. A receiver
//! without a lease also relays it to the owner. The comparison of hosts ignores the replies in
//! other hosts' slices, but with `track: sessions`, an answered message counts as a session in the
//! primary's slice.

use super::local::hairpin::expect_reply;
use super::nameservers::{HEADER_LEN, Opcode, is_for_nameserver, is_request, quotes_request};
use super::relay::chains::{back, from_peer};
use super::relay::maps::BROADCAST;
use super::terms::ip::IpTerms;
use super::terms::quick::set_macs;
use super::{
    DELIVERED, PACKET_HOST, PACKET_OTHER, Plan, accept, chain, drop, goto, is, join, jump, rule,
};
use crate::model::*;

/// How many NOTIFY messages per second and IP version reach every host. Each host replies, so
/// without a limit a forged source would get several replies for every packet. BIND sends 20.
pub const NOTIFY_RATE: u32 = 100;
/// How many may arrive at once. NSD and PowerDNS do not pace their messages when many zones change,
/// and the reply of the slice's owner ends their retries, so the other hosts get no second chance.
pub const NOTIFY_BURST: u32 = 10_000;
const NOTIFY_LIMIT: Statement = Statement::Limit {
    per_second: NOTIFY_RATE,
    burst: NOTIFY_BURST,
};

const NOTIFY: &str = "notify";
const NOTIFY_ALL: &str = "notify-all";
const NOTIFY_LOCAL: &str = "notify-local";

const LOOPBACK_MAC: MacAddr = MacAddr([0; 6]);

impl Plan<'_> {
    /// Returns the ingress rule that runs before the slice lookup.
    pub(super) fn notify_ingress_rule(&self) -> Option<Rule> {
        self.jump_if_notify(NOTIFY)
    }

    /// Returns the first rule for the packets that this host sends to itself.
    pub(super) fn notify_loopback_rule(&self) -> Option<Rule> {
        self.jump_if_notify(NOTIFY_LOCAL)
    }

    pub(super) fn notify_chains(&self) -> Vec<Chain> {
        if !self.has_nameservers() {
            return Vec::new();
        }

        vec![
            chain(
                NOTIFY,
                "selects the DNS NOTIFY messages that every host gets",
                "Packets that look like a DNS NOTIFY. Those that return go to their slice's owner.",
                self.select_notify(),
            ),
            chain(
                NOTIFY_ALL,
                "accepts a DNS NOTIFY in any slice",
                "DNS NOTIFY messages within the rate limit.",
                self.accept_notify(),
            ),
            chain(
                NOTIFY_LOCAL,
                "copies a local primary's DNS NOTIFY to the other hosts",
                "Packets from this host to itself that look like a DNS NOTIFY.",
                self.copy_local_notify(),
            ),
        ]
    }

    /// This is all that a query pays for. It fails the first comparison, which the kernel does
    /// inline.
    fn jump_if_notify(&self, chain: &str) -> Option<Rule> {
        let is_notify = is_request(Opcode::Notify, Base::Transport, HEADER_LEN);
        let statements = join(is_notify, [jump(chain)]);
        let why = "In a DNS header, these bytes mean a NOTIFY request with one question.";
        self.has_nameservers()
            .then(|| rule(why, "may be a DNS NOTIFY", statements))
    }

    fn select_notify(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if self.wanted.is_relay_mode() {
            rules.push(rule(
                "The host that has received it wants only the owner to get it.",
                "",
                vec![is(Expr::PacketType, PACKET_HOST), from_peer(), back()],
            ));
        }

        for version in self.nameserver_versions() {
            let within_limit = [NOTIFY_LIMIT, Statement::Counter, goto(NOTIFY_ALL)];
            rules.push(rule(
                "Every host replies, so the rate is limited.",
                "DNS NOTIFY for every host",
                join(is_for_nameserver(&version), within_limit),
            ));
        }
        rules
    }

    fn accept_notify(&self) -> Vec<Rule> {
        let mut rules = self.broadcast_notify();

        // A counter in this rule would add the message to a service's accepted packets, and a
        // drained host would seem to have clients.
        rules.push(rule(
            "Only while the lease is valid.",
            "",
            vec![self.has_lease(), goto(DELIVERED)],
        ));
        rules
    }

    /// Returns the rules with which the receiver does the switch's job in relay mode. No host relays
    /// a broadcast frame, so the copy cannot loop.
    fn broadcast_notify(&self) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        // A guest's packet arrives as one for another machine.
        let rules = [PACKET_HOST, PACKET_OTHER].map(|packet_type| {
            rule(
                "No other host has received it.",
                "copy to all hosts",
                vec![
                    is(Expr::PacketType, packet_type),
                    Statement::SetMac(Field::EtherDaddr, BROADCAST),
                    Statement::SetMac(Field::EtherSaddr, self.wanted.interface_mac),
                    Statement::DuplicateToIngress,
                ],
            )
        });
        rules.into()
    }

    fn copy_local_notify(&self) -> Vec<Rule> {
        let all_hosts = if self.wanted.is_relay_mode() {
            BROADCAST
        } else {
            self.wanted.cluster_mac
        };

        let mut rules = Vec::new();
        for version in self.nameserver_versions() {
            rules.push(rule(
                "The other hosts could not reply to a VIP.",
                "",
                vec![version.match_from_vip(), back()],
            ));

            let copy = [
                self.has_lease(),
                NOTIFY_LIMIT,
                expect_reply(),
                Statement::SetPriority(0),
                set_macs(all_hosts, self.wanted.interface_mac),
                Statement::Counter,
                Statement::DuplicateTo(self.wanted.indexes.interface),
                set_macs(LOOPBACK_MAC, LOOPBACK_MAC),
                accept(),
            ];
            rules.push(rule(
                "Send a copy through the service interface, and keep the original on this host.",
                "copy to all hosts",
                join(is_for_nameserver(&version), copy),
            ));
        }
        rules
    }
}

/// Returns the rule that keeps a host without a running nameserver silent. Its error would reach the
/// primary before the other hosts' replies.
pub(super) fn drop_error_about_notify(version: &IpTerms) -> Rule {
    let from_vip = [version.match_from_vip(), Statement::Counter, drop()];
    rule(
        "An ICMP error that quotes a DNS NOTIFY. The other hosts may have accepted it.",
        "port unreachable for a DNS NOTIFY",
        join(quotes_request(Opcode::Notify, version), from_vip),
    )
}
