//! A network lab for testing onemac with real packets.
//!
//! Hosts are network namespaces on a Linux bridge. A router connects that LAN to a client network,
//! where a single machine owns whole address ranges, so hundreds of clients are cheap to simulate.
//! Every host runs a DNS server from Debian that includes the host's name in each reply. Everything
//! is created at runtime under a unique prefix, and is removed no matter how the run ends.
//!
//! This crate is not a simulator: it uses neither fake time nor a fake network. The daemon itself
//! uses nothing from it.
//!
//! Start with [`Lab`]. A [`Plan`] describes a lab, a [`Host`] is a cluster member, [`dns::Prober`]
//! runs the clients, and [`Capture`] captures packets.

mod agent;
pub mod applications;
mod arrivals;
mod background_sender;
mod bind_mounts;
mod bridge;
mod browser;
mod capture;
mod cgroup;
mod config;
mod delivery_failure;
pub mod dns;
mod drops;
mod evidence;
mod failure;
pub mod faults;
pub mod flood;
pub mod forwarding;
pub mod frames;
mod generation;
mod host;
pub mod hostile;
mod hypervisor;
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
pub mod pair;
mod paused_thread;
mod ping;
mod private_dirs;
mod process;
mod real_server;
mod report;
mod server;
mod slow_link;
mod snapshot;
mod snooping;
pub mod soak;
mod strict_switch;
pub mod tcp;
mod terminal;
mod topology;
mod vrrp;
mod wait;
pub mod watch;
pub mod web;

pub use agent::binary;
pub use arrivals::ArrivalCounters;
pub use background_sender::BackgroundSender;
pub use bind_mounts::command_with_mounts;
pub use bridge::{FdbEntry, FdbWatch, Switch};
pub use browser::Browser;
pub use capture::{Capture, Frame};
pub use cgroup::Cgroup;
pub use config::{ClusterConfig, LAB_LEASE, Member};
pub use delivery_failure::{delivery_failures, has_warning};
pub use failure::{LossOrDelay, SafetyViolation};
pub use generation::generation;
pub use host::{AgentOptions, CommandOutput, Host};
pub use hypervisor::{Hypervisor, Queue};
pub use janitor::remove;
pub use lab::{Lab, Plan, owned_slices};
pub use loss::{Direction, TrafficClass};
pub use median::median;
pub use netns::Netns;
pub use onemac_testkit::{Rng, command::run};
pub use open_vswitch::OpenVswitch;
pub use paused_thread::PausedThread;
pub use ping::{PingReplies, Pinger, ping_all};
pub use private_dirs::PrivateDirs;
pub use process::Process;
pub use real_server::{GATEWAY4, GATEWAY6, RealServer};
pub use server::{Server, connect_from, fetch_tcp, query_udp};
pub use slow_link::{Delay, SlowLink};
pub use snapshot::Snapshot;
pub use terminal::Terminal;
pub use topology::{addr, client_v4, client_v6, neighbour_v4, neighbour_v6};
pub use vrrp::Vrrp;
pub use wait::{FatalError, poll_until};
