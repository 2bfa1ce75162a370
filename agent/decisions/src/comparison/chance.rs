//! The hypergeometric distribution: how likely it is that events fall unevenly on two groups of
//! slices. Owners are assigned by a hash, so no pattern among the clients can favour one group.

use std::f64::consts::TAU;

/// A group of slices, and the number of them in which something has happened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub hits: u32,
    pub slices: u32,
}

impl Part {
    /// Returns 0 if there are no slices.
    pub fn fraction(self) -> f64 {
        f64::from(self.hits) / f64::from(self.slices.max(1))
    }
}

/// Returns the chance that `part` gets so few hits, or fewer, if every slice is equally likely.
pub(super) fn of_so_few(part: Part, rest: Part) -> f64 {
    let all_slices = part.slices + rest.slices;
    let all_hits = part.hits + rest.hits;
    let ln_chance = ln_choose(part.slices, part.hits) + ln_choose(rest.slices, rest.hits)
        - ln_choose(all_slices, all_hits);

    // Each further term moves one hit from `part` to `rest`.
    let mut term = ln_chance.exp();
    let mut sum = term;
    for moved in 0..part.hits.min(rest.slices - rest.hits) {
        let hits = part.hits - moved;
        let other_hits = rest.hits + moved;
        term *= f64::from(hits) / f64::from(part.slices - hits + 1);
        term *= f64::from(rest.slices - other_hits) / f64::from(other_hits + 1);
        sum += term;
    }
    sum
}

fn ln_choose(all: u32, chosen: u32) -> f64 {
    ln_factorial(all) - ln_factorial(chosen) - ln_factorial(all - chosen)
}

/// Stirling's series, whose error is under 0.3 %.
fn ln_factorial(n: u32) -> f64 {
    if n < 2 {
        return 0.0;
    }

    let n = f64::from(n);
    n * n.ln() - n + (TAU * n).ln() / 2.0 + 1.0 / (12.0 * n)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values were computed with exact integers.
    #[test]
    fn matches_exact_values() {
        let part = |hits, slices| Part { hits, slices };
        for (own, rest, exact) in [
            (part(0, 512), part(30, 512), 6.013e-10),
            (part(5, 512), part(60, 512), 5.152e-14),
            (part(3, 256), part(700, 768), 8.826e-171),
            (part(1, 8), part(7, 8), 5.051e-03),
            (part(8, 8), part(8, 8), 1.0),
            (part(0, 8), part(0, 8), 1.0),
        ] {
            let ratio = of_so_few(own, rest) / exact;
            assert!((0.99..1.01).contains(&ratio), "{own:?} {rest:?}: {ratio}");
        }
    }
}
