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
        let sets = ruleset.tables.iter().flat_map(|table| &table.sets);
        let sizes = sets
            .filter(|set| is_filled_later(set))
            .map(|set| set.elements.len());
        if sizes.clone().sum::<usize>() <= self.batch_elements() || self.exists()? {
            return self.install(ruleset);
        }

        let (without_elements, mut maps) = split_off_elements(ruleset);
        self.replace(&without_elements)?;

        // Fill the slice maps last, because accepted packets depend on all the other maps.
        maps.sort_by_key(|(_, edit)| kind_and_service(&edit.set).0 == SLICES);
        let largest = sizes.max().unwrap_or(1);
        let maps_per_batch = (self.batch_elements() / largest).max(1);
        for batch in maps.chunks(maps_per_batch) {
            let edits: Vec<_> = batch
                .iter()
                .map(|(table, edit)| (*table, std::slice::from_ref(edit)))
                .collect();
            self.edit("install the ruleset", &edits, &[])?;
        }

        self.confirm(ruleset)
    }
}

fn is_filled_later(set: &Set) -> bool {
    matches!(set.key, KeyType::Slice { .. })
}

/// Returns a copy of the ruleset with empty slice and slot maps, and the edits that fill them.
fn split_off_elements(ruleset: &Ruleset) -> (Ruleset, Vec<(TableId<'_>, Edit)>) {
    let mut copy = ruleset.clone();
    let mut edits = Vec::new();

    for (table, original) in copy.tables.iter_mut().zip(&ruleset.tables) {
        for map in table.sets.iter_mut().filter(|set| is_filled_later(set)) {
            let edit = Edit {
                set: map.name.clone(),
                key: map.key,
                flush: false,
                out: Vec::new(),
                into: std::mem::take(&mut map.elements),
            };
            edits.push((TableId::from(original), edit));
        }
    }
    (copy, edits)
}
