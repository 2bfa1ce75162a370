//! The agent's process: its signals, its supervisor, its restart and its files.

#[cfg(test)]
mod released_tests;
pub mod restart;
pub mod run_files;
pub mod secrets;
pub mod signals;
pub mod systemd;
