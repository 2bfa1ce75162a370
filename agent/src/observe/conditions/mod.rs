//! Structured representation of the problems that a cluster or host can have.
//!
//! Detection code builds a [`Condition`]. Its [`Code`], [`Severity`] and subject are
//! machine-readable. Its text is only for display, and nothing may depend on it.
//!
//! - `codes` is the table of stable codes, with how each is handled and what `onemac explain`
//!   prints.
//! - `text` formats the conditions of the cluster as text, delegating two groups of them to `hold`
//!   and `rotation`.
//! - `local`, `kernel`, `client`, `address`, `firewall`, `load`, `comparison`, `probe`,
//!   `server` and `zone` each have the conditions and messages of one area.
//! - `peer` encodes and decodes the faults that hosts report to each other.
//! - `policy` has the few cases in which a condition departs from its code's row.
//! - `status` converts conditions to the entries of the status.
//! - `event` formats the core's events.
//! - `reference` renders the table for the terminal and for the manual.

mod address;
mod client;
pub mod codes;
mod comparison;
pub mod event;
mod firewall;
mod forward_rules;
mod hold;
mod kernel;
mod load;
mod local;
mod peer;
mod policy;
mod probe;
pub mod reference;
mod rotation;
mod server;
mod status;
mod text;
mod zone;

use onemac_core::node::HoldReason;

pub use onemac_core::unhealthy::Unhealthy;

pub use self::address::AddressFault;
pub use self::client::{ClientFault, Ipv6Fault, LocalConflict, STOP_KEEPALIVED};
pub use self::codes::Code;
use self::codes::{cluster, config, network, service};
pub use self::comparison::FailingHost;
pub use self::firewall::{DropDetails, FirewallFault, Traffic};
pub use self::forward_rules::ServerPorts;
pub use self::hold::HoldContext;
pub use self::kernel::KernelFault;
pub use self::load::LoadFault;
pub use self::local::{LocalFault, RecordingFailure};
pub use self::peer::ReportedFault;
pub use self::probe::ProbeFault;
pub use self::probe::relay::switch_to_relay_mode;
pub use self::rotation::RotationStage;
pub use self::server::ServerFault;
pub use self::text::{Text, subject_state};
pub use self::zone::StaleZone;
use crate::config::secret::SecretId;

