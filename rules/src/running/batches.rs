//! Installs large rulesets in several transactions.
//!
//! The kernel does not preempt a transaction for other work, and it allocates memory for each
//! element if any process on the machine is listening for changes. In an unprivileged container,
//! a transaction must also fit into a send buffer of a few hundred kilobytes.
//!
//! Changes of existing maps are not split here: a repair, a start over tables with another number
//! of `slices`, and a reload that moves ports between services. If such a transaction does not fit
//! into the send buffer, the rules are installed as they are the first time.

use std::collections::{BTreeMap, BTreeSet};

use super::splitting;
use crate::{
    desired::{CHAINS, SETTLED, STATES, kind_and_service},
    model::{Chain, ChainEdit, Edit, Family, KeyType, Ruleset, Set, Statement, Table},
    netlink::{Error, Netfilter, TableId, read},
};

/// A rule takes as much room in a transaction as this many elements.
const ELEMENTS_PER_RULE: usize = 8;
const INSTALL: &str = "install the ruleset";

impl Netfilter {
    /// Like [`install`](Self::install), but a large ruleset takes several transactions.
    ///
    /// If our tables exist, the new slice maps are filled first, and all rules then change at once.
    /// Otherwise the rules come first, and packets are dropped until their slice is in its maps.
    pub fn install_in_batches(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        self.replace_in_batches(ruleset)?;
        self.confirm(ruleset)
    }

    /// Like [`install_in_batches`](Self::install_in_batches), but does not read the rules back.
    pub fn replace_in_batches(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        if !self.is_large(ruleset) {
            return self.replace(ruleset);
        }
        if self.rules_missing()? {
            return self.replace_then_fill(ruleset);
        }

        let netdev = self.table_id(Family::Netdev);
        let present = read::sets(&mut self.socket, netdev)?;
        let is_present = |name: &str| present.iter().any(|set| set.name == name);
        // If another process interferes, `replace` repairs whatever is missing.
        let _ = self.add_maps(&new_slice_maps(ruleset, is_present));

        match self.replace(ruleset) {
            // This happens if a table cannot be updated in place.
            Err(Error::TooLarge { .. }) => self.replace_then_fill(ruleset),
            result => result,
        }
    }

    /// Like [`update`](Self::update), but fills the new slice maps of a large ruleset first. They
    /// stay even if the result is false.
    pub fn update_in_batches(&mut self, mut from: Ruleset, to: &Ruleset) -> Result<bool, Error> {
        let mut tables = from.tables.iter_mut();
        if self.is_large(to)
            && let Some(netdev) = tables.find(|table| table.family == Family::Netdev)
        {
            let maps = new_slice_maps(to, |name| netdev.set(name).is_some());
            self.add_maps(&maps)?;
            netdev.sets.extend(maps.into_iter().cloned());
        }
        self.update(&from, to)
    }

    fn is_large(&self, ruleset: &Ruleset) -> bool {
        let mut size = 0;
        for table in &ruleset.tables {
            let maps = table.sets.iter().filter(|set| is_slice_map(set));
            size += maps.map(|map| map.elements.len()).sum::<usize>();
            size += table.chains.iter().map(size_in_elements).sum::<usize>();
        }
        size > self.batch_elements()
    }

    /// Adds maps to the netdev table.
    fn add_maps(&mut self, maps: &[&Set]) -> Result<(), Error> {
        let netdev = self.table_id(Family::Netdev);
        self.add_empty_sets(netdev, maps)?;
        self.fill_maps(netdev, maps)
    }

    fn replace_then_fill(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        let outline = Ruleset {
            tables: ruleset.tables.iter().map(outline).collect(),
        };
        self.replace(&outline)?;

        // The netdev table comes last, because the packets that it accepts depend on the others.
        for (table, outline) in ruleset.tables.iter().zip(&outline.tables).rev() {
            let table_id = TableId::from(table);
            let chains = only_differing(&table.chains, &outline.chains);
            self.fill_chains(table_id, &chains)?;
            self.fill_maps(table_id, &only_differing(&table.sets, &outline.sets))?;
        }
        Ok(())
    }

