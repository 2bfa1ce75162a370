//! The I/O on the service and gossip networks: probes, relay mode, messages and announcements.

pub mod announcements;
pub mod probes;
pub mod relay;
pub mod slice_states;
pub mod transports;
