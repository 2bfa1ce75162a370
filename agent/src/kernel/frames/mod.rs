//! The Ethernet frames that the agent itself sends and receives.

pub mod added_vips;
pub mod arp_budget;
pub mod arp_ndp;
pub mod conflict;
pub mod filter;
pub(super) mod igmp_mld;
mod recent_senders;
pub mod responder;
pub mod segment;
pub mod socket;
