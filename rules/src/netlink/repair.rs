//! Updates an existing table to match the desired one, touching only the differences.
//!
//! Deleting and recreating a table in one transaction is atomic, but it has a cost: a packet that
//! is traversing the old rules at that moment finds the old sets empty. Objects that are already
//! correct are therefore kept.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Error, compare,
    keys::raw_elements,
    object::{RawElement, TableId},
    read::{FoundElement, FoundTable},
    transaction::Transaction,
};
use crate::model::*;

/// An existing table, either read back from the kernel or known because this process created it.
pub(super) trait ExistingTable {
    fn chains(&self) -> impl Iterator<Item = &str>;
    fn sets(&self) -> impl Iterator<Item = &str>;

    /// Whether this table can be updated in place to match `wanted`. Objects that exist in both
    /// must have identical declarations, because set declarations and hooks cannot be modified.
    fn is_compatible_with(&self, wanted: &Table) -> bool;

    /// Whether a set must be deleted and created again, because its size cannot be changed in
    /// place.
    fn needs_resizing(&self, _wanted: &Set) -> bool {
        false
    }

    /// Whether a chain already has the desired rules.
    fn has_rules(&self, family: Family, wanted: &Chain) -> Result<bool, Error>;

    /// Updates the elements of an existing set.
    fn repair_elements(
        &self,
        to: &mut Transaction,
        home: TableId<'_>,
        wanted: &Set,
    ) -> Result<(), Error>;
}

/// Adds the changes to the transaction in dependency order: rules depend on sets and chains, and
/// elements on chains.
pub(super) fn repair(
    transaction: &mut Transaction,
    wanted: &Table,
    present: &impl ExistingTable,
) -> Result<(), Error> {
    let home = TableId::from(wanted);
    let chains: BTreeSet<&str> = present.chains().collect();
    let resized: Vec<&str> = wanted
        .sets
        .iter()
        .filter(|set| present.needs_resizing(set))
        .map(|set| set.name.as_str())
        .collect();
    let sets: BTreeSet<&str> = present
        .sets()
        .filter(|name| !resized.contains(name))
        .collect();
    for chain in wanted
        .chains
        .iter()
        .filter(|c| !chains.contains(c.name.as_str()))
    {
        transaction.chain(home, chain)?;
    }
    let mut changed = Vec::new();
    for chain in &wanted.chains {
        let mut used = chain
            .rules
            .iter()
            .flat_map(|rule| &rule.statements)
            .filter_map(Statement::set);
        if used.any(|set| resized.contains(&set)) || !present.has_rules(wanted.family, chain)? {
            changed.push(chain);
        }
    }
    let surplus = || present.chains().filter(|name| wanted.chain(name).is_none());
    let flushed = changed
        .iter()
        .map(|c| c.name.as_str())
        .filter(|name| chains.contains(name));
    for name in flushed.chain(surplus()) {
        transaction.flush_chain(home, name)?;
    }
    for name in &resized {
        transaction.delete_set(home, name)?;
    }
    for set in &wanted.sets {
        if sets.contains(set.name.as_str()) {
            present.repair_elements(transaction, home, set)?;
        } else {
            transaction.set(home, set)?;
            transaction.add_elements(home, set.key, &set.name, &set.elements)?;
        }
    }
    for name in present.sets().filter(|name| wanted.set(name).is_none()) {
        transaction.delete_set(home, name)?;
    }
    for name in surplus() {
        transaction.delete_chain(home, name)?;
    }
    for chain in changed {
        transaction.add_rules(home, &chain.name, &chain.rules)?;
    }
    Ok(())
}

impl ExistingTable for FoundTable {
    fn chains(&self) -> impl Iterator<Item = &str> {
        self.chains.iter().map(|chain| chain.name.as_str())
    }

    fn sets(&self) -> impl Iterator<Item = &str> {
        self.sets.iter().map(|set| set.name.as_str())
    }

    fn is_compatible_with(&self, wanted: &Table) -> bool {
        let set_fits = |set: &Set| match self.sets.iter().find(|f| f.name == set.name) {
            Some(found) => compare::has_same_declaration(set, found),
            None => true,
        };
        let chain_fits = |chain: &Chain| match self.chains.iter().find(|f| f.name == chain.name) {
            Some(found) => compare::hook(chain) == compare::found_hook(found),
            None => true,
        };
        // A table without any comment was made by another program, and `rules_missing` would keep
        // reporting it.
        !self.userdata.is_empty()
            && wanted.sets.iter().all(set_fits)
            && wanted.chains.iter().all(chain_fits)
    }

