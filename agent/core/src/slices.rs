//! A set of slices, stored as a bitmap.

use alloc::vec;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// A compact set of slice numbers, in which 4,096 slices take 512 bytes.
///
/// It is serialised as the bitmap or as the gaps between its members, whichever is shorter. For
/// example, 128 out of 4,096 slices take 130 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u8>", try_from = "Vec<u8>")]
pub struct SliceSet {
    /// Slice `s` is bit `s % 8` of byte `s / 8`. Trailing zero bytes are trimmed so that equal sets
    /// compare equal.
    bits: Vec<u8>,
}

impl SliceSet {
    /// Creates an empty set.
    pub const fn new() -> Self {
        SliceSet { bits: Vec::new() }
    }

    /// Returns whether `slice` is in the set.
    pub fn contains(&self, slice: u32) -> bool {
        self.bits
            .get(slice as usize / 8)
            .is_some_and(|byte| byte & (1 << (slice % 8)) != 0)
    }

    /// Adds `slice` and returns whether it was newly inserted.
    pub fn insert(&mut self, slice: u32) -> bool {
        let byte = slice as usize / 8;
        if self.bits.len() <= byte {
            self.bits.resize(byte + 1, 0);
        }

        let new = !self.contains(slice);
        self.bits[byte] |= 1 << (slice % 8);
        new
    }

    /// Adds all slices of `other`.
    pub fn union_with(&mut self, other: &SliceSet) {
        self.bits.resize(self.bits.len().max(other.bits.len()), 0);
        for (ours, theirs) in self.bits.iter_mut().zip(&other.bits) {
            *ours |= theirs;
        }
    }

    /// Returns the number of slices in the set.
    pub fn len(&self) -> u32 {
        self.bits.iter().map(|b| b.count_ones()).sum()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.bits.iter().all(|&b| b == 0)
    }

    /// Iterates over the slices in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.bits.iter().enumerate().flat_map(|(i, &byte)| {
            (0..8u32)
                .filter(move |bit| byte & (1 << bit) != 0)
                .map(move |bit| i as u32 * 8 + bit)
        })
    }

    /// Returns the slices that are in this set but not in `other`.
    pub fn difference(&self, other: &SliceSet) -> SliceSet {
        let mut set = self.clone();
        for (ours, theirs) in set.bits.iter_mut().zip(&other.bits) {
            *ours &= !theirs;
        }
        set.trim();
        set
    }

    /// Returns the slices that are in both sets.
    pub fn intersection(&self, other: &SliceSet) -> SliceSet {
        let pairs = self.bits.iter().zip(&other.bits);
        let bits = pairs.map(|(ours, theirs)| ours & theirs).collect();
        let mut set = SliceSet { bits };
        set.trim();
        set
    }

    /// Returns the slices that are in either set.
    pub fn union(&self, other: &SliceSet) -> SliceSet {
        let mut set = self.clone();
        set.union_with(other);
        set
    }

    fn trim(&mut self) {
        while self.bits.last() == Some(&0) {
            self.bits.pop();
        }
    }
}

/// The first byte of a serialised set identifies its encoding.
const BITMAP: u8 = 0;
const GAPS: u8 = 1;
/// Maximum number of slices that a config may specify.
const SLICES_MAX: u32 = 4096;

impl From<SliceSet> for Vec<u8> {
    fn from(set: SliceSet) -> Vec<u8> {
        let mut gaps = vec![GAPS];
        let mut next = 0;
        for slice in set.iter() {
            // Encode as a varint, as in Protocol Buffers: seven bits per byte, least significant
            // first, with the top bit marking continuation.
            let mut gap = slice - next;
            while gap >= 0x80 {
                gaps.push(gap as u8 | 0x80);
                gap >>= 7;
            }
            gaps.push(gap as u8);
            next = slice + 1;
        }

        if gaps.len() <= set.bits.len() {
            gaps
        } else {
            [vec![BITMAP], set.bits].concat()
        }
    }
}

impl TryFrom<Vec<u8>> for SliceSet {
    type Error = &'static str;

    fn try_from(bytes: Vec<u8>) -> Result<Self, Self::Error> {
        let (&encoding, body) = bytes.split_first().ok_or("no form")?;
        match encoding {
            BITMAP if body.len() <= SLICES_MAX as usize / 8 => {
                let mut set = SliceSet { bits: body.into() };
                set.trim();
                Ok(set)
            }
            GAPS => decode_gaps(body),
            _ => Err("an unknown form of a set"),
        }
    }
}

/// Decodes the gaps between the members of a set. Each is a varint of one or two bytes.
fn decode_gaps(body: &[u8]) -> Result<SliceSet, &'static str> {
    let mut set = SliceSet::new();
    let mut bytes = body.iter();
    let mut next = 0u32;

    while let Some(&first) = bytes.next() {
        let mut gap = u32::from(first & 0x7f);
        if first & 0x80 != 0 {
            match bytes.next() {
                Some(&second) if second & 0x80 == 0 => gap |= u32::from(second) << 7,
                _ => return Err("a gap without an end"),
            }
        }

        let slice = next + gap;
        if slice >= SLICES_MAX {
            return Err("more slices than there can be");
        }
        set.insert(slice);
        next = slice + 1;
    }
    Ok(set)
}

impl FromIterator<u32> for SliceSet {
    fn from_iter<I: IntoIterator<Item = u32>>(iter: I) -> Self {
        let mut set = SliceSet::new();
        for slice in iter {
            set.insert(slice);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;
    use proptest::prelude::*;

    #[test]
    fn uses_shorter_encoding_and_rejects_invalid_input() {
        let len = |set: SliceSet| Vec::from(set).len();
        assert_eq!(len(SliceSet::new()), 1);
        assert_eq!(len((0..4096).collect()), 513);
        assert!(len((0..128).map(|i| i * 32).collect()) <= 130);
        for wrong in [
            &[][..],
            &[7],
            &[1, 0x80],
            &[1, 0xff, 0xff],
            &[1, 0xff, 0x7f],
            &[0; 514],
        ] {
            assert!(SliceSet::try_from(wrong.to_vec()).is_err(), "{wrong:?}");
        }
    }

    proptest! {
        #[test]
        fn encoding_round_trips(a in proptest::collection::btree_set(0u32..4096, 0..600)) {
            let set: SliceSet = a.iter().copied().collect();
            prop_assert_eq!(SliceSet::try_from(Vec::from(set.clone())), Ok(set));
        }

        #[test]
        fn matches_btree_set(a in proptest::collection::btree_set(0u32..4096, 0..60),
                                   b in proptest::collection::btree_set(0u32..4096, 0..60)) {
            let (sa, sb): (SliceSet, SliceSet) = (a.iter().copied().collect(), b.iter().copied().collect());
            let list = |s: &SliceSet| s.iter().collect::<BTreeSet<_>>();
            prop_assert_eq!(list(&sa), a.clone());
            prop_assert_eq!(list(&sa.difference(&sb)), &a - &b);
            prop_assert_eq!(list(&sa.intersection(&sb)), &a & &b);
            prop_assert_eq!(list(&sa.union(&sb)), &a | &b);
            prop_assert_eq!(sa.len() as usize, a.len());
        }
    }
}
