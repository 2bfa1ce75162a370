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
    read::FoundTable,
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

    /// Whether a set must be deleted and created again. A size cannot be changed in place. Nor are
    /// the ranges of an interval set, because a lookup can miss those that stay while the
    /// transaction is pending.
    fn needs_recreating(&self, wanted: &Set) -> bool;

    /// Whether a chain already has the desired rules.
    fn has_rules(&self, family: Family, wanted: &Chain) -> Result<bool, Error>;

    /// Updates the elements of an existing set.
    fn repair_elements(
        &self,
        transaction: &mut Transaction,
        table_id: TableId<'_>,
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
    let table_id = TableId::from(wanted);
    let existing_chains: BTreeSet<&str> = present.chains().collect();
    let recreated: Vec<&str> = wanted
        .sets
        .iter()
        .filter(|set| present.needs_recreating(set))
        .map(|set| set.name.as_str())
        .collect();
    let surplus_chains: Vec<&str> = present
        .chains()
        .filter(|name| wanted.chain(name).is_none())
        .collect();

    for chain in &wanted.chains {
        if !existing_chains.contains(chain.name.as_str()) {
            transaction.chain(table_id, chain)?;
        }
    }

    let changed = chains_to_rewrite(wanted, present, &recreated)?;
    for chain in &changed {
        if existing_chains.contains(chain.name.as_str()) {
            transaction.flush_chain(table_id, &chain.name)?;
        }
    }
    for name in &surplus_chains {
        transaction.flush_chain(table_id, name)?;
    }

    repair_sets(transaction, wanted, present, &recreated)?;

    for name in surplus_chains {
        transaction.delete_chain(table_id, name)?;
    }
    for chain in changed {
        transaction.add_rules(table_id, &chain.name, &chain.rules)?;
    }
    Ok(())
}

/// Returns the chains whose rules differ, or refer to a set that has to be recreated.
fn chains_to_rewrite<'a>(
    wanted: &'a Table,
    present: &impl ExistingTable,
    recreated: &[&str],
) -> Result<Vec<&'a Chain>, Error> {
    let mut changed = Vec::new();
    for chain in &wanted.chains {
        let mut used = chain
            .rules
            .iter()
            .flat_map(|rule| &rule.statements)
            .filter_map(Statement::set);
        if used.any(|set| recreated.contains(&set)) || !present.has_rules(wanted.family, chain)? {
            changed.push(chain);
        }
    }
    Ok(changed)
}

