//! The nftables rules and sysctls that onemac needs, and how the rules are installed.
//!
//! [`ruleset`] turns a [`Wanted`] into a [`model::Ruleset`]: plain ordered data, no kernel in sight.
//! [`model::Ruleset::to_nft`] prints it as people type it; [`netlink::Netfilter`] installs the same data in one
//! transaction and reads it back. `running` changes slices and renews the lease while the rules are installed.
//! [`sysctl::wanted`] is the table of kernel settings, data only. [`firewall`] reads others' rules and tells which
//! packets they drop. [`Affinity::slice_of`] tells the slice that the kernel's hash gives a client.
//!
//! Not here: the owners of slices (onemac-core decides), links and addresses, and the writing of sysctls (the agent's).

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
