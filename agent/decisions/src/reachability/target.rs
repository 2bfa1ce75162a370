//! The results of the latest probes, and the machines that they are sent to.

use std::net::IpAddr;

/// Number of probes that decide whether probes fail. They do if at most one of them was answered,
/// and stop once all were.
const WINDOW: u32 = 4;
/// Number of losses among the last 32 probes above which a router is reported as unreliable, and
/// above which it remains so.
const LOSSY: u32 = 8;
const STILL_LOSSY: u32 = 3;
/// Number of replies in a row that an unreliable router must also have sent.
const LOSS_FREE: u32 = 20;

/// The results of the last 32 probes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// The newest probe is in bit 0. A set bit is a lost probe.
    losses: u32,
    pub is_failing: bool,
}

impl History {
    /// Records the result of a probe. `is_unacknowledged` means that other evidence contradicts a
    /// reply, so that only a whole window of them ends a failure.
    pub fn record(&mut self, is_answered: bool, is_unacknowledged: bool) {
        self.losses = self.losses << 1 | u32::from(!is_answered);

        let lost = self.lost_of_last(WINDOW);
        let has_recovered = lost == 0 || (self.was_interruption() && !is_unacknowledged);
        self.is_failing = if self.is_failing {
            !has_recovered
        } else {
            lost >= WINDOW - 1
        };
    }

    /// Returns whether two replies have followed a single burst of lost probes. Asking for more
    /// could exhaust the router's rate limit.
    fn was_interruption(&self) -> bool {
        matches!(self.losses & 0x3ff, 0b01_1100 | 0b11_1100)
    }

    /// Returns whether at least half of the latest probes were lost.
    pub fn is_doubtful(&self) -> bool {
        self.lost_of_last(WINDOW) >= WINDOW / 2
    }

    /// Returns whether all of the latest probes were answered.
    pub fn is_loss_free(&self) -> bool {
        self.lost_of_last(WINDOW) == 0
    }

    pub fn lost_of_last(&self, probes: u32) -> u32 {
        (self.losses & ((1 << probes) - 1)).count_ones()
    }

    /// Returns whether any probes were lost apart from those in outages.
    pub fn has_partial_loss(&self) -> bool {
        // An outage of the target loses a whole window of probes in a row.
        let in_outage = (0..WINDOW).fold(u32::MAX, |all, age| all & self.losses >> age);
        let outages = (0..WINDOW).fold(0, |any, age| any | in_outage << age);

        // Losses at either end of the history may be the beginning or the end of one.
        let inner = u32::MAX.unbounded_shl(self.losses.trailing_ones())
            & u32::MAX.unbounded_shr(self.losses.leading_ones());
        self.losses & inner & !outages != 0
    }

    /// Returns whether the probes have gone entirely unanswered for a while.
    pub fn is_silent(&self) -> bool {
        self.lost_of_last(WINDOW - 1) == WINDOW - 1
    }
}

/// A router or a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub address: IpAddr,
    /// Its MAC address, once it has been heard from.
    pub mac: Option<[u8; 6]>,
    pub history: History,
    is_lossy: bool,
}

impl Target {
    pub fn new(address: IpAddr, mac: Option<[u8; 6]>) -> Self {
        Target {
            address,
            mac,
            history: History::default(),
            is_lossy: false,
        }
    }

    pub fn record(&mut self, is_answered: bool) {
        self.history.record(is_answered, false);

        let losses = self.history.losses;
        // A few long runs of losses are reboots rather than a lossy link.
        let runs = (losses & !(losses << 1)).count_ones();
        self.is_lossy = if self.is_lossy {
            losses.count_ones() > STILL_LOSSY || self.history.lost_of_last(LOSS_FREE) > 0
        } else {
            (losses.count_ones() > LOSSY || self.history.is_failing) && runs > STILL_LOSSY
        };
    }

    /// Returns whether its latest probe was answered, or it has not been probed yet.
    pub fn is_responsive(&self) -> bool {
        self.history.lost_of_last(1) == 0
    }

    /// Returns whether there is no reason to warn about it.
    pub fn is_reliable(&self) -> bool {
        !self.history.is_failing && !self.is_lossy
    }
}