    fn has_rules(&self, family: Family, wanted: &Chain) -> Result<bool, Error> {
        compare::has_rules(
            family,
            wanted,
            self.chains.iter().find(|f| f.name == wanted.name),
        )
    }

    fn repair_elements(
        &self,
        to: &mut Transaction,
        home: TableId<'_>,
        wanted: &Set,
    ) -> Result<(), Error> {
        if wanted.filled == ElementSource::ByPackets {
            return Ok(());
        }
        if wanted.timeout != Timeout::Never {
            // Flush the set, because the timeouts must restart and expired elements cannot be
            // removed individually.
            to.flush_set(home, &wanted.name)?;
            return to.add_elements(home, wanted.key, &wanted.name, &wanted.elements);
        }
        let none = BTreeMap::new();
        let found = self
            .sets
            .iter()
            .find(|f| f.name == wanted.name)
            .map_or(&none, |found| &found.elements);
        let raw = raw_elements(&wanted.elements, wanted.key);
        let stays = |element: &RawElement, there: &BTreeMap<Vec<u8>, FoundElement>| {
            there
                .get(&element.key)
                .is_some_and(|found| compare::has_same_data(element.data.as_ref(), found))
        };
        let (staying, into): (Vec<_>, Vec<_>) = raw.into_iter().partition(|e| stays(e, found));
        let staying: BTreeSet<Vec<u8>> = staying.into_iter().map(|element| element.key).collect();
        let out: Vec<RawElement> = found
            .keys()
            .filter(|key| !staying.contains(*key))
            .map(|key| RawElement {
                key: key.clone(),
                timeout_ms: None,
                data: None,
            })
            .collect();
        to.remove_raw(home, &wanted.name, &out)?;
        to.add_raw(home, &wanted.name, &into)
    }
}

impl ExistingTable for Table {
    fn chains(&self) -> impl Iterator<Item = &str> {
        self.chains.iter().map(|chain| chain.name.as_str())
    }

    fn sets(&self) -> impl Iterator<Item = &str> {
        self.sets.iter().map(|set| set.name.as_str())
    }

    fn is_compatible_with(&self, wanted: &Table) -> bool {
        let declared = |set: &Set| {
            // A set can be resized if all of its elements are known.
            let size = set.size.filter(|_| set.filled != ElementSource::ByCommits);
            (
                set.key,
                size,
                set.timeout,
                set.data,
                set.filled,
                set.declaration(),
            )
        };
        let set_fits = |set: &Set| {
            self.set(&set.name)
                .is_none_or(|present| declared(present) == declared(set))
        };
        let chain_fits = |chain: &Chain| {
            self.chain(&chain.name)
                .is_none_or(|present| present.hook == chain.hook)
        };
        wanted.sets.iter().all(set_fits) && wanted.chains.iter().all(chain_fits)
    }

    fn needs_resizing(&self, wanted: &Set) -> bool {
        self.set(&wanted.name)
            .is_some_and(|present| present.size != wanted.size)
    }

    fn has_rules(&self, _: Family, wanted: &Chain) -> Result<bool, Error> {
        Ok(match self.chain(&wanted.name) {
            Some(present) => present.rules == wanted.rules,
            None => wanted.rules.is_empty(),
        })
    }

    /// Leaves sets alone if packets also add to them, because their elements are not known here.
    fn repair_elements(
        &self,
        to: &mut Transaction,
        home: TableId<'_>,
        wanted: &Set,
    ) -> Result<(), Error> {
        let Some(present) = self.set(&wanted.name).filter(|present| {
            wanted.filled == ElementSource::ByCommits && present.elements != wanted.elements
        }) else {
            return Ok(());
        };
        let missing = |of: &Set, from: &Set| {
            let known: BTreeMap<_, _> = from.elements.iter().map(|e| (&e.key, &e.data)).collect();
            let new = of
                .elements
                .iter()
                .filter(|e| known.get(&e.key) != Some(&&e.data));
            new.cloned().collect::<Vec<Element>>()
        };
        to.remove_elements(home, wanted.key, &wanted.name, &missing(present, wanted))?;
        to.add_elements(home, wanted.key, &wanted.name, &missing(wanted, present))
    }
}
