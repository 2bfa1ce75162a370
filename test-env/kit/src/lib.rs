//! Utilities shared by the tests and benchmarks of all crates: building [`frames`] and sending them
//! ([`Injector`]), network namespaces ([`Netns`]), running external programs ([`command`]), seeded
//! random numbers ([`Rng`]), fuzzing ([`fuzz`]) and progress reporting ([`progress`]).
//!
//! This crate is independent of the rest of the project. For a complete lab with hosts, a router
//! and clients, see `onemac-test-env`.

pub mod command;
pub mod frames;
pub mod fuzz;
pub mod inject;
pub mod netns;
pub mod progress;
mod rng;

pub use inject::Injector;
pub use netns::Netns;
pub use rng::Rng;
