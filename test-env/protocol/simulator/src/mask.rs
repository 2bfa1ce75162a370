//! Compact, fast sets of slices across all services.

use std::fmt;

/// A set of up to 256 slices across all services.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Mask([u64; 4]);

impl Mask {
    /// Adds a slice.
    pub fn insert(&mut self, bit: u32) {
        self.0[(bit / 64) as usize] |= 1 << (bit % 64);
    }

    /// Removes a slice.
    pub fn remove(&mut self, bit: u32) {
        self.0[(bit / 64) as usize] &= !(1 << (bit % 64));
    }

    /// Whether a slice is in the set.
    pub fn contains(&self, bit: u32) -> bool {
        self.0[(bit / 64) as usize] & (1 << (bit % 64)) != 0
    }

    /// Returns the slices in both sets.
    pub fn and(&self, other: &Mask) -> Mask {
        self.combine(other, |a, b| a & b)
    }

    /// Returns the slices of this set that are not in the other.
    pub fn minus(&self, other: &Mask) -> Mask {
        self.combine(other, |a, b| a & !b)
    }

    /// Returns the slices in either set.
    pub fn or(&self, other: &Mask) -> Mask {
        self.combine(other, |a, b| a | b)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; 4]
    }

    /// Returns the number of slices.
    pub fn len(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Iterates over the slices in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.into_iter().enumerate().flat_map(|(i, mut word)| {
            std::iter::from_fn(move || {
                let bit = (word != 0).then(|| word.trailing_zeros())?;
                word &= word - 1;
                Some(i as u32 * 64 + bit)
            })
        })
    }

    fn combine(&self, other: &Mask, f: impl Fn(u64, u64) -> u64) -> Mask {
        let mut mask = *self;
        mask.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(a, b)| *a = f(*a, b));
        mask
    }
}

impl Extend<u32> for Mask {
    fn extend<T: IntoIterator<Item = u32>>(&mut self, slices: T) {
        for slice in slices {
            self.insert(slice);
        }
    }
}

/// Collects the union of several sets.
impl FromIterator<Mask> for Mask {
    fn from_iter<T: IntoIterator<Item = Mask>>(masks: T) -> Self {
        masks
            .into_iter()
            .fold(Mask::default(), |all, mask| all.or(&mask))
    }
}

impl fmt::Debug for Mask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterates_over_slices_in_order() {
        let slices = [0, 1, 63, 64, 100, 191, 192, 255];
        let mut mask = Mask::default();
        slices.iter().for_each(|&slice| mask.insert(slice));
        assert_eq!(mask.iter().collect::<Vec<_>>(), slices);
        assert_eq!(Mask::default().iter().next(), None);
    }
}
