//! Network interfaces: the service interface, the macvlans on top of it, and those of other
//! software.

pub(super) mod addresses;
pub mod bridge_filter;
pub mod ethtool;
pub(super) mod events;
pub(super) mod fence;
pub(super) mod gate;
pub(super) mod guests;
pub(super) mod host_addresses;
pub mod internal;
pub mod link;
pub(crate) mod lister;
pub mod modes;
pub mod occupant;
mod source_rewrite;
pub mod survey;
