//! The simulator's random number generator. A seed produces the same run on every machine and in
//! every version.

/// The purposes for which a run draws random numbers. Each has a stream of its own, so that a new
/// draw for one purpose leaves the rest of the run as it was.
pub(crate) mod stream {
    pub const CLUSTER: u64 = 1;
    pub const PLAN: u64 = 2;
    pub const WORLD: u64 = 3;
    pub const RETURNING_HOSTS: u64 = 4;
    pub const CONNECTION_LIFETIME: u64 = 5;
    pub const KIND_AND_CLIENTS: u64 = 6;
    pub const SERVICES: u64 = 7;
    pub const HEALTH_FAILURES: u64 = 8;
    pub const DELIVERY_FAILURES: u64 = 9;
    pub const WEIGHTS: u64 = 10;
    pub const FOREIGN_MACHINES: u64 = 11;
    pub const IS_ADMIN_RUN: u64 = 12;
    pub const ADMIN_RUN: u64 = 13;
    pub const SITE: u64 = 14;
    pub const IS_PERSISTENT_RUN: u64 = 15;
    pub const PERSISTENT_PLAN: u64 = 16;
    pub const IS_PAUSE_RUN: u64 = 17;
    pub const PAUSED_HOST: u64 = 18;
    pub const PAUSE_PLAN: u64 = 19;
    pub const RELAY_RUN: u64 = 20;
    pub const FEATURES: u64 = 21;
    pub const LOCAL_FEATURES: u64 = 22;
    pub const TRACKED_LINK_FAILURES: u64 = 23;
    pub const SERVICE_CHANGE: u64 = 28;
    pub const ARP: u64 = 29;
    pub const RELAY_SITE: u64 = 30;
    pub const HOOKS: u64 = 41;
    pub const WITHOUT_VIPS: u64 = 42;
    pub const SERVER_CRASHES: u64 = 43;
    /// The edits in a config file. Add the file's number.
    pub const FILE_EDITS: u64 = 100;
}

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
        from[self.index(from.len())].clone()
    }

    /// Returns an index into a list of this length.
    pub fn index(&mut self, len: usize) -> usize {
        self.0.below(len)
    }
}
