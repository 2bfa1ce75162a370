//! Clients on the host itself: its programs, and guests such as containers and virtual machines.

pub(super) mod bridge;
pub(crate) mod clients;
pub(super) mod forwarded_replies;
pub(super) mod guest_replies;
pub(super) mod guests;
pub(super) mod hairpin;
pub(super) mod single_writer;
pub(super) mod vip_sources;
