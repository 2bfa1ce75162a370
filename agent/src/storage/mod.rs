//! Files that the agent writes, and that a later agent or command reads back.
//!
//! [`catalog`] lists them. Each is a [`boot_file::BootFile`] or, if it must outlast a reboot, a
//! [`durable_file::DurableFile`].

pub mod active_config;
pub mod applied;
pub mod boot_file;
pub mod catalog;
pub mod checkpoint;
pub mod crash_backoff;
pub mod crash_marker;
pub mod durable_file;
pub mod findings;
pub mod generation;
pub mod last_active;
pub mod recording;
pub mod restrictions;
pub mod short_runs;