/// Creates, updates and deletes sets. Those in `recreated` are deleted first.
fn repair_sets(
    transaction: &mut Transaction,
    wanted: &Table,
    present: &impl ExistingTable,
    recreated: &[&str],
) -> Result<(), Error> {
    let table_id = TableId::from(wanted);
    for name in recreated {
        transaction.delete_set(table_id, name)?;
    }

    let kept: BTreeSet<&str> = present
        .sets()
        .filter(|name| !recreated.contains(name))
        .collect();
    for set in &wanted.sets {
        if kept.contains(set.name.as_str()) {
            present.repair_elements(transaction, table_id, set)?;
        } else {
            transaction.set(table_id, set)?;
            transaction.add_elements(table_id, set.key, &set.name, &set.elements)?;
        }
    }

    for name in present.sets().filter(|name| wanted.set(name).is_none()) {
        transaction.delete_set(table_id, name)?;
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
        let sets_match = wanted.sets.iter().all(|set| {
            let found = self.sets.iter().find(|found| found.name == set.name);
            found.is_none_or(|found| compare::has_same_declaration(set, found))
        });
        let hooks_match = wanted.chains.iter().all(|chain| {
            let found = self.chains.iter().find(|found| found.name == chain.name);
            found.is_none_or(|found| compare::hook(chain) == compare::found_hook(found))
        });

        // A table without any comment was made by another program, and `rules_missing` would keep
        // reporting it.
        !self.userdata.is_empty() && sets_match && hooks_match
    }

    fn needs_recreating(&self, wanted: &Set) -> bool {
        let found = self.sets.iter().find(|found| found.name == wanted.name);
        wanted.key.is_interval()
            && found.is_some_and(|found| !compare::has_same_elements(wanted, found))
    }

    fn has_rules(&self, family: Family, wanted: &Chain) -> Result<bool, Error> {
        compare::has_rules(
            family,
            wanted,
            self.chains.iter().find(|found| found.name == wanted.name),
        )
    }

    /// Leaves a set alone if packets fill it, and refills it if it has timeouts. Otherwise, changes
    /// only the elements that differ.
    fn repair_elements(
        &self,
        transaction: &mut Transaction,
        table_id: TableId<'_>,
        wanted: &Set,
    ) -> Result<(), Error> {
        if wanted.filled == ElementSource::ByPackets {
            return Ok(());
        }
        if wanted.timeout != Timeout::Never {
            // Flush the set, because the timeouts must restart and expired elements cannot be
            // removed individually.
            transaction.flush_set(table_id, &wanted.name)?;
            return transaction.add_elements(table_id, wanted.key, &wanted.name, &wanted.elements);
        }

        let no_elements = BTreeMap::new();
        let found = self
            .sets
            .iter()
            .find(|found| found.name == wanted.name)
            .map_or(&no_elements, |found| &found.elements);

        let mut kept_keys = BTreeSet::new();
        let mut to_add = Vec::new();
        for element in raw_elements(&wanted.elements, wanted.key) {
            let is_correct = found
                .get(&element.key)
                .is_some_and(|found| compare::has_same_data(element.data.as_ref(), found));
            if is_correct {
                kept_keys.insert(element.key);
            } else {
                to_add.push(element);
            }
        }

        let to_remove: Vec<RawElement> = found
            .keys()
            .filter(|key| !kept_keys.contains(*key))
            .map(|key| RawElement {
                key: key.clone(),
                timeout_ms: None,
                left_ms: None,
                data: None,
                ends_interval: false,
            })
            .collect();

        transaction.remove_raw(table_id, &wanted.name, &to_remove)?;
        transaction.add_raw(table_id, &wanted.name, &to_add)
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
        let sets_match = wanted.sets.iter().all(|set| {
            self.set(&set.name)
                .is_none_or(|present| is_compatible_set(present, set))
        });
        let hooks_match = wanted.chains.iter().all(|chain| {
            self.chain(&chain.name)
                .is_none_or(|present| present.hook == chain.hook)
        });
        sets_match && hooks_match
    }

    fn needs_recreating(&self, wanted: &Set) -> bool {
        self.set(&wanted.name).is_some_and(|present| {
            let has_other_ranges = wanted.key.is_interval() && present.elements != wanted.elements;
            present.size != wanted.size || has_other_ranges
        })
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
        transaction: &mut Transaction,
        table_id: TableId<'_>,
        wanted: &Set,
    ) -> Result<(), Error> {
        let Some(present) = self.set(&wanted.name) else {
            return Ok(());
        };
        if wanted.filled != ElementSource::ByCommits || present.elements == wanted.elements {
            return Ok(());
        }

        let to_remove = elements_not_in(present, wanted);
        let to_add = elements_not_in(wanted, present);
        transaction.remove_elements(table_id, wanted.key, &wanted.name, &to_remove)?;
        transaction.add_elements(table_id, wanted.key, &wanted.name, &to_add)
    }
}

fn is_compatible_set(present: &Set, wanted: &Set) -> bool {
    // A set can be resized if all of its elements are known.
    let can_resize = wanted.filled == ElementSource::ByCommits;
    present.key == wanted.key
        && (can_resize || present.size == wanted.size)
        && present.timeout == wanted.timeout
        && present.data == wanted.data
        && present.filled == wanted.filled
        && present.declaration() == wanted.declaration()
}

/// Returns the elements of `set` that `other` lacks, or has with different data.
fn elements_not_in(set: &Set, other: &Set) -> Vec<Element> {
    let known: BTreeMap<_, _> = other
        .elements
        .iter()
        .map(|element| (&element.key, &element.data))
        .collect();
    set.elements
        .iter()
        .filter(|element| known.get(&element.key) != Some(&&element.data))
        .cloned()
        .collect()
}
