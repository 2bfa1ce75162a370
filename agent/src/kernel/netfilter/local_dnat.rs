//! Detects whether other software on this host applies DNAT, as container runtimes do.

use onemac_rules::netlink::Netfilter;

use super::nat::{LEGACY_TABLES4, lists_nat_table};

#[derive(Default)]
pub(super) struct LocalDnat {
    /// The last generation of the ruleset that had no such chain.
    searched: Option<u32>,
}

impl LocalDnat {
    /// Returns whether there is such a NAT chain. After an error, the next call searches again.
    pub(super) fn exists(&mut self, rules: &mut Netfilter) -> bool {
        let generation = rules.generation().ok();
        if generation != self.searched {
            match rules.has_local_dnat() {
                Ok(true) => return true,
                Ok(false) => self.searched = generation,
                Err(error) => tracing::debug!("{error}"),
            }
        }

        lists_nat_table(LEGACY_TABLES4)
    }
}
