//! The ARP budget ([`onemac_decisions::arp_budget`]) that all threads of this process share.

use onemac_decisions::arp_budget::ArpBudget;
pub use onemac_decisions::arp_budget::{BACKGROUND, REPEATS, SERIES};
use parking_lot::Mutex;

use crate::util::clock;

pub static BUDGET: Mutex<ArpBudget> = Mutex::new(ArpBudget::new());

/// Counts one of a series of ARP frames, and returns whether it may be sent now.
pub fn try_spend(limit: usize) -> bool {
    BUDGET.lock().spend(clock::now(), limit)
}

/// Blocks until an ARP frame can be sent without exceeding `limit` frames per second, and counts
/// it.
pub fn wait(limit: usize) {
    while !BUDGET.lock().spend(clock::now(), limit) {
        let available_at = BUDGET.lock().available_at(limit);
        std::thread::sleep(available_at.since(clock::now()));
    }
}