/// A problem with the cluster or with this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// This host is running but must not serve. `outage` is set if no other host is serving either.
    Held {
        reason: HoldReason,
        context: HoldContext,
        outage: bool,
    },
    /// The kernel has stopped accepting VIP traffic although the host should be serving.
    LeaseExpired,
    /// The hosts have disagreed about the membership for too long.
    NoAgreement { hosts: Vec<String> },
    /// A peer's heartbeats have stopped. `partitioned` is set if at least half of the cluster is
    /// silent, and `serving` is set if this host is serving.
    HostDown {
        host: String,
        silent_s: u64,
        partitioned: bool,
        serving: bool,
    },
    /// A peer has stopped without being drained and has not come back. `is_overdue` is set once a
    /// reboot no longer explains that.
    HostLeft {
        host: String,
        absent_s: u64,
        is_overdue: bool,
    },
    /// No heartbeat has ever arrived from these peers.
    NeverSeen {
        hosts: Vec<String>,
        gossip_port: u16,
    },
    /// These peers are up but have not finished joining.
    Joining { hosts: Vec<String> },
    /// These peers acknowledge heartbeats too slowly. Each is listed with its delay in
    /// milliseconds.
    SlowPeers { delays_ms: Vec<(String, u64)> },
    /// These peers send heartbeats but receive nothing.
    CannotReceive { hosts: Vec<String> },
    /// Only small frames reach these peers.
    SmallMtu { hosts: Vec<String> },
    /// These peers are reachable by gossip but not on the VIP's segment.
    NotOnSegment {
        hosts: Vec<String>,
        interface: String,
    },
    /// These peers use an incompatible protocol version.
    ProtocolMismatch { hosts: Vec<String> },
    /// Datagrams from these peers fail authentication.
    SecretMismatch { hosts: Vec<String> },
    /// Gossip datagrams were rejected recently.
    RejectedDatagrams {
        forged: u64,
        replayed: u64,
        unknown: u64,
        last_sender: Option<String>,
        gossip_port: u16,
    },
    /// Authenticated messages could not be decoded recently.
    UndecodableMessages { count: u64 },
    /// These peers run with a configuration that differs in `keys`.
    ConfigMismatch {
        hosts: Vec<String>,
        keys: Vec<String>,
    },
    /// These hosts take part in gossip but are missing from this host's configuration.
    UnlistedHosts {
        hosts: Vec<String>,
        keys: Vec<String>,
    },
    /// This host has loaded a new configuration, but these peers have not.
    ConfigPendingOnPeers { hosts: Vec<String> },
    /// These peers have loaded a new configuration, but this host has not.
    ConfigPendingHere { hosts: Vec<String> },
    /// The config file differs from the active configuration.
    ConfigFileChanged { file: String, change: FileChange },
    /// No host is eligible to serve a service.
    ServiceUnserved {
        service: String,
        unavailable: Vec<UnavailableHost>,
    },
    /// A host that was taken out of service keeps serving because no other host can.
    LastResort {
        host: String,
        service: String,
        excluded: Excluded,
        unavailable: Vec<UnavailableHost>,
    },
    /// A host that was taken out of service has become active, and keeps the service.
    StaysActive {
        host: String,
        service: String,
        excluded: Excluded,
    },
    /// A role check has passed on a host while another was active. `active` is the host that is
    /// active now.
    TwoPrimaries {
        service: String,
        barred: String,
        active: Option<String>,
    },
    /// No host serves a service, and `host` waits for others after its boot. `was_last_active` is
    /// whether its own record names it.
    AwaitsLastActive {
        service: String,
        host: String,
        awaited: Vec<String>,
        was_last_active: bool,
    },
    /// A service's health check is failing on a host.
    ServiceUnhealthy {
        service: String,
        host: String,
        reason: String,
        failover: Failover,
    },
    /// A host fails its clients while its peers serve theirs.
    FailsClients(FailingHost),
    /// A host serves an older version of a DNS zone than a peer.
    ZoneBehind(StaleZone),
    /// A real server's health check is failing.
    RealServerUnhealthy {
        service: String,
        server: String,
        reason: String,
    },
    /// A service is overloaded, or its load is unknown.
    Load(LoadFault),
    /// A subsystem of this agent has a fault.
    Local(LocalFault),
    /// This host's packet path has a fault.
    Kernel(KernelFault),
    /// This host has a fault that affects its clients.
    Client(ClientFault),
    /// These peers report a fault that affects their clients.
    Peer {
        hosts: Vec<String>,
        fault: ReportedFault,
    },
    /// The probes reveal a fault in the network.
    Probe(ProbeFault),
    /// A server on this host is not set up for the VIPs.
    Server(ServerFault),
    /// The configuration is valid but risky. The text comes from the config crate, which
    /// `onemac check` also uses.
    ConfigAdvice(Text),
    /// A secret rotation is in progress. `accepted` lists this host's secrets, newest first.
    SecretRotation {
        accepted: Vec<SecretId>,
        file: String,
        stage: RotationStage,
    },
    /// These peers run an older release, which supports only `cluster_protocol`.
    MixedVersions {
        hosts: Vec<String>,
        cluster_protocol: u8,
        own_protocol: u8,
    },
    /// Without this host, the `remaining` hosts would have no quorum. `one_suffices` is set if
    /// starting just one of the `absent` hosts would restore it.
    LeavingLosesQuorum {
        host: String,
        remaining: Vec<String>,
        configured: usize,
        absent: Vec<String>,
        one_suffices: bool,
    },
}

/// How the config file differs from the active configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileChange {
    /// A reload would make the changes that these phrases describe.
    Reloadable(Vec<String>),
    NeedsRestart,
    /// The file is missing, unreadable or invalid.
    Unusable,
}

/// The reason why a host would normally not accept new clients for a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excluded {
    Leaving,
    Drained,
    ZeroWeight,
}

/// A host that is configured for a service, but does not serve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnavailableHost {
    pub name: String,
    /// The reason, in the words of the status.
    pub why: String,
}

