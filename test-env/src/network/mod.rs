//! The lab's network: its namespaces, switches and addresses, and the frames on it.

pub(crate) mod bridge;
pub(crate) mod capture;
pub mod frames;
pub(crate) mod netns;
pub(crate) mod open_vswitch;
pub(crate) mod snooping;
pub(crate) mod strict_switch;
pub(crate) mod topology;