    fn fill_chains(&mut self, table_id: TableId<'_>, chains: &[&Chain]) -> Result<(), Error> {
        let mut batch = Vec::new();
        let mut size = 0;
        for &chain in chains {
            if size + size_in_elements(chain) > self.batch_elements() {
                self.edit(INSTALL, &[], &std::mem::take(&mut batch))?;
                size = 0;
            }
            batch.push((table_id, ChainEdit::Fill(chain.clone())));
            size += size_in_elements(chain);
        }
        self.edit(INSTALL, &[], &batch)
    }

    /// Fills the maps of the slice states last, because accepted packets depend on all the others.
    fn fill_maps(&mut self, table_id: TableId<'_>, maps: &[&Set]) -> Result<(), Error> {
        let mut groups = Vec::new();
        let mut by_service: BTreeMap<&str, Vec<Edit>> = BTreeMap::new();
        for map in maps {
            match kind_and_service(&map.name) {
                (SETTLED | STATES, service) => {
                    by_service.entry(service).or_default().push(fill(map));
                }
                _ => groups.push(vec![fill(map)]),
            }
        }
        groups.extend(by_service.into_values());

        for edits in splitting::pack(groups, self.batch_elements()) {
            self.edit(INSTALL, &[(table_id, &edits)], &[])?;
        }
        Ok(())
    }
}

/// Whether a map is keyed by slice or by slot.
fn is_slice_map(set: &Set) -> bool {
    matches!(set.key, KeyType::Slice { .. })
}

fn size_in_elements(chain: &Chain) -> usize {
    chain.rules.len() * ELEMENTS_PER_RULE
}

/// Returns the slice maps that the netdev table lacks, except those that point to chains, which
/// may not exist yet.
fn new_slice_maps(ruleset: &Ruleset, is_present: impl Fn(&str) -> bool) -> Vec<&Set> {
    let netdev = ruleset
        .tables
        .iter()
        .filter(|it| it.family == Family::Netdev);
    netdev
        .flat_map(|table| &table.sets)
        .filter(|set| is_slice_map(set) && !is_present(&set.name))
        .filter(|map| map.target_chains().next().is_none())
        .collect()
}

/// Returns a copy of the table in which the slice lookups find nothing, and in which the chains
/// that no packet can then reach are empty.
fn outline(table: &Table) -> Table {
    let mut outline = table.clone();
    for set in &mut outline.sets {
        if is_slice_map(set) || kind_and_service(&set.name).0 == CHAINS {
            set.elements.clear();
        }
    }

    let reachable = reachable_chains(&outline);
    for chain in &mut outline.chains {
        if !reachable.contains(&chain.name) {
            chain.rules.clear();
        }
    }
    outline
}

fn reachable_chains(table: &Table) -> BTreeSet<String> {
    let base_chains = table.chains.iter().filter(|chain| chain.hook.is_some());
    let mut pending: Vec<&str> = base_chains.map(|chain| chain.name.as_str()).collect();

    let mut reachable = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !reachable.insert(name.to_owned()) {
            continue;
        }

        let rules = table.chain(name).into_iter().flat_map(|chain| &chain.rules);
        for statement in rules.flat_map(|rule| &rule.statements) {
            match statement {
                Statement::Verdict(verdict) => pending.extend(verdict.chain()),
                Statement::Vmap(_, map) => {
                    pending.extend(table.set(map).into_iter().flat_map(Set::target_chains));
                }
                _ => {}
            }
        }
    }
    reachable
}

/// Returns the objects that differ from their counterparts in the outline.
fn only_differing<'a, T: PartialEq>(objects: &'a [T], outline: &[T]) -> Vec<&'a T> {
    let pairs = objects.iter().zip(outline);
    let differing = pairs.filter(|(object, outline)| object != outline);
    differing.map(|(object, _)| object).collect()
}

fn fill(map: &Set) -> Edit {
    Edit {
        set: map.name.clone(),
        key: map.key,
        flush: false,
        out: Vec::new(),
        into: map.elements.clone(),
    }
}
