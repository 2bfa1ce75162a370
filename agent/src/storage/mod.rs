//! Files that the agent writes, and that a later agent or command reads back.

pub mod active_config;
pub mod applied;
pub mod checkpoint;
pub mod crash_backoff;
pub mod crash_marker;
pub mod generation_file;
pub mod kernel_objects;
pub mod recording;
pub mod short_runs;
