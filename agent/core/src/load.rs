//! What a host publishes about the load on each of its services, and the share that it asks for.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

/// A server that cannot handle this many of every thousand requests is overloaded.
pub const OVERLOADED_PER_MILLE: u16 = 10;

/// The state of a host's services by name. Those in the default state are omitted.
pub type Loads = BTreeMap<String, ServiceLoad>;

/// How many milliseconds the retry of a health check takes over TCP, for each service that the host
/// serves only because its timeouts are excused.
pub type RetryTimes = BTreeMap<String, u32>;

/// The state of one service on one host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceLoad {
    /// The part of its weight that the host asks for. A follower uses its leader's.
    pub share: Share,
    /// How many of every thousand requests the server could not handle in the latest sample, or
    /// `None` if that is unknown.
    pub overload_per_mille: Option<u16>,
    /// Whether nothing listens on the service's port. This matters only while its check fails.
    pub is_port_closed: bool,
}

impl ServiceLoad {
    /// Returns whether the latest sample shows that the server does not keep up.
    pub fn is_overloaded(&self) -> bool {
        self.overload_per_mille >= Some(OVERLOADED_PER_MILLE)
    }
}

/// The part of its weight that a host asks for, as one factor for each reason to reduce it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The percentage that `slow_start` allows.
    pub slow_start: u8,
    /// The percentage that `balance: load` allows.
    pub balance: u8,
}

impl Share {
    /// The whole weight.
    pub const FULL: Share = Share {
        slow_start: 100,
        balance: 100,
    };

    /// Returns the percentage of its weight that the host gets, in the range 1..=100.
    pub fn percent(self) -> u8 {
        let product = u16::from(self.slow_start) * u16::from(self.balance);
        (product / 100).clamp(1, 100) as u8
    }
}

impl Default for Share {
    fn default() -> Self {
        Share::FULL
    }
}
