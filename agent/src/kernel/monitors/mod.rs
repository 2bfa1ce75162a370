//! Watches the kernel for conditions that keep clients from being served.

pub mod boot_file;
pub mod conntrack;
pub mod frame_watch;
pub(super) mod interference;
pub mod ipv6_forwarding;
pub(super) mod not_routed;
pub mod return_path;
pub mod reverse_path;
