//! Limits on the size of a configuration. They are far above the size of real clusters and only
//! guard against mistakes and attacks.

/// Maximum file size in bytes. This is enough for 256 hosts and 64 services with 256 servers each.
pub const MAX_TEXT_BYTES: usize = 1 << 20;
/// Maximum number of YAML nodes after alias expansion, which stops alias bombs early.
pub const MAX_NODES: usize = 100_000;
/// Maximum total length of all keys and values after alias expansion, in bytes.
pub const MAX_EXPANDED_BYTES: usize = 4 << 20;
/// Maximum number of errors that are listed for one file.
pub const MAX_PROBLEMS: usize = 100;
/// Maximum nesting depth of lists and mappings, also after alias expansion. A valid config needs at
/// most six levels.
pub const MAX_DEPTH: usize = 32;
/// Maximum number of VIPs.
pub const MAX_VIPS: usize = 64;
/// Maximum number of hosts. Gossip and the ownership table have been tested up to this size.
pub const MAX_HOSTS: usize = 256;
/// Minimum number of slices. Fewer could not be distributed evenly.
pub const MIN_SLICES: u32 = 16;
/// Maximum number of slices. More would not improve the balance and would slow down every ownership
/// change.
pub const MAX_SLICES: u32 = 4096;
/// Default number of slices.
pub const DEFAULT_SLICES: u32 = 1024;
/// Maximum weight of a host.
pub const MAX_WEIGHT: u8 = 100;
/// Maximum number of services.
pub const MAX_SERVICES: usize = 64;
/// Maximum number of entries in a service's `ports`.
pub const MAX_PORTS: usize = 64;
/// Maximum number of entries in a service's `role_hooks`.
pub const MAX_ROLE_HOOKS: usize = 64;
/// Maximum number of entries in a service's `track_interfaces`.
pub const MAX_TRACKED_INTERFACES: usize = 64;
/// Maximum number of entries in a service's `addresses`.
pub const MAX_SERVICE_ADDRESSES: usize = 64;
/// Maximum number of entries in a service's `routes`.
pub const MAX_SERVICE_ROUTES: usize = 64;
/// Length of the label that a DNS check with `random_label` puts before its `query`.
pub const RANDOM_LABEL_LENGTH: usize = 16;
/// Maximum number of real servers per service.
pub const MAX_SERVERS: usize = 256;
/// The gossip port of generated configs. It is not 7946, which Docker Swarm and MetalLB use.
pub const GOSSIP_PORT: u16 = 7953;
/// The interface that the agent creates on each host to hold the VIPs. A host cannot use this name
/// for its `interface`.
pub const VIP_INTERFACE: &str = "onemac0";
/// The interface that the agent creates for the real servers' gateway.
pub const GATEWAY_INTERFACE: &str = "onemac1";

/// Whether this is the name of an interface that an agent creates: one of the two names above,
/// optionally with the suffix `-NAME` for an additional instance on the same host.
#[must_use]
pub fn is_agent_interface(name: &str) -> bool {
    matches!(
        name.split('-').next(),
        Some(VIP_INTERFACE | GATEWAY_INTERFACE)
    )
}
