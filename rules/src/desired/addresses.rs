//! Services that receive all traffic for some of the VIPs. Like `default`, which covers all VIPs,
//! they need no per-port elements.

use super::{Plan, Service, chain, fields::*, goto, rule};
use crate::model::*;

impl Service {
    /// Whether the service receives all traffic for its addresses, regardless of protocol and port.
    pub fn matches_all_ports(&self) -> bool {
        self.ports.as_ref().is_some_and(Vec::is_empty)
    }

    fn address_chain(&self) -> String {
        self.object_name("address")
    }
}

impl Plan<'_> {
    fn whole_addresses(&self) -> impl Iterator<Item = &Service> {
        self.by_port().filter(|service| service.matches_all_ports())
    }

    /// Returns the rules that run before the first lookup.
    pub(super) fn addresses_first(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.whole_addresses() {
            for (is_ip4, protocol) in [(true, IP), (false, IP6)] {
                let Some(is_for) = self.match_service_vip(service, is_ip4) else {
                    continue;
                };
                let is_this = Statement::Compare(Expr::Protocol, Op::Eq, protocol);
                rules.push(rule(
                    "A service that has all ports of its VIPs.",
                    "select the service by VIP",
                    vec![is_for, is_this, goto(&service.address_chain())],
                ));
            }
        }
        rules
    }

    pub(super) fn address_chains(&self) -> Vec<Chain> {
        let versions = [
            (self.vips4.is_empty(), UNFRAGMENTED4),
            (self.vips6.is_empty(), UNFRAGMENTED6),
        ]
        .into_iter();
        let whole = versions
            .filter(|(is_absent, _)| !is_absent)
            .map(|(_, whole)| whole);
        let errors: Vec<_> = self
            .icmp_errors()
            .into_iter()
            .zip(whole)
            .map(|(error, whole)| vec![error, whole])
            .collect();
        let chain = |service: &Service| {
            let error = |error: &Vec<Statement>| {
                let to = [error.clone(), vec![goto(&service.errors_chain())]].concat();
                rule(
                    "An ICMP error can come from any router, so the quoted packet identifies the \
                     client.",
                    "",
                    to,
                )
            };
            let mut rules: Vec<Rule> = errors.iter().map(error).collect();
            rules.push(rule(
                "Hash all other packets by their source address.",
                "",
                vec![goto(&service.chain())],
            ));
            chain(
                &service.address_chain(),
                "everything for some addresses",
                "All packets for the service's VIPs.",
                rules,
            )
        };
        self.whole_addresses().map(chain).collect()
    }
}
