//! The measurements from which a host's load signal is derived.
//!
//! The signal overstates a host's loss if most of a UDP socket's traffic goes to the host's own
//! address. A server that listens on each address separately avoids that.
//!
//! The built-in signal has three sources:
//!
//! - The kernel drops datagrams at a full UDP receive buffer. The signal is their share of the
//!   service's packets.
//! - A TCP accept queue overflows. The signal is 20 %.
//! - The busy server repeatedly lets its check time out, or drops the first query of a DNS check.
//!   The signal is 20 %.
//!
//! The 20 % is a constant rather than a measurement, so the status and the metrics do not show it
//! as a loss.

use std::fmt;

use onemac_core::load::OVERLOADED_PER_MILLE;

/// The signal of a server that does not keep up, if it is unknown by how much. No measurement
/// has this value, so that other hosts do not show it as a loss.
pub(super) const UNQUANTIFIED_PER_MILLE: u16 = 200;

/// Drops are compared with at least this many packets, so that one corrupt datagram does not make
/// an idle server look overloaded.
const MIN_PACKETS: u64 = 200;

/// Returns the signal for a measured loss.
pub(super) fn measured(per_mille: u16) -> u16 {
    match per_mille {
        UNQUANTIFIED_PER_MILLE => UNQUANTIFIED_PER_MILLE + 1,
        _ => per_mille,
    }
}

/// What has happened at a service's sockets since the previous reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketReading {
    /// Datagrams that the kernel dropped at full UDP sockets.
    pub dropped: u64,
    /// Packets that the host accepted for the service. They are only counted after recent drops.
    pub accepted: Option<u64>,
    /// Whether a TCP listener has dropped connections and still has a long queue.
    pub has_listen_overflow: bool,
}

impl SocketReading {
    pub(super) fn per_mille(self) -> u16 {
        let lost = match self.accepted {
            Some(accepted) => (self.dropped * 1000 / accepted.max(MIN_PACKETS)).min(1000) as u16,
            None => 0,
        };

        // A connection has any number of packets, so a ratio would mean little for TCP.
        if self.has_listen_overflow && lost < OVERLOADED_PER_MILLE {
            return UNQUANTIFIED_PER_MILLE;
        }
        measured(lost)
    }
}

/// Why a service has no load signal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SignalError {
    /// The service names no ports.
    NoPorts,
    /// Nothing listens on its ports in the agent's network namespace.
    NoSockets,
    /// Listing the sockets failed with this error.
    Unreadable(String),
    /// The `load_signal` command failed with this error.
    CommandFailed(String),
    /// The command printed something other than a percentage.
    InvalidOutput,
}

impl fmt::Display for SignalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoPorts => f.write_str("neither the service nor its check names a port"),
            Self::NoSockets => f.write_str("no socket of this host listens on its VIPs and ports"),
            Self::Unreadable(error) => write!(f, "cannot list the sockets: {error}"),
            Self::CommandFailed(error) => write!(f, "the `load_signal` command failed: {error}"),
            Self::InvalidOutput => f.write_str(
                "the output of the `load_signal` command does not begin with a whole number from \
                 0 to 100",
            ),
        }
    }
}