/// What has happened to the clients of a service that is unhealthy on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    /// Clients have moved to healthy hosts.
    Moved,
    /// Clients stay on this host because the only healthy hosts are drained.
    HealthyHostDrained,
    /// Clients stay on this host because no host is healthy.
    NoHealthyHost,
    /// No host is accepting the clients.
    Unserved,
}

/// How a condition affects clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Nothing is wrong yet. The status lists this under `notes`.
    Notice,
    /// Clients are still served, but with less redundancy or capacity.
    Warning,
    /// Clients get no reply, or replies from two hosts. This is `urgent` in the status.
    Critical,
}

impl Condition {
    pub fn code(&self) -> &'static Code {
        match self {
            Self::Held {
                reason, context, ..
            } => hold::code(reason, context),
            Self::LeaseExpired => &cluster::LEASE_EXPIRED,
            Self::NoAgreement { .. } => &cluster::NO_AGREEMENT,
            Self::HostDown { .. } => &cluster::HOST_DOWN,
            Self::HostLeft { .. } => &cluster::HOST_LEFT,
            Self::NeverSeen { .. } => &cluster::HOST_NEVER_SEEN,
            Self::Joining { .. } => &cluster::HOST_JOINING,
            Self::SlowPeers { .. } => &cluster::HOST_SLOW,
            Self::CannotReceive { .. } => &cluster::HOST_CANNOT_RECEIVE,
            Self::SmallMtu { .. } => &network::MTU_TOO_SMALL,
            Self::NotOnSegment { .. } => &network::HOST_NOT_ON_SEGMENT,
            Self::ProtocolMismatch { .. } => &config::PROTOCOL_MISMATCH,
            Self::SecretMismatch { .. } => &config::SECRET_MISMATCH,
            Self::RejectedDatagrams { .. } => &network::GOSSIP_REJECTED,
            Self::UndecodableMessages { .. } => &config::MESSAGES_UNDECODABLE,
            Self::ConfigMismatch { .. } => &config::CONFIG_MISMATCH,
            Self::UnlistedHosts { .. } => &config::HOST_NOT_IN_CONFIG,
            Self::ConfigPendingOnPeers { .. } | Self::ConfigPendingHere { .. } => {
                &config::CONFIG_PENDING
            }
            Self::ConfigFileChanged { .. } => &config::CONFIG_FILE_CHANGED,
            Self::ServiceUnserved { .. } => &service::SERVICE_UNSERVED,
            Self::LastResort { .. } | Self::StaysActive { .. } => &service::LAST_RESORT,
            Self::TwoPrimaries { .. } => &service::TWO_PRIMARIES,
            Self::AwaitsLastActive { .. } => &service::AWAITING_LAST_ACTIVE,
            Self::ServiceUnhealthy { .. } => &service::SERVICE_UNHEALTHY,
            Self::RealServerUnhealthy { .. } => &service::REAL_SERVER_UNHEALTHY,
            Self::FailsClients(_) => &service::HOST_FAILS_CLIENTS,
            Self::ZoneBehind(_) => &service::ZONE_BEHIND,
            Self::Load(fault) => fault.code(),
            Self::Local(fault) => fault.code(),
            Self::Kernel(fault) => fault.code(),
            Self::Client(fault) => fault.code(),
            Self::Peer { .. } => &cluster::PEER_WARNING,
            Self::Probe(fault) => fault.code(),
            Self::Server(_) => &service::SERVER_SETUP,
            Self::ConfigAdvice(_) => &config::CONFIG_ADVICE,
            Self::SecretRotation { .. } => &config::SECRET_ROTATION,
            Self::MixedVersions { .. } => &config::MIXED_VERSIONS,
            Self::LeavingLosesQuorum { .. } => &cluster::LEAVING_LOSES_QUORUM,
        }
    }
}

impl From<LocalFault> for Condition {
    fn from(fault: LocalFault) -> Self {
        Self::Local(fault)
    }
}

impl From<KernelFault> for Condition {
    fn from(fault: KernelFault) -> Self {
        Self::Kernel(fault)
    }
}

impl From<ClientFault> for Condition {
    fn from(fault: ClientFault) -> Self {
        Self::Client(fault)
    }
}

#[cfg(test)]
mod tests;
