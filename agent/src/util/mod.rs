//! Small helpers shared by all modules: errors, standard output, files, addresses, clocks,
//! randomness, background work and process settings.

#[macro_use]
pub mod error;
#[macro_use]
pub mod stdout;

pub mod addresses;
pub mod clock;
pub mod container;
pub mod durable;
pub mod files;
pub mod hash;
pub mod memory;
pub mod names;
pub mod paced;
pub mod panics;
pub mod priority;
pub mod random;
pub mod runtime;
