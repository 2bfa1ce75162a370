//! The ARP budget ([`onemac_decisions::arp_budget`]) that all threads of this process share.

use onemac_decisions::arp_budget::{ArpBudget, BULK};
use parking_lot::Mutex;

use crate::util::clock;

pub static BUDGET: Mutex<ArpBudget> = Mutex::new(ArpBudget::new());

/// Counts one of a series of ARP frames, and returns whether it may be sent now.
pub fn try_spend() -> bool {
    BUDGET.lock().spend(clock::now(), BULK)
}

/// Blocks until one of a series of ARP frames may be sent, and counts it.
pub fn wait() {
    while !try_spend() {
        let available_at = BUDGET.lock().available_at(BULK);
        std::thread::sleep(available_at.since(clock::now()));
    }
}
