//! Faults that a test can inject into hosts and the network.

pub(crate) mod delivery_failure;
pub mod flood;
pub mod hostile;
pub(crate) mod hypervisor;
pub(crate) mod loss;
pub mod pair;
mod panics;
pub(crate) mod paused_thread;
pub(crate) mod slow_link;
pub mod under_load;
