//! Lets a host resolve neighbours in the subnet of a VIP when it has no address of its own there.
//!
//! The kernel would send the ARP request from an address in another subnet, and many routers ignore
//! such requests. These rules make it come from the VIP and the cluster MAC. The reply then reaches
//! every host, and each one learns from it.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Plan, VIPS4, accept, rule};
use crate::model::*;

/// Fields of an ARP packet for Ethernet and IPv4 (RFC 826).
const OPERATION: RawField = RawField {
    base: Base::Network,
    offset: 6,
    len: 2,
};
const SENDER: RawField = RawField {
    base: Base::Network,
    offset: 14,
    len: 4,
};
const TARGET: RawField = RawField {
    base: Base::Network,
    offset: 24,
    len: 4,
};
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Subnet {
    mask: u32,
    network: u32,
}

impl Subnet {
    fn compare(self, field: RawField, op: Op) -> Statement {
        Statement::Compare(
            Expr::Bits4(field, self.mask),
            op,
            Value::Raw(self.network.to_be_bytes().into()),
        )
    }
}

fn is_operation(operation: u8) -> Statement {
    Statement::Compare(Expr::Raw(OPERATION), Op::Eq, Value::Raw(vec![0, operation]))
}

impl Plan<'_> {
    /// Returns the subnets of the IPv4 VIPs that have a prefix length, longest prefix first, each
    /// with one of its VIPs.
    fn subnets(&self) -> impl Iterator<Item = (Subnet, [u8; 4])> {
        let subnet = |(vip, length): (&IpAddr, &u8)| {
            let IpAddr::V4(vip) = vip else { return None };
            let mask = !u32::MAX.checked_shr((*length).into()).unwrap_or(0);
            Some((
                Subnet {
                    mask,
                    network: vip.to_bits() & mask,
                },
                vip.octets(),
            ))
        };
        self.wanted
            .prefixes
            .iter()
            .filter_map(subnet)
            .collect::<BTreeMap<_, _>>()
            .into_iter()
            .rev()
    }

    /// Returns the rules for the ARP table's output chain that rewrite the sender of the kernel's
    /// requests.
    pub(super) fn subnet_arp_requests(&self) -> Vec<Rule> {
        let rules = |(subnet, vip): (Subnet, [u8; 4])| {
            let rewrite = |why, sender| {
                let statements = vec![
                    Statement::Compare(
                        Expr::OutputName,
                        Op::Eq,
                        Value::Name(self.wanted.interface.clone()),
                    ),
                    is_operation(REQUEST),
                    subnet.compare(TARGET, Op::Eq),
                    sender,
                    Statement::SetMac(Field::ArpSaddrEther, self.shared_mac()),
                    Statement::SetRaw(SENDER, vip.into()),
                    accept(),
                ];
                rule(why, "send the ARP request from the VIP", statements)
            };
            [
                rewrite(
                    "Neighbours may ignore a request from outside their subnet.",
                    subnet.compare(SENDER, Op::Ne),
                ),
                rewrite(
                    "The kernel has chosen a VIP as the sender, but with this host's own MAC \
                     address.",
                    Statement::In(Expr::Field(Field::ArpSaddrIp), VIPS4.into()),
                ),
            ]
        };
        self.subnets().flat_map(rules).collect()
    }

    /// Returns the ingress rules that deliver the replies to the service interface, whose neighbour
    /// table needs them.
    pub(super) fn subnet_arp_replies(&self) -> Vec<Rule> {
        let deliver = |(subnet, _): (Subnet, _)| {
            rule(
                "Every host learns from an ARP reply to a VIP. The target is cleared so that \
                 table arp accepts it.",
                "ARP reply to a VIP",
                vec![
                    Statement::In(Expr::Field(Field::ArpDaddrIp), VIPS4.into()),
                    is_operation(REPLY),
                    subnet.compare(SENDER, Op::Eq),
                    Statement::SetRaw(TARGET, vec![0; 4]),
                    Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
                    Statement::SetPacketTypeHost,
                    accept(),
                ],
            )
        };
        self.subnets().map(deliver).collect()
    }
}
