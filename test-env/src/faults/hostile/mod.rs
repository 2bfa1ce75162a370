//! Stress conditions on the machine and the network that agents must survive. Each can be started
//! independently, and stops when its handle is dropped. Floods are in [`crate::faults::flood`].

mod hogs;
mod memory;
mod rules;
mod stalled;

pub use hogs::CpuHogs;
pub use memory::{MemoryPressure, Swapping, write_memory};
pub use rules::{ForeignRules, ReloadStats};
pub use stalled::{LogPipe, Supervisor};
