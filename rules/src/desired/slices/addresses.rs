//! Services that receive all traffic for some of the VIPs. Like `default`, which covers all VIPs,
//! they need no per-port elements.

use crate::desired::{Plan, Service, chain, goto, rule};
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
        self.services_with_ports()
            .filter(|service| service.matches_all_ports())
    }

    /// Returns the rules that run before the first lookup.
    pub(crate) fn addresses_first(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.whole_addresses() {
            for version in self.versions() {
                let Some(to_vip) = self.match_service_vip(service, &version) else {
                    continue;
                };
                rules.push(rule(
                    "A service that has all ports of its VIPs.",
                    "select the service by VIP",
                    vec![
                        to_vip,
                        version.match_protocol(),
                        goto(&service.address_chain()),
                    ],
                ));
            }
        }
        rules
    }

    pub(crate) fn address_chains(&self) -> Vec<Chain> {
        self.whole_addresses()
            .map(|service| self.address_chain(service))
            .collect()
    }

    fn address_chain(&self, service: &Service) -> Chain {
        let mut rules = Vec::new();
        for version in self.versions() {
            rules.push(rule(
                "An ICMP error can come from any router, so the quoted packet identifies the \
                 client.",
                "",
                vec![
                    version.match_icmp_error(),
                    version.unfragmented,
                    goto(&service.errors_chain()),
                ],
            ));
        }
        rules.push(rule(
            "Hash all other packets by their source address.",
            "",
            vec![goto(&service.chain())],
        ));

        chain(
            &service.address_chain(),
            "packets of a service that has all ports of its VIPs",
            "All packets for the service's VIPs.",
            rules,
        )
    }
}
