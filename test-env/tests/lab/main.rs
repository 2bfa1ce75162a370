//! End-to-end tests with real packets: each test builds hosts, a switch, a router and clients from
//! network namespaces.
//!
//! They need root and Debian packages, so they are marked `#[ignore]`; `test-env/test --all` runs
//! them. They are modules of one executable because linking one executable for each file took
//! minutes.

mod addresses;
mod coexistence;
mod combinations;
mod director;
mod faults;
mod firewall_parity;
mod firewalld;
mod hardened;
mod harness;
mod health;
mod host_setup;
mod ipvlan;
mod ipvs;
mod long_lived;
mod migration;
mod network;
mod operation;
mod quick_start;
mod recorded;
mod relay;
mod released;
mod roles;
mod servers;
mod traffic;
mod two_hosts;
