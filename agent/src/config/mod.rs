//! Loads the config and secret files, and derives this host's settings from them. The YAML parser
//! is a separate crate.

pub mod changed_keys;
pub mod combinations;
mod disruptions;
pub mod instance;
mod mistakes;
pub mod secret;
mod secret_mode;
pub mod setup;
