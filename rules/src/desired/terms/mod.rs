//! The fields, matches and sets that the other modules build their rules from.

pub(super) mod fields;
pub(super) mod ip;
pub(super) mod quick;
pub(super) mod quotes;
pub(super) mod sets;
