//! Limits forwarding that only the agent has switched on to the cluster's own flows.
//!
//! NAT needs the kernel to forward from the clients' and the real servers' interfaces. Without these
//! rules, any neighbour could then use the host as a router.
//!
//! The chain must outlast a crash, but must not block the operator's forwarding when a saved
//! ruleset is loaded at boot. Its rule `meta length != 0 accept` therefore overwrites the length in
//! a way that nft does not list, and matches only once nft has loaded it from text.

use std::collections::BTreeSet;

use super::terms::ip::{V4, V6};
use super::{Forwarding, Plan, accept, drop, hooked, is, is_in, is_not, join, rule};
use crate::model::*;

/// Just after IPVS has translated a reply, which it does at 100.
const AFTER_IPVS: i32 = 101;
/// `RTN_LOCAL` (linux/rtnetlink.h).
const OWN_ADDRESS: Value = Value::Named4(2, "local");

/// Where forwarding is limited to the cluster's own flows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardingGuard {
    /// The interfaces that forward only because an agent has switched that on.
    pub interfaces: BTreeSet<GuardedInterface>,
    /// Whether other agents on this host may translate connections to VIPs of their own.
    pub has_other_instances: bool,
    /// Whether IPVS may translate replies, of which conntrack knows nothing.
    pub has_ipvs: bool,
}

/// An interface whose incoming packets of one IP version are guarded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuardedInterface {
    /// The interface's name.
    pub name: String,
    /// Whether this is about IPv4 or IPv6.
    pub is_v4: bool,
    /// Its MAC address, if it is a bridge.
    pub bridge_mac: Option<MacAddr>,
}

impl Plan<'_> {
    pub(super) fn forwarding_guard_chain(&self) -> Option<Chain> {
        let interfaces = &self.wanted.forwarding_guard.interfaces;
        if interfaces.is_empty() {
            return None;
        }

        let mut rules = self.accept_tracked_flows();
        if self.wanted.forwarding_guard.has_ipvs {
            rules.push(rule(
                "A reply to which IPVS has given a VIP as its source.",
                "",
                vec![is(Expr::SourceType, OWN_ADDRESS), accept()],
            ));
        }
        rules.push(rule(
            "At boot no agent has switched forwarding on, so any forwarding is the operator's.",
            "matches only in a copy that was loaded from a saved ruleset",
            vec![Statement::IsSavedCopy, accept()],
        ));
        rules.extend(interfaces.iter().flat_map(GuardedInterface::drop_rules));

        Some(hooked(
            "forwarding_guard",
            HookPoint::Forward.with_priority(AFTER_IPVS),
            "forwarding that only onemac has switched on carries only its own flows",
            "Every packet that this host forwards.",
            rules,
        ))
    }

    /// Returns the rules that use conntrack. They would activate it, so a host that only runs IPVS
    /// has none.
    fn accept_tracked_flows(&self) -> Vec<Rule> {
        let has_tracked_flows = self.tracked
            || self.uses(Forwarding::Nat)
            || self.wanted.gateway.is_some()
            || self.wanted.forwarding_guard.has_other_instances;
        if !has_tracked_flows {
            return Vec::new();
        }

        let mut rules = vec![rule(
            "Replies, ICMP errors, and the later packets of a connection.",
            "",
            vec![Statement::CtEstablished, accept()],
        )];
        rules.extend(self.accept_translated());
        rules
    }

    /// Returns the rules for connections that real servers have not answered yet.
    fn accept_translated(&self) -> Vec<Rule> {
        if self.wanted.forwarding_guard.has_other_instances {
            let why = "A connection to a real server of this agent or of another.";
            return vec![rule(why, "", vec![Statement::Translated, accept()])];
        }

        let rules = self.versions().map(|version| {
            let to_vip = is_in(Expr::OriginalDestination(version.daddr), version.vips);
            rule(
                "A connection to a real server, as opposed to one that other software translates.",
                "",
                vec![Statement::Translated, to_vip, accept()],
            )
        });
        rules.collect()
    }
}

impl GuardedInterface {
    fn drop_rules(&self) -> Vec<Rule> {
        let Some(bridge_mac) = self.bridge_mac else {
            return vec![self.drop_rule(None)];
        };

        // With br_netfilter, the frames between a bridge's ports pass the forward hook too.
        let leaves_bridge = is_not(Expr::OutputName, Value::Name(self.name.clone()));
        let sent_to_host = is(Field::EtherDaddr, Value::Mac(bridge_mac));
        vec![
            self.drop_rule(Some(leaves_bridge)),
            self.drop_rule(Some(sent_to_host)),
        ]
    }

    fn drop_rule(&self, is_routed: Option<Statement>) -> Rule {
        let version = if self.is_v4 { V4 } else { V6 };
        let from_interface = [
            is(Expr::InputName, Value::Name(self.name.clone())),
            version.match_protocol(),
        ];

        rule(
            "The operator has not switched forwarding on for this interface.",
            "guard: this host is not a router",
            join(
                join(from_interface, is_routed),
                [Statement::Counter, drop()],
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::tests::wanted;
    use crate::desired::{DesiredState, Service};

    /// The kernel loads conntrack as soon as any rule uses it.
    #[test]
    fn accepts_the_replies_of_ipvs_without_conntrack() {
        let interface = GuardedInterface {
            name: "eth1".into(),
            is_v4: true,
            bridge_mac: None,
        };
        let wanted = DesiredState {
            services: vec![Service::catch_all("default", false)],
            forwarding_guard: ForwardingGuard {
                interfaces: [interface].into(),
                has_other_instances: false,
                has_ipvs: true,
            },
            ..wanted()
        };

        let chain = Plan::new(&wanted).forwarding_guard_chain().unwrap();
        let rules: Vec<String> = chain.rules.iter().map(Rule::to_nft).collect();
        assert_eq!(rules[0], "fib saddr type local accept");
        assert!(
            !rules.iter().any(|rule| rule.starts_with("ct ")),
            "{rules:?}"
        );
    }
}
