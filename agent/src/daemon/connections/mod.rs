//! Finds, lists, closes and wakes the clients' connections when slices move.

pub mod closing;
pub mod connection_lists;
pub mod conntrack_scan;
pub mod guest_flows;
pub mod waking;
