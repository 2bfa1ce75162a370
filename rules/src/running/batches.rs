//! Installs large rulesets in several transactions.
//!
//! The kernel does not preempt a transaction for other work, and it allocates a page for each
//! element if any process on the machine is listening for changes.

use crate::{
    desired::{SLICES, kind_and_service},
    model::{Edit, KeyType, Ruleset, Set},
    netlink::{Error, Netfilter, TableId},
};

impl Netfilter {
    /// Like [`install`](Self::install), but if none of our tables exists and the slice and slot
    /// maps are large, the maps are filled after the rules are installed. Packets are dropped until
    /// their slice is in its map.
    pub fn install_in_batches(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        let comes_later = |set: &Set| matches!(set.key, KeyType::Slice { .. });
        let sets = ruleset.tables.iter().flat_map(|table| &table.sets);
        let sizes = sets
            .filter(|set| comes_later(set))
            .map(|set| set.elements.len());
        if sizes.clone().sum::<usize>() <= self.batch_elements() || self.exists()? {
            return self.install(ruleset);
        }
        let mut bare = ruleset.clone();
        let mut maps = Vec::new();
        for (table, whole) in bare.tables.iter_mut().zip(&ruleset.tables) {
            for map in table.sets.iter_mut().filter(|set| comes_later(set)) {
                let (set, key, into) =
                    (map.name.clone(), map.key, std::mem::take(&mut map.elements));
                maps.push((
                    TableId::from(whole),
                    [Edit {
                        set,
                        key,
                        flush: false,
                        out: Vec::new(),
                        into,
                    }],
                ));
            }
        }
        self.replace(&bare)?;
        // Fill the slice maps last, because accepted packets depend on all the other maps.
        maps.sort_by_key(|(_, [edit])| kind_and_service(&edit.set).0 == SLICES);
        let largest = sizes.max().unwrap_or(1);
        for portion in maps.chunks((self.batch_elements() / largest).max(1)) {
            let edits: Vec<_> = portion
                .iter()
                .map(|(home, edit)| (*home, &edit[..]))
                .collect();
            self.edit("install the ruleset", &edits, &[])?;
        }
        self.confirm(ruleset)
    }
}
