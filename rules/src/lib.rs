//! Generates and installs the nftables rules that onemac needs, and lists the required sysctls.
//!
//! [`ruleset`] turns a [`DesiredState`] into a [`model::Ruleset`], which is plain ordered data and
//! does not touch the kernel. [`model::Ruleset::to_nft`] prints it in nft syntax, and
//! [`netlink::Netfilter`] installs the same data in one transaction and reads it back. `running`
//! updates slices and renews the lease once the rules are installed. [`sysctl::for_interfaces`]
//! lists the kernel settings as data. [`firewall`] reads the rules of other software and determines
//! which packets they drop. [`Affinity::slice_of`] computes the slice that the kernel's hash
//! assigns to a client.
//!
//! This crate does not decide slice ownership, which is the job of onemac-core. Links, addresses
//! and writing the sysctls are handled by the agent.

#![cfg_attr(
    not(test),
    warn(
        clippy::match_bool,
        clippy::needless_for_each,
        clippy::manual_let_else,
        clippy::semicolon_if_nothing_returned
    )
)]

mod bytecode;
mod desired;
pub mod firewall;
mod jhash;
pub mod model;
pub mod netlink;
mod running;
pub mod sysctl;
mod text;
mod userdata;

pub use desired::{
    ALIVE_PORT, Affinity, CHECKS_GROUP, ComparedPort, DesiredState, FORWARD_SLOTS, Filtering,
    Forward, ForwardedConnection, Forwarding, Gateway, HostFirewall, Indexes, LOCAL_PRIORITY,
    Lease, MAX_INTERNAL_INTERFACES, MAX_REMOTE_CONNECTIONS, NOTIFY_BURST, NOTIFY_RATE, Persistence,
    Probes, RELAYED_RETENTION, RealServer, Route, SIGHTING_RETENTION, ServerLocation,
    ServerTraffic, Service, ServiceAddress, SliceState, TEST_CLIENT4, TEST_CLIENT6, Token,
    WILL_BE_MASKED, director_source_mac, gateway_mac, joined_group, macvlan_mac,
    placeholder_network, ruleset,
};
pub use desired::{EarlyTakeover, ForwardingGuard, GuardedInterface};
pub use model::{MacAddr, PortRange, Protocol, TABLE};
pub use running::ResetGuard;
pub use running::{
    ForwardedConnections, PacketCounts, PersistentClient, ProbeArrivals, ReadBack, Renewal,
    SharedEdit, SharedKey, SharedMap, SharedValue, Sighting, StoredConnection,
};
