//! The differences between a VIP and the host's own address that these labs meet.
//!
//! These concern more than a flow's start, so only `programs` meets them:
//!
//! - A ban does not cut a director's open TCP connection. Only its first packet passes the input
//!   rules, so that the others stay cheap, and so that another director can take it over.
//! - Every datagram of a `direct` flow is new to the firewall, and counts towards a rate limit. The
//!   replies do not pass the director, so conntrack never sees the flow established.

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_test_env::Host;

use super::flow::{Flow, Group, Method, Outcome, Protocol};
use super::site::{own_address, untranslated_address};

/// What a firewall does that can cause a difference.
#[derive(Debug, Default)]
pub struct Causes {
    /// The clients that the forward chain refuses, by a rule or by its policy.
    pub not_forwarded: Vec<Group>,
    /// The ports that have a NOTRACK rule.
    pub untracked: BTreeMap<Protocol, Vec<u16>>,
    /// The ports that have a DNAT or REDIRECT rule.
    pub translated: BTreeMap<Protocol, Vec<u16>>,
}

fn has_port(ports: &BTreeMap<Protocol, Vec<u16>>, flow: &Flow) -> bool {
    let list = ports.get(&flow.protocol);
    list.is_some_and(|list| list.contains(&flow.port))
}

/// Returns the address of the host with which the VIP is compared.
///
/// The operator's DNAT never takes a `direct` director's flows: a container that publishes a port on
/// all addresses must not replace the real servers. So a director is compared with an address that
/// has no DNAT.
pub fn reference_address(host: &Host, flow: &Flow) -> IpAddr {
    match flow.method {
        Method::Local => own_address(host, flow.family),
        Method::Direct | Method::Nat => untranslated_address(flow.family),
    }
}

/// Returns another address of the host, whose outcome the VIP may have instead.
///
/// The operator's DNAT may take a `nat` director's flows, because a flow is translated only once, by
/// whichever chain comes first.
pub fn alternative_address(host: &Host, flow: &Flow, causes: &Causes) -> Option<IpAddr> {
    let has_two_rules = flow.method == Method::Nat && has_port(&causes.translated, flow);
    has_two_rules.then(|| own_address(host, flow.family))
}

/// Returns whether the outcome at the VIP is right, given that at the host's own address.
pub fn is_right(flow: &Flow, causes: &Causes, own: &Outcome, vip: &Outcome) -> bool {
    if flow.method == Method::Nat {
        // The kernel cannot translate a flow that it does not track, so that stays on the director.
        if has_port(&causes.untracked, flow) {
            return vip == own;
        }

        // A translated flow is routed, so it must pass the forward rules as well.
        if own.is_served() && causes.not_forwarded.contains(&flow.group) {
            return vip.is_refused();
        }
    }

    match own {
        Outcome::Broken(_) => false,
        Outcome::Served(_) if flow.method != Method::Local => {
            *vip == Outcome::Served(format!("real {}", flow.port))
        }
        _ => vip == own,
    }
}
