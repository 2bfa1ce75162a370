//! The simulator's random number generator. A seed produces the same run on every machine and in
//! every version.

/// A stream of random numbers, identified by a seed and a purpose.
#[derive(Clone, Debug)]
pub struct SimRng(onemac_testkit::Rng);

impl SimRng {
    /// Creates the generator for the given seed and purpose.
    pub fn new(seed: u64, purpose: u64) -> Self {
        let mut rng = onemac_testkit::Rng::new(seed ^ purpose.wrapping_mul(0xd134_2543_de82_ef95));
        rng.next_u64();
        SimRng(rng)
    }

    /// Returns a number in `0..below`, or 0 if `below` is 0.
    pub fn below(&mut self, below: u64) -> u64 {
        self.0.below(below as usize) as u64
    }

    /// Returns a number in `from..=to`.
    pub fn between(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to - from + 1)
    }

    /// Returns `true` with a probability of `permille` in 1,000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns a random element of `from`.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize].clone()
    }
}
