//! Counters and snapshots with which a test observes the hosts and the test machine.

pub(crate) mod arrivals;
pub(crate) mod drops;
pub mod forwarding;
pub(crate) mod generation;
pub mod inventory;
pub mod machine;
pub(crate) mod median;
pub(crate) mod snapshot;
pub mod watch;
