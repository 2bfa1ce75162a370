//! Files that the agent writes, and that a later agent or command reads back.

pub mod applied;
pub mod checkpoint;
pub mod durable;
pub mod files;
pub mod generation_file;
pub mod kernel_objects;
pub mod recording;
