//! Relay mode: hands the packets of the relay test to the agent.
//!
//! The hosts send each other packets from a made-up client, to find out whether the network would
//! drop relayed ones. Like delivery probes, these have a padding IP option and take the slow path.
//! They leave it through the macvlan interface, where the agent can listen without a tap that every
//! client packet would have to pass.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::chains::from_peer;
use crate::desired::terms::ip::IpTerms;
use crate::desired::{Plan, accept, drop, is, is_not, rule};
use crate::model::*;

/// IPv4 source address of test packets. It is reserved, and is not assigned to any machine (RFC
/// 7600).
pub const TEST_CLIENT4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
/// IPv6 source address of test packets, from the discard prefix (RFC 6666).
pub const TEST_CLIENT6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 8);

impl Plan<'_> {
    /// Returns the rules for test packets of one IP version.
    pub(crate) fn relay_test_rules(&self, version: &IpTerms) -> Vec<Rule> {
        if !self.wanted.is_relay_mode() {
            return Vec::new();
        }

        let client = version.pick([Value::Ipv4(TEST_CLIENT4), Value::Ipv6(TEST_CLIENT6)]);
        // Routers without an IPv4 address send real ICMP errors from the test client's address.
        let is_test = vec![
            is(version.saddr, client),
            is_not(Expr::L4Proto, version.icmp.clone()),
        ];
        let to_agent = vec![
            from_peer(),
            Statement::SetMac(Field::EtherDaddr, self.shared_mac()),
            accept(),
        ];

        vec![
            rule(
                "A test packet from another host. The agent reads it on the macvlan interface, \
                 where it is then dropped.",
                "relay test",
                [is_test.clone(), to_agent].concat(),
            ),
            rule(
                "A test packet that a router has delivered. No server may reply to it.",
                "",
                [is_test, vec![drop()]].concat(),
            ),
        ]
    }
}
