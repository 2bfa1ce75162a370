//! Lets the random series that build their own worlds run in relay mode too.

use onemac_sim::config::Config;

/// The first seed that runs in relay mode.
const FIRST_RELAY_SEED: u64 = 1_000_000;

/// Returns this many seeds with flooding, and then a quarter as many in relay mode.
pub fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let relay_seeds = FIRST_RELAY_SEED..FIRST_RELAY_SEED + count.div_ceil(4);
    (0..count).chain(relay_seeds)
}

/// Gives a run the link mode of its seed.
pub fn with_link_of_seed(config: Config) -> Config {
    if config.seed >= FIRST_RELAY_SEED {
        config.in_relay_mode()
    } else {
        config
    }
}
