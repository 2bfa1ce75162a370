//! Loads the config and secret files, and derives this host's settings from them. The YAML parser
//! is a separate crate. [`keepalived`] reads the config files of that program.

pub mod combinations;
mod disruptions;
pub mod instance;
pub mod keepalived;
mod mistakes;
pub mod root_commands;
pub mod secret;
mod secret_mode;
pub mod setup;
