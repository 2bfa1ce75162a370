//! Size limits for messages between hosts, and the header that every protocol version can parse.

use onemac_core::node::Input;
use onemac_core::report::{ReceivedReport, ServingRole, Stamp};

/// Version of the protocol between hosts. Every host in a cluster must be able to read it, and
/// hosts with different versions never serve at the same time.
///
/// Hosts with this version skip extensions that were added later, up to
/// [`onemac_core::report::PROTOCOL_VERSION`] (see [`onemac_core::layout`]), so two consecutive
/// releases can serve alongside each other.
pub const VERSION: u8 = 7;

/// Maximum size of a message body, in bytes. This exceeds the largest report for the largest
/// possible configuration, which lists the relayed slices of 64 services for each of 255 hosts, all
/// with long names.
pub const MAX_BODY_LEN: usize = 5 << 18;

/// Length of the authentication header that precedes each datagram, in bytes.
pub const AUTH_HEADER_LEN: usize = 41;

/// Maximum payload of a frame or datagram, in bytes. This is the minimum IPv6 MTU of 1280 (RFC
/// 8200, section 5) minus the IPv6, UDP and authentication headers.
pub const MAX_PAYLOAD_LEN: usize = 1280 - 40 - 8 - AUTH_HEADER_LEN;

/// A decoded message to be passed to the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A report.
    Report(ReceivedReport),
    /// A report in another wire format, or with a protocol older than that of the previous release.
    /// Only its header counts.
    OtherVersion {
        /// Sender of the report.
        host: String,
        /// Incarnation and sequence number of the report.
        stamp: Stamp,
        /// The sender's role in the cluster.
        part: ServingRole,
        /// Whether the sender's version is newer than ours.
        newer: bool,
    },
    /// An outdated report that acknowledges a later stamp than ours, because both hosts' clocks
    /// jumped backwards.
    LaterIncarnation {
        /// Sender of the report.
        host: String,
        /// The acknowledged stamp.
        stamp: Stamp,
    },
}

impl Message {
    /// Returns the name of the sender.
    pub fn host(&self) -> &str {
        match self {
            Message::Report(heard) => &heard.report.host,
            Message::OtherVersion { host, .. } | Message::LaterIncarnation { host, .. } => host,
        }
    }

    /// Converts the message into an input for the core.
    pub fn into_input(self) -> Input {
        match self {
            Message::Report(heard) => Input::ReportsReceived(vec![heard]),
            Message::LaterIncarnation { stamp, .. } => Input::LaterIncarnation(stamp),
            Message::OtherVersion {
                host,
                stamp,
                part,
                newer,
            } => Input::OtherVersion {
                host,
                stamp,
                part,
                newer,
            },
        }
    }
}

/// Length of the fixed part of the header, which precedes the host name, in bytes. It is the same
/// in all versions and contains:
/// - the version
/// - the host's role ([`ServingRole`]): 0 for none, 1 for about to serve, 2 for serving
/// - the host's incarnation and the report's sequence number (8 bytes each, little-endian)
/// - the length of the host name
const HEADER: usize = 19;

/// Header at the start of every message, which all protocol versions can parse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// Protocol version.
    pub version: u8,
    /// The host's role in the cluster.
    pub part: ServingRole,
    /// The host's incarnation and the report's sequence number.
    pub stamp: Stamp,
    /// Name of the host that created the report.
    pub host: &'a str,
}

impl<'a> Header<'a> {
    /// Encodes the header.
    pub fn write(&self) -> Vec<u8> {
        let part = match self.part {
            ServingRole::None => 0,
            ServingRole::Candidate => 1,
            ServingRole::Serving => 2,
        };

        let mut bytes = vec![self.version, part];
        bytes.extend_from_slice(&self.stamp.incarnation.to_le_bytes());
        bytes.extend_from_slice(&self.stamp.seq.to_le_bytes());

        // The configuration limits host names to 63 characters.
        let name = &self.host.as_bytes()[..self.host.len().min(255)];
        bytes.push(name.len() as u8);
        bytes.extend_from_slice(name);
        bytes
    }

    /// Parses a header and returns it together with the remaining bytes.
    pub fn read(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (header, rest) = bytes.split_first_chunk::<HEADER>()?;
        let (host, rest) = rest.split_at_checked(header[HEADER - 1].into())?;

        let stamp = Stamp {
            incarnation: u64::from_le_bytes(*header[2..].first_chunk()?),
            seq: u64::from_le_bytes(*header[10..].first_chunk()?),
        };
        let part = match header[1] {
            0 => ServingRole::None,
            1 => ServingRole::Candidate,
            // It is safest to assume that a host with an unknown role is serving.
            _ => ServingRole::Serving,
        };

        let header = Header {
            version: header[0],
            part,
            stamp,
            host: std::str::from_utf8(host).ok()?,
        };
        stamp.is_valid().then_some((header, rest))
    }
}
