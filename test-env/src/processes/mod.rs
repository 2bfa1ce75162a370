//! Starts, confines and removes the processes of a lab.

pub(crate) mod agent;
pub(crate) mod bind_mounts;
pub(crate) mod cgroup;
pub(crate) mod file_limit;
pub(crate) mod janitor;
pub(crate) mod private_dirs;
pub(crate) mod process;
pub(crate) mod terminal;
