//! Generates and installs the nftables rules that onemac needs, and lists the required sysctls.
//!
//! [`ruleset`] turns a [`Wanted`] into a [`model::Ruleset`], which is plain ordered data and does not touch the kernel.
//! [`model::Ruleset::to_nft`] prints it in nft syntax, and [`netlink::Netfilter`] installs the same data in one
//! transaction and reads it back. `running` updates slices and renews the lease once the rules are installed.
//! [`sysctl::wanted`] lists the kernel settings as data. [`firewall`] reads the rules of other software and determines
//! which packets they drop. [`Affinity::slice_of`] computes the slice that the kernel's hash assigns to a client.
//!
//! This crate does not decide slice ownership, which is the job of onemac-core. Links, addresses and writing the
//! sysctls are handled by the agent.

mod bytecode;
pub mod firewall;
mod jhash;
pub mod model;
pub mod netlink;
mod running;
pub mod sysctl;
mod text;
mod userdata;
mod wanted;

pub use model::{MacAddr, Protocol, TABLE};
pub use running::{Counted, Forwarded, KeptClient, Probed, ReadBack, Renewal};
pub use wanted::{
    Affinity, CHECKS_GROUP, ELSEWHERE_MAX, FORWARD_SLOTS, Forward, Forwarding, Gateway, HERE, INSIDE_MAX,
    Indexes, KeptConnection, Lease, Persistence, Probes, RELAYED_FOR, RealServer, Sent, ServerPlace, Service,
    SliceState, Token, Wanted, directing_mac, gateway_mac, joined_group, ruleset, shared_device_mac,
};
