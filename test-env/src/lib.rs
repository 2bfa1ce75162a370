//! A network lab for testing onemac with real packets.
//!
//! Hosts are network namespaces on a Linux bridge. A router connects that LAN to a client network, where a single
//! machine owns whole address ranges, so hundreds of clients are cheap to simulate. Every host runs a DNS server from
//! Debian that includes the host's name in each reply. Everything is created at runtime under a unique prefix, and is
//! removed no matter how the run ends.
//!
//! This crate is not a simulator: it uses neither fake time nor a fake network. The daemon itself uses nothing from it.
//!
//! Start with [`Lab`]. A [`Plan`] describes a lab, a [`Host`] is a cluster member, [`dns::Prober`] runs the clients,
//! and [`Capture`] captures packets.

mod agent;
mod arrivals;
mod blind;
mod bridge;
mod browser;
mod capture;
mod chatter;
mod definition;
pub mod dns;
mod drops;
mod failure;
pub mod faults;
pub mod flood;
pub mod forwarding;
pub mod frames;
mod generation;
mod host;
pub mod hostile;
mod in_place;
pub mod inventory;
mod janitor;
pub mod keepalived;
mod lab;
mod loss;
pub mod machine;
mod median;
pub mod moves;
mod nameserver;
mod netns;
pub mod numbered;
mod open_vswitch;
mod own_files;
pub mod pair;
mod ping;
mod process;
mod real_server;
mod report;
mod server;
mod slow_cable;
mod snapshot;
mod snooping;
pub mod soak;
pub mod tcp;
mod terminal;
mod topology;
mod wait;
pub mod watch;
pub mod web;

pub use agent::binary;
pub use arrivals::Arrivals;
pub use blind::{blind, warns_of};
pub use bridge::{FdbEntry, FdbWatch, Switch};
pub use browser::Browser;
pub use capture::{Capture, Frame};
pub use chatter::Chatter;
pub use definition::{Definition, Member};
pub use failure::{LossOrDelay, SafetyViolation};
pub use generation::generation;
pub use host::{Ended, Host, Surroundings};
pub use in_place::in_place;
pub use janitor::remove;
pub use lab::{Lab, Plan, owned_slices};
pub use loss::{Way, What};
pub use median::median;
pub use netns::Netns;
pub use onemac_testkit::{Dice, command::run};
pub use open_vswitch::OpenVswitch;
pub use own_files::OwnFiles;
pub use ping::{PingReplies, Pinger, ping_all};
pub use process::Process;
pub use real_server::{GATEWAY4, GATEWAY6, RealServer};
pub use server::{Server, ask_udp, connect_from, fetch_tcp};
pub use slow_cable::{Delay, SlowCable};
pub use snapshot::Snapshot;
pub use terminal::Terminal;
pub use topology::{addr, client_v4, client_v6, neighbour_v4, neighbour_v6};
pub use wait::{Hopeless, poll_until};
