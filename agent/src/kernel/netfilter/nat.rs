//! Detects whether netfilter can translate any connection on this host.
//!
//! The kernel translates a connection for as long as there is any NAT chain, whoever owns it and
//! whatever its hook, even after the rule that began the translation is gone. NAT in Open vSwitch or
//! tc needs no chain, and goes unnoticed.

use super::with_kept_socket;

/// These list the tables of iptables-legacy and ip6tables-legacy, which nftables does not show.
pub(super) const LEGACY_TABLES4: &str = "/proc/thread-self/net/ip_tables_names";
const LEGACY_TABLES6: &str = "/proc/thread-self/net/ip6_tables_names";

#[derive(Default)]
pub struct Nat {
    was_found: bool,
}

impl Nat {
    /// Returns `false` if there is certainly no NAT chain. Once one has been found, the search is
    /// not repeated, because such hosts can have thousands of chains.
    pub fn may_be_in_use(&mut self) -> bool {
        if self.was_found {
            return true;
        }

        // Any commit can interrupt the search, which is no reason to close the socket.
        let search = with_kept_socket(|netfilter| Ok(netfilter.has_nat_chain()));
        let Ok(Ok(has_chain)) = search else {
            return true;
        };
        self.was_found =
            has_chain || lists_nat_table(LEGACY_TABLES4) || lists_nat_table(LEGACY_TABLES6);
        self.was_found
    }
}

pub(super) fn lists_nat_table(path: &str) -> bool {
    std::fs::read_to_string(path).is_ok_and(|tables| tables.lines().any(|name| name == "nat"))
}
