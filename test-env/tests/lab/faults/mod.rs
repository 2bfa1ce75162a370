//! Tests what clients see when a host, a link or an agent fails.

mod anti_entropy;
mod delivery_failure;
mod failover;
mod incidents;
mod interference;
mod lease;
mod link_faults;
mod partition;
mod reception;
mod stalls;
mod under_load;
