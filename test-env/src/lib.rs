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
//! Start with [`Lab`]. A [`Plan`] describes a lab, a [`Host`] is a cluster member,
//! [`clients::dns::Prober`] runs the clients, and [`Capture`] captures packets.

pub mod clients;
mod config;
mod evidence;
mod failure;
pub mod faults;
mod host;
mod incident;
mod lab;
pub mod measure;
pub mod moves;
pub mod network;
mod processes;
mod report;
mod reports;
mod seeds;
pub mod servers;
pub mod soak;
mod vocabulary;
mod wait;

pub use clients::background_sender::BackgroundSender;
pub use clients::browser::Browser;
pub use clients::ping::{PingReplies, Pinger, ping_all};
pub use config::{ClusterConfig, LAB_LEASE, Member};
pub use failure::{LossOrDelay, SafetyViolation};
pub use faults::delivery_failure::delivery_failures;
pub use faults::hypervisor::{Hypervisor, Queue};
pub use faults::loss::{Direction, TrafficClass};
pub use faults::paused_thread::PausedThread;
pub use faults::slow_link::{Delay, SlowLink};
pub use host::{AgentOptions, CommandOutput, Host};
pub use incident::{Incident, Verdict};
pub use lab::{Lab, Plan, owned_slices, settled_slices};
pub use measure::arrivals::ArrivalCounters;
pub use measure::generation::generation;
pub use measure::median::{median, median_difference, median_ratio};
pub use measure::snapshot::Snapshot;
pub use network::bridge::{FdbEntry, FdbWatch, Switch};
pub use network::capture::{Capture, Frame};
pub use network::netns::Netns;
pub use network::open_vswitch::OpenVswitch;
pub use network::topology::{addr, client_v4, client_v6, neighbour_v4, neighbour_v6};
pub use onemac_testkit::{Rng, command::run};
pub use processes::agent::{binary, built_program};
pub use processes::bind_mounts::command_with_mounts;
pub use processes::cgroup::Cgroup;
pub use processes::janitor::remove;
pub use processes::private_dirs::PrivateDirs;
pub use processes::process::Process;
pub use processes::terminal::Terminal;
pub use reports::{find_warnings, has_event, has_warning, warning_says};
pub use seeds::seeds_from_env;
pub use servers::identity::{Server, connect_from, fetch_tcp, query_udp};
pub use servers::real_server::{GATEWAY4, GATEWAY6, Placement, RealServer};
pub use servers::vrrp::Vrrp;
pub use vocabulary::{known_code, known_event_kind, known_phrase};
pub use wait::{FatalError, PATIENCE, poll_until};
