//! Simulates the replication between directors, packet by packet.
//!
//! Two to four directors run `Replica` and `Briefing` against a model of the rules for `direct`. A
//! seed lasts two simulated hours, with IPv4 and IPv6, idle and half-closed connections, reused
//! ports, lost and delayed datagrams, failing kernel calls, drains, restarts, reboots and pulled
//! cables. `promises` checks every packet.
//!
//! `REPLICATION_FROM=1000 REPLICATION_SEEDS=500` selects other seeds for
//! `clients_keep_their_servers`. With `REPLICATION_SEEDS=1`, it prints every packet and event.
//! `test-env/bench/replication` measures the CPU time of real directors.
//!
//! The simulator has no conntrack and no `local` servers, which the lab and the tester of
//! combinations cover. Nor does it have partitions in which both sides serve.

mod director;
mod kernel;
mod nat;
mod promises;
mod random;
mod scenarios;
mod unacknowledged;
mod world;
