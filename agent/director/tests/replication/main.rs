//! Simulates the replication between directors, packet by packet. See
//! docs/internals/replication.md.

mod director;
mod kernel;
mod nat;
mod promises;
mod random;
mod scenarios;
mod unacknowledged;
mod world;
