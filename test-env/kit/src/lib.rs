//! Utilities shared by the tests and benchmarks of all crates: building [`frames`] and sending them ([`Injector`]),
//! network namespaces ([`Netns`]), running external programs ([`command`]), seeded random numbers ([`Dice`]), fuzzing
//! ([`damage`]) and progress reporting ([`progress`]).
//!
//! This crate is independent of the rest of the project. For a complete lab with hosts, a router and clients, see
//! `onemac-test-env`.

pub mod command;
pub mod damage;
mod dice;
pub mod frames;
pub mod inject;
pub mod netns;
pub mod progress;

pub use dice::Dice;
pub use inject::Injector;
pub use netns::Netns;
