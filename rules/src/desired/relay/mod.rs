//! Relay mode, in which the host that receives a packet passes it to the owner of its slice.

pub(super) mod chains;
pub(super) mod maps;
pub(super) mod misdirected;
pub(super) mod probe;
