//! The wire format of a heartbeat, including the list of hosts whose messages do not arrive.

use onemac_core::report::{ServingRole, Stamp};

use super::body::{Body, Digest};
use super::fragments;
use crate::message::Header;

// Message types, stored in the byte after the header.
/// A heartbeat.
pub const HEARTBEAT: u8 = 0;
/// A heartbeat with its body.
pub const HEARTBEAT_WITH_BODY: u8 = 1;
/// A fragment of a body.
pub const FRAGMENT: u8 = 2;

/// Maximum number of hosts in a heartbeat's list of missing messages, whose length field is one
/// byte.
pub const MISSING_MAX: usize = 255;

/// Which of another host's messages do not reach this host, ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Missing {
    /// Frames are missing, and only datagrams arrive.
    Frames,
    /// The body is missing, or the proof that the messages are recent.
    Body,
    /// All direct messages are missing, and other hosts relay them.
    Direct,
    /// All messages are missing, or a body that other hosts should relay.
    Everything,
}

const ALL: [Missing; 4] = [
    Missing::Frames,
    Missing::Body,
    Missing::Direct,
    Missing::Everything,
];

/// Bit mask for a host's tag. The remaining two bits hold a [`Missing`].
const TAG: u16 = !3;

/// Returns the two-byte tag that identifies a host in the list of missing messages. If two hosts
/// have the same tag, the only effect is some unnecessary messages.
pub fn tag(host: &str) -> u16 {
    let hash = blake3::hash(host.as_bytes());
    u16::from_le_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]) & TAG
}

/// Contents of a heartbeat.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// The protocol version.
    pub version: u8,
    pub stamp: Stamp,
    pub part: ServingRole,
    pub digest: Digest,
    /// Missing messages, identified by the tag of their sender.
    pub missing: Vec<(u16, Missing)>,
    /// Changes since the body was created ([`Body::changes`]).
    pub changes: Vec<u8>,
}

impl Heartbeat {
    /// Encodes the start of every message: the header, the message type and the body's digest.
    fn write_prefix(&self, host: &str, kind: u8) -> Vec<u8> {
        let header = Header {
            version: self.version,
            part: self.part,
            stamp: self.stamp,
            host,
        };

        let mut bytes = header.write();
        bytes.push(kind);
        bytes.extend_from_slice(&self.digest);
        bytes
    }

    pub fn write(&self, host: &str, kind: u8) -> Vec<u8> {
        let mut bytes = self.write_prefix(host, kind);

        bytes.push(self.missing.len() as u8);
        for &(tag, missing) in &self.missing {
            bytes.extend_from_slice(&(tag | missing as u16).to_le_bytes());
        }

        bytes.extend_from_slice(&(self.changes.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&self.changes);
        bytes
    }

    /// Parses a heartbeat and returns it along with the remaining bytes.
    pub fn read<'a>(header: &Header<'_>, bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (digest, bytes) = bytes.split_first_chunk()?;

        let (count, bytes) = bytes.split_first()?;
        let (missing, bytes) = bytes.split_at_checked(usize::from(*count) * 2)?;
        let (entries, _) = missing.as_chunks();
        let missing = entries
            .iter()
            .map(|bytes| u16::from_le_bytes(*bytes))
            .map(|entry| (entry & TAG, ALL[usize::from(entry & !TAG)]))
            .collect();

        let (length, bytes) = bytes.split_first_chunk()?;
        let (changes, rest) = bytes.split_at_checked(u16::from_le_bytes(*length).into())?;

        let heartbeat = Heartbeat {
            version: header.version,
            stamp: header.stamp,
            part: header.part,
            digest: *digest,
            missing,
            changes: changes.to_vec(),
        };
        Some((heartbeat, rest))
    }

    /// Returns the messages that carry this heartbeat and its body, each at most `room` bytes long.
    pub fn messages(&self, host: &str, body: Option<&Body>, room: usize) -> Vec<Vec<u8>> {
        let Some(body) = body else {
            return vec![self.write(host, HEARTBEAT)];
        };

        let mut whole = self.write(host, HEARTBEAT_WITH_BODY);
        if whole.len() + body.bytes.len() <= room {
            whole.extend_from_slice(&body.bytes);
            return vec![whole];
        }

        let mut messages = vec![self.write(host, HEARTBEAT)];
        let prefix = self.write_prefix(host, FRAGMENT);
        for fragment in fragments::split(&body.bytes, room.saturating_sub(prefix.len())) {
            messages.push([&prefix[..], &fragment].concat());
        }
        messages
    }
}
