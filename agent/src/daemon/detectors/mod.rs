//! Looks for faults that fail clients although the probes and health checks pass.

pub mod comparison;
pub mod from_vip;
pub mod local_checks;
