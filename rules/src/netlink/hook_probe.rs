//! Finds out how the kernel attaches chains to interfaces. Distributions backport that change, so
//! the release number does not tell.

use super::{Netfilter, TableId};
use crate::model::*;

/// The name of the probe's table and chain, and of an interface that does not exist.
const PROBE: &str = "onemac_probe";

impl Netfilter {
    /// Whether the kernel attaches chains by the interface's name, as Linux 6.16 does. Such a chain
    /// can be added before its interface exists, but does not follow it when it is renamed.
    ///
    /// The transaction deletes what it adds.
    pub fn has_hooks_by_name(&mut self) -> bool {
        let chain = Chain {
            name: PROBE.into(),
            hook: Some(HookPoint::Ingress(PROBE.into()).with_priority(0)),
            comment: String::new(),
            why: String::new(),
            rules: Vec::new(),
        };
        let table = Table {
            family: Family::Netdev,
            name: PROBE.into(),
            comment: String::new(),
            sets: Vec::new(),
            chains: vec![chain],
        };

        let outcome = self.commit("probe the hooks", |transaction| {
            transaction.replace(&table)?;
            transaction.delete(TableId::from(&table))
        });
        outcome.is_ok()
    }
}
