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
///
/// Only the previous release is supported as a peer. An older one gets a capability only where
/// meeting it would otherwise be unsafe, or where its reports or recordings could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// Gives notice before it takes over without a majority.
    TakeoverNotice,
    /// Lets a host that is leaving, drained or has weight 0 serve if no other can.
    LastResort,
    /// Waits for serving hosts that its config does not list.
    UnlistedHosts,
    /// Compares the generations of configs.
    Generations,
    /// Relays misdirected packets. Without this, it would accept both the flooded and the relayed
    /// copy of a frame.
    MisdirectedRelay,
    /// Sends its [`Grade`](crate::grade::Grade), and ranks hosts by it.
    Grades,
    /// Sends its [`Loads`](crate::load::Loads), and applies shares and closed ports to ownership.
    Load,
    /// Relies on a promise that is limited to [recent peers](crate::report::Promised::RecentPeers).
    LimitedPromise,
    /// Lets an active host that is held down keep a service without `preempt`.
    HeldDownKeepsRole,
    /// Sends its [`RetryTimes`](crate::load::RetryTimes).
    RetryTimes,
    /// Sends the state of its [default routers](crate::probe_results::DefaultRouter).
    DefaultRouters,
    /// Leaves `default` out of the choice of a VIP's receiver, if another service has all its ports.
    ReceiverPerVip,
}

impl Capability {
    /// Returns whether hosts with this protocol version have the capability.
    pub fn is_in(self, protocol: u8) -> bool {
        let first = match self {
            Self::TakeoverNotice | Self::LastResort | Self::UnlistedHosts => 8,
            Self::Generations | Self::MisdirectedRelay => 9,
            Self::Grades => 10,
            Self::Load | Self::LimitedPromise | Self::HeldDownKeepsRole => 12,
            Self::RetryTimes | Self::DefaultRouters => 14,
            Self::ReceiverPerVip => 15,
        };
        protocol >= first
    }
}
