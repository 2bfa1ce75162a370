//! The agent's process: its signals, its supervisor, its restart and its files.

pub mod bar_files;
pub mod drain_file;
pub mod restart;
pub mod run_files;
pub mod secrets;
pub mod signals;
pub mod systemd;
