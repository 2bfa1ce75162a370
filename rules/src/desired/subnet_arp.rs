//! Lets a host resolve neighbours in the subnet of a VIP when it has no address of its own there.
//!
//! The kernel would send the ARP request from an address in another subnet, and many routers ignore
//! such requests. These rules make it come from the VIP and the cluster MAC. The reply then reaches
//! every host, and each one learns from it.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Plan, VIPS4, accept, is, is_in, rule};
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
            Expr::Masked32(field, self.mask),
            op,
            Value::Raw(self.network.to_be_bytes().into()),
        )
    }
}

fn is_operation(operation: u8) -> Statement {
    is(OPERATION, Value::Raw(vec![0, operation]))
}

impl Plan<'_> {
    /// Returns the subnets of the IPv4 VIPs that have a prefix length, longest prefix first, each
    /// with one of its VIPs.
    fn subnets(&self) -> impl Iterator<Item = (Subnet, [u8; 4])> {
        let mut subnets = BTreeMap::new();
        for (vip, length) in &self.wanted.prefixes {
            let IpAddr::V4(vip) = vip else { continue };
            let mask = !u32::MAX.checked_shr((*length).into()).unwrap_or(0);
            let network = vip.to_bits() & mask;
            subnets.insert(Subnet { mask, network }, vip.octets());
        }
        subnets.into_iter().rev()
    }

    /// Returns the rules for the ARP table's output chain that rewrite the sender of the kernel's
    /// requests.
    pub(super) fn subnet_arp_requests(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (subnet, vip) in self.subnets() {
            rules.push(self.request_from_vip(
                "Neighbours may ignore a request from outside their subnet.",
                subnet.compare(SENDER, Op::Ne),
                subnet,
                vip,
            ));
            rules.push(self.request_from_vip(
                "The kernel has chosen a VIP as the sender, but with this host's own MAC \
                 address.",
                is_in(Field::ArpSaddrIp, VIPS4),
                subnet,
                vip,
            ));
        }
        rules
    }

    /// Builds the rule that makes a request into `subnet` come from `vip`, if `sender` matches.
    fn request_from_vip(&self, why: &str, sender: Statement, subnet: Subnet, vip: [u8; 4]) -> Rule {
        let statements = vec![
            is(Expr::OutputName, Value::Name(self.wanted.interface.clone())),
            is_operation(REQUEST),
            subnet.compare(TARGET, Op::Eq),
            sender,
            Statement::SetMac(Field::ArpSaddrEther, self.shared_mac()),
            Statement::SetRaw(SENDER, vip.into()),
            accept(),
        ];
        rule(why, "send the ARP request from the VIP", statements)
    }

    /// Returns the ingress rules that deliver the replies to the service interface, whose neighbour
    /// table needs them.
    pub(super) fn subnet_arp_replies(&self) -> Vec<Rule> {
        let rules = self.subnets().map(|(subnet, _)| {
            rule(
                "Every host learns from an ARP reply to a VIP. The target is cleared so that \
                 table arp accepts it.",
                "ARP reply to a VIP",
                vec![
                    is_in(Field::ArpDaddrIp, VIPS4),
                    is_operation(REPLY),
                    subnet.compare(SENDER, Op::Eq),
                    Statement::SetRaw(TARGET, vec![0; 4]),
                    Statement::SetMac(Field::EtherDaddr, self.wanted.interface_mac),
                    Statement::SetPacketTypeHost,
                    accept(),
                ],
            )
        });
        rules.collect()
    }
}
