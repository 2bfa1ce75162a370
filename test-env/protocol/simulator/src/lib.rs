//! A deterministic cluster simulator.
//!
//! The simulator drives the same [`onemac_decisions::agent::Agent`] as the daemon. In its simulated
//! worlds, clocks drift, hosts crash, stall and recover, kernels delay or reject changes, datagrams
//! are lost, duplicated, delayed and reordered, and links fail in one or both directions. A seed
//! reproduces a run exactly.
//!
//! A run ([`run::run`]) has two phases. In the first, [`fault`]s are injected while the
//! [`check`]ers verify that no flow ever has two owners, no service has two active hosts, and no
//! live connection is reset. In the second, all faults heal. Within stated time bounds, every slice
//! must then have an owner, and clients whose connections died with a host must receive a reset. A
//! failing run is reduced to a minimal set of faults ([`shorten`]).
//!
//! The simulator does not model packet contents, the kernel's rules (which are tested in
//! rules/tests/ruleset/packets.rs), datagram authentication, or several machines with the same
//! name.
//!
//! It models connections by slice, so a host that loses a tracked link keeps them. Only runs of
//! operator actions have slow hooks.
//!
//! In a series, every service has a health check, whose results go through flap damping. Scripted
//! scenarios and pinned seeds have no checks, tracked links, persistent drains or stop timeout
//! unless they set `config.local`. Without checks, the core is told directly that a service is
//! unhealthy.

#![forbid(unsafe_code)]

pub mod check;
pub mod clock;
pub mod config;
pub mod convergence;
pub mod fault;
pub mod files;
pub mod kernel;
pub mod knowledge;
pub mod mask;
pub mod name;
pub mod network;
mod recovery;
pub mod relay;
pub mod rng;
pub mod run;
pub mod scenarios;
pub mod shorten;
pub mod summary;
pub mod world;
