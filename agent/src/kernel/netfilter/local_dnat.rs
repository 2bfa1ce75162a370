//! Detects whether other software on this host applies DNAT, as container runtimes do.

use onemac_rules::netlink::Netfilter;

/// These list the tables of iptables-legacy and ip6tables-legacy, which nftables does not show.
const LEGACY_TABLE_LISTS: [&str; 2] = [
    "/proc/thread-self/net/ip_tables_names",
    "/proc/thread-self/net/ip6_tables_names",
];

#[derive(Default)]
pub struct LocalDnat {
    was_found: bool,
    /// The last generation of the ruleset that had no NAT chain of other software.
    searched: Option<u32>,
}

impl LocalDnat {
    /// Returns whether any call has found a NAT chain of other software. The answer then stays, so
    /// that a host with thousands of chains is not searched after every change.
    pub fn exists(&mut self, rules: &mut Netfilter) -> bool {
        if !self.was_found {
            self.was_found = self.search_nftables(rules) || has_legacy_nat_table();
        }
        self.was_found
    }

    /// After an error, the next call searches again.
    fn search_nftables(&mut self, rules: &mut Netfilter) -> bool {
        let generation = rules.generation().ok();
        if generation == self.searched {
            return false;
        }

        match rules.has_local_dnat() {
            Ok(true) => return true,
            Ok(false) => self.searched = generation,
            Err(error) => tracing::debug!("{error}"),
        }
        false
    }
}

fn has_legacy_nat_table() -> bool {
    LEGACY_TABLE_LISTS
        .into_iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
        .any(|tables| tables.lines().any(|name| name == "nat"))
}
