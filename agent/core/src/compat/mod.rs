//! Everything that exists only because of earlier releases.
//!
//! The rules never compare protocol versions. Where a peer may be too old for one, they ask for a
//! [`Capability`]. [`layout`] converts the fields of a report from the order in which releases
//! added them, and [`recording`] converts the inputs in old recordings.

pub mod layout;
mod reasons;
pub mod recording;

/// The protocol version of release 0.1.0, whose reports have no
/// [`Details`](crate::report::Details).
pub const OLDEST_PROTOCOL: u8 = 7;

/// Something that every host of this release does, but a host of an earlier one may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// Gives notice before it takes over without a majority.
    TakeoverNotice,
    /// Lets a host that is leaving, drained or has weight 0 serve if no other can.
    LastResort,
    /// Waits for serving hosts that its config does not list.
    UnlistedHosts,
    /// Compares configs key by key, and ignores the keys that may differ between hosts.
    ConfigKeys,
    /// Sends unsolicited ARP replies to show that its replies get through.
    Proofs,
    /// Exchanges the state of real servers with other directors.
    RealServerMessages,
    /// Compares the generations of configs.
    Generations,
    /// Reads faults as data, and does not need their text.
    EncodedFaults,
    /// Decrypts commands and their replies.
    SealedMessages,
    /// Counts only the client frames of the IP version whose delivery probes are missing.
    DeliveryPerIpVersion,
    /// Relays misdirected packets. Without this, it would accept both the flooded and the relayed
    /// copy of a frame.
    MisdirectedRelay,
    /// Sends its [`Grade`](crate::grade::Grade), and ranks hosts by it.
    Grades,
    /// Keeps a drain across a reboot.
    PersistentDrain,
    /// Syncs an applied config to disk before it replies.
    DurableApply,
    /// Sends its [`Loads`](crate::load::Loads), and applies shares and closed ports to ownership.
    Load,
    /// Relies on a promise that is limited to [recent peers](crate::report::Promised::RecentPeers).
    LimitedPromise,
    /// Lets an active host that is held down keep a service without `preempt`.
    HeldDownKeepsRole,
    /// Exchanges the details of real server drains.
    RealServerDeploys,
    /// Exchanges the connections that drained servers have left.
    RealServerConnections,
    /// Sends its [`RetryTimes`](crate::load::RetryTimes).
    RetryTimes,
    /// Sends the state of its [default routers](crate::probe_results::DefaultRouter).
    DefaultRouters,
    /// Acknowledges, corrects and renews the entries that directors share.
    Replication,
    /// Sends a hash of the run-time changes to real servers, and their list only if hashes differ.
    ChangeHashes,
    /// Reassembles a message that was split because it exceeds one frame.
    MessageParts,
    /// Leaves `default` out of the choice of a VIP's receiver, if another service has all its ports.
    ReceiverPerVip,
    /// Lists its lasting connections, and wakes the clients in a failed peer's list.
    LastingConnections,
    /// Exchanges the counts by which hosts are compared.
    Tallies,
}

impl Capability {
    /// Returns whether hosts with this protocol version have the capability.
    pub fn is_in(self, protocol: u8) -> bool {
        let first = match self {
            Self::TakeoverNotice
            | Self::LastResort
            | Self::UnlistedHosts
            | Self::ConfigKeys
            | Self::Proofs
            | Self::RealServerMessages => 8,
            Self::Generations
            | Self::EncodedFaults
            | Self::SealedMessages
            | Self::DeliveryPerIpVersion
            | Self::MisdirectedRelay => 9,
            Self::Grades | Self::PersistentDrain | Self::DurableApply => 10,
            Self::Load
            | Self::LimitedPromise
            | Self::HeldDownKeepsRole
            | Self::RealServerDeploys => 12,
            Self::RealServerConnections => 13,
            Self::RetryTimes | Self::DefaultRouters | Self::Replication => 14,
            Self::ChangeHashes
            | Self::MessageParts
            | Self::ReceiverPerVip
            | Self::LastingConnections
            | Self::Tallies => 15,
        };
        protocol >= first
    }
}
