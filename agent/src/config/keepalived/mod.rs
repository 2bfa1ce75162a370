//! Reads keepalived's config files, for an import or to find out what a running keepalived does.

pub mod input;
pub mod running;
