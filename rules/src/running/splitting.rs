//! Divides the edits of slice maps into transactions of a limited size.

use std::collections::BTreeSet;

use crate::{
    model::{Edit, Element, Key},
    netlink::Netfilter,
};

/// Maximum number of changed elements per transaction. If any process on the machine is listening
/// for changes, the kernel holds 8 KB for each element until the transaction ends.
const MAX_BATCH_ELEMENTS: usize = 16_384;
/// Upper bound for the size of a slice's element in a transaction.
const ELEMENT_BYTES: usize = 128;

impl Netfilter {
    /// Returns the number of changed elements per transaction.
    pub(super) fn batch_elements(&self) -> usize {
        match self.socket.send_limit {
            Some(bytes) => MAX_BATCH_ELEMENTS.min(bytes / ELEMENT_BYTES),
            None => MAX_BATCH_ELEMENTS,
        }
    }
}

/// Packs groups of edits into transactions of at most `limit` elements, in order. There is always
/// at least one. The elements that one slice has in a group stay together.
pub(super) fn pack(groups: Vec<Vec<Edit>>, limit: usize) -> Vec<Vec<Edit>> {
    let mut transactions = Vec::new();
    let mut current = Vec::new();
    let mut elements = 0;

    for part in groups.into_iter().flat_map(|group| split(group, limit)) {
        let added = count_elements(&part);
        if elements > 0 && elements + added > limit {
            transactions.push(std::mem::take(&mut current));
            elements = 0;
        }
        current.extend(part);
        elements += added;
    }

    transactions.push(current);
    transactions
}

/// Splits a group that exceeds the limit into ranges of slices. Elements with other keys go with
/// the last range.
fn split(mut group: Vec<Edit>, limit: usize) -> Vec<Vec<Edit>> {
    let elements = count_elements(&group);
    if elements <= limit {
        return vec![group];
    }

    // A slice has at most one old and one new element in each map.
    let lists = group.iter().flat_map(|edit| [&edit.out, &edit.into]);
    let most_per_slice = lists.clone().filter(|list| !list.is_empty()).count();
    let slices_per_part = (limit / most_per_slice).max(1);
    let slices: BTreeSet<u32> = lists.flatten().filter_map(slice_of).collect();

    let mut parts = Vec::new();
    for &end in slices.iter().step_by(slices_per_part).skip(1) {
        let part = group.iter_mut().map(|edit| take_slices_below(edit, end));
        parts.push(part.collect());
    }
    parts.push(group);
    parts
}

fn take_slices_below(edit: &mut Edit, end: u32) -> Edit {
    let is_taken = |element: &mut Element| slice_of(element).is_some_and(|slice| slice < end);
    Edit {
        set: edit.set.clone(),
        key: edit.key,
        flush: false,
        out: edit.out.extract_if(.., is_taken).collect(),
        into: edit.into.extract_if(.., is_taken).collect(),
    }
}

fn slice_of(element: &Element) -> Option<u32> {
    match element.key {
        Key::Slice(slice) => Some(slice),
        _ => None,
    }
}

fn count_elements(edits: &[Edit]) -> usize {
    let sizes = edits.iter().map(|edit| edit.out.len() + edit.into.len());
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::model::KeyType;

    fn edit(map: &str, out: impl Iterator<Item = u32>, into: impl Iterator<Item = u32>) -> Edit {
        let element = |slice| Element::plain(Key::Slice(slice));
        Edit {
            set: map.into(),
            key: KeyType::Slice { of: 0 },
            flush: false,
            out: out.map(element).collect(),
            into: into.map(element).collect(),
        }
    }

    #[test]
    fn elements_of_a_slice_share_a_transaction_within_the_limit() {
        let group = vec![
            edit("settled", (0..100).step_by(2), 90..100),
            edit("states", 0..100, 0..100),
            edit("relays", 0..0, 30..70),
        ];

        for limit in [5, 7, 64, 299, 300] {
            let transactions = pack(vec![group.clone()], limit);
            assert_eq!(count_elements(&transactions.concat()), 300);

            let mut transaction_of = BTreeMap::new();
            for (index, edits) in transactions.iter().enumerate() {
                assert!(count_elements(edits) <= limit);
                let elements = edits.iter().flat_map(|it| it.out.iter().chain(&it.into));
                for slice in elements.filter_map(slice_of) {
                    assert_eq!(*transaction_of.entry(slice).or_insert(index), index);
                }
            }
        }
    }
}
