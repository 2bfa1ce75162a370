//! Stress conditions on the machine and the network that agents must survive. Each can be started independently, and
//! stops when its handle is dropped. Floods are in [`crate::flood`].

mod hogs;
mod memory;
mod rules;
mod stalled;

pub use hogs::Hogs;
pub use memory::{Pressure, Swapping, write_memory};
pub use rules::{ForeignRules, Rounds};
pub use stalled::{LogPipe, Supervisor};
