//! Datagram authentication and replay protection.
//!
//! A datagram is `kind (1) | sender's nonce (8) | receiver's nonce (8) | counter (8) | MAC (16) |
//! body`, with little-endian integers. A nonce identifies one run of one agent. The MAC is the
//! first half of a keyed BLAKE3 hash over the sender's and receiver's addresses, the preceding
//! header fields and the body.
//!
//! - Computing a MAC requires the key, and it is valid only for these two addresses, so a datagram
//!   cannot be reflected or forwarded to a third host.
//! - A host knows the receiver's nonce only if it has heard from the receiver's current run, so
//!   earlier recordings are rejected.
//! - The counter increases within a run, and a sliding window over the last 64 values rejects
//!   duplicates.
//! - A sender's retired nonces remain rejected, so its old runs cannot be replayed to a running
//!   receiver.
//!
//! If a peer's current nonce may have been retired by mistake, its session is reset. To that peer,
//! this looks like a new run, because the number of resets is added to our nonce.
//!
//! There are two keys during secret rotation. Each greeting lists the secrets that its sender
//! accepts, and a datagram is signed with the first key that the peer accepts. Nonces, counters and
//! windows are kept per peer and not per key, so a datagram is never accepted a second time under
//! another key.
//!
//! This module does not provide confidentiality. The cluster state is readable on the network.

mod handshake;
mod key;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use onemac_core::time::Time;

pub use self::key::{Key, SecretId};
use crate::frames::{self, Mac, is_authentic};
use crate::message::AUTH_HEADER_LEN;

/// Length of the header before the body, in bytes.
pub const HEADER: usize = AUTH_HEADER_LEN;
/// Length of the header fields before the MAC, and the offsets of the numbers among them.
const SIGNED: usize = 25;
const SENDER_NONCE_OFFSET: usize = 1;
const RECEIVER_NONCE_OFFSET: usize = 9;
const COUNTER_OFFSET: usize = 17;

/// Maximum number of retired nonces remembered per sender. Each restart of the sender's agent
/// retires one.
const RETIRED_MAX: usize = 4096;

/// Number of datagrams sent to a peer before another greeting advertises the accepted secrets. This
/// works out to about once a second.
const GREETING_EVERY: u32 = 16;

/// The type of a datagram's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A greeting or the reply to one. It carries the nonces and the IDs of the secrets that the
    /// sender accepts.
    Hello,
    /// A chitchat datagram.
    Chitchat,
    /// A report, or a part of one.
    Report,
    /// A message from one agent to another.
    PeerMessage,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        [Kind::Hello, Kind::Chitchat, Kind::Report, Kind::PeerMessage]
            .into_iter()
            .find(|&k| k as u8 == byte)
    }
}

/// Result of verifying a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum Verified<'a> {
    /// The datagram is authentic and has not been seen before.
    New(Kind, &'a [u8]),
    /// The datagram is authentic but predates this run or the handshake. The caller must reply with
    /// a greeting.
    NeedsGreeting,
    /// The datagram is authentic but is a duplicate or comes from an earlier run of the sender.
    Replay,
    /// The datagram was not signed with one of our keys for this pair of addresses.
    Forged,
}

/// An agent's authentication state for all of its peers.
pub struct Authenticator {
    /// Accepted keys. Datagrams are signed with the first one that the peer accepts.
    keys: Vec<Key>,
    me: SocketAddr,
    nonce: u64,
    sessions: BTreeMap<SocketAddr, Session>,
}

#[derive(Default)]
struct Session {
    /// Nonce of the peer's current run, or 0 if it is not known yet.
    nonce: u64,
    /// Nonces of the peer's earlier runs, each with the highest counter that was accepted from it.
    retired: VecDeque<(u64, u64)>,
    /// Number of times that this session was started over. It is added to our nonce for this peer.
    resets: u64,
    /// When a datagram from the peer was last accepted.
    accepted_at: Time,
    sent: u64,
    newest: u64,
    /// Replay window. Bit `i` is set if counter `newest - i` has been received.
    seen: u64,
    /// Secret that signed the peer's latest datagram.
    last_secret: Option<SecretId>,
    /// Secrets that the peer accepts, in order of preference. Empty if it has not advertised them.
    accepts: Vec<SecretId>,
    /// Number of datagrams sent to the peer since the last greeting.
    since_greeting: u32,
    /// When a datagram from the peer was last answered with a greeting.
    greeted_at: Option<Time>,
}

/// Secrets that a peer uses and accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSecrets {
    /// Secret that signed the peer's latest datagram.
    pub last: Option<SecretId>,
    /// Secrets that the peer accepts, in order of preference. Empty if it has not advertised them.
    pub accepts: Vec<SecretId>,
}

impl Authenticator {
    /// Creates an authenticator for address `me` with one or two keys. `nonce` must be non-zero and
    /// unique to this run.
    pub fn new(keys: Vec<Key>, me: SocketAddr, nonce: u64) -> Self {
        Authenticator {
            keys,
            me,
            nonce,
            sessions: BTreeMap::new(),
        }
    }

    /// Replaces the keys, keeping the peers' nonces and counters.
    pub fn set_keys(&mut self, keys: Vec<Key>) {
        self.keys = keys;
        for session in self.sessions.values_mut() {
            session.since_greeting = GREETING_EVERY;
        }
    }

    /// Returns the secrets that a peer uses and accepts.
    pub fn peer_secrets(&self, peer: SocketAddr) -> PeerSecrets {
        let Some(session) = self.sessions.get(&peer) else {
            return PeerSecrets::default();
        };
        PeerSecrets {
            last: session.last_secret,
            accepts: session.accepts.clone(),
        }
    }

    /// Returns whether it is time to send the peer another greeting that advertises the accepted
    /// secrets.
    fn greeting_due(&self, peer: SocketAddr) -> bool {
        self.sessions
            .get(&peer)
            .is_some_and(|p| p.since_greeting >= GREETING_EVERY)
    }

    /// Returns whether the peer's nonce is known. Until it is, the peer accepts only greetings from
    /// us.
    fn knows_peer(&self, peer: SocketAddr) -> bool {
        self.sessions.get(&peer).is_some_and(|p| p.nonce != 0)
    }

    /// Builds a signed datagram for `to`.
    pub fn sign(&mut self, to: SocketAddr, kind: Kind, body: &[u8]) -> Vec<u8> {
        let session = self.sessions.entry(to).or_default();
        let their_nonce = session.nonce;
        let key_index = session.choose_key(&self.keys);
        session.since_greeting += 1;
        if kind != Kind::Hello {
            return self.write(to, kind, their_nonce, key_index, body);
        }

        session.since_greeting = 0;
        let accepted_ids: Vec<u8> = self.keys.iter().flat_map(|key| key.id.0).collect();
        self.write(to, kind, their_nonce, key_index, &accepted_ids)
    }

    fn write(
        &mut self,
        to: SocketAddr,
        kind: Kind,
        their_nonce: u64,
        key_index: usize,
        body: &[u8],
    ) -> Vec<u8> {
        let session = self.sessions.entry(to).or_default();
        session.sent += 1;
        let our_nonce = self.nonce.wrapping_add(session.resets);

        let mut datagram = Vec::with_capacity(HEADER + body.len());
        datagram.push(kind as u8);
        datagram.extend_from_slice(&our_nonce.to_le_bytes());
        datagram.extend_from_slice(&their_nonce.to_le_bytes());
        datagram.extend_from_slice(&session.sent.to_le_bytes());

        let key = self.keys.get(key_index).map_or(&[0; 32], |key| &key.gossip);
        let mac = mac(key, self.me, to, &datagram, body);
        datagram.extend_from_slice(&mac);
        datagram.extend_from_slice(body);
        datagram
    }

    /// Builds the reply to a `datagram` for which [`Authenticator::verify`] requested a greeting.
    /// The reply echoes the sender's nonce without assuming that the nonce is still current. It is
    /// never larger than `datagram`.
    pub fn sign_greeting(&mut self, to: SocketAddr, datagram: &[u8]) -> Vec<u8> {
        let their_nonce = datagram
            .get(SENDER_NONCE_OFFSET..RECEIVER_NONCE_OFFSET)
            .map_or(0, read_u64);
        let key_index = self.find_signing_key(to, datagram).unwrap_or(0);
        self.write(to, Kind::Hello, their_nonce, key_index, &[])
    }

    /// Returns the index of the key that signed a datagram from `from`, if it is one of ours.
    fn find_signing_key(&self, from: SocketAddr, datagram: &[u8]) -> Option<usize> {
        let (header, body) = datagram.split_at_checked(HEADER)?;
        let found: Mac = header[SIGNED..].try_into().ok()?;

        self.keys.iter().position(|key| {
            let expected = mac(&key.gossip, from, self.me, &header[..SIGNED], body);
            is_authentic(expected, found)
        })
    }

    /// Verifies a datagram received from `from`, and records it in that peer's session: its nonce,
    /// its counter, and the secrets that the peer uses and accepts.
    pub fn verify<'a>(&mut self, from: SocketAddr, datagram: &'a [u8]) -> Verified<'a> {
        let Some(key) = self.find_signing_key(from, datagram) else {
            return Verified::Forged;
        };
        let (header, body) = datagram.split_at(HEADER);
        let Some(kind) = Kind::from_byte(header[0]) else {
            return Verified::Forged;
        };

        let their_nonce = read_u64(&header[SENDER_NONCE_OFFSET..]);
        let our_nonce = read_u64(&header[RECEIVER_NONCE_OFFSET..]);
        let counter = read_u64(&header[COUNTER_OFFSET..]);

        let session = self.sessions.entry(from).or_default();
        // Each reset of the session changes our nonce for this peer, so datagrams from before the
        // reset are rejected like those for an earlier run.
        if our_nonce != self.nonce.wrapping_add(session.resets) {
            return Verified::NeedsGreeting;
        }
        if session
            .retired
            .iter()
            .any(|(nonce, _)| *nonce == their_nonce)
        {
            return Verified::Replay;
        }

        if session.nonce != their_nonce {
            session.restart(their_nonce);
        }
        if !session.accept(counter) {
            return Verified::Replay;
        }

        // Only the newest datagram updates this state, because a reordered one is out of date.
        if counter == session.newest {
            session.last_secret = Some(self.keys[key].id);
            if kind == Kind::Hello && !body.is_empty() {
                let (ids, _) = body.as_chunks();
                session.accepts = ids.iter().copied().map(SecretId).collect();
            }
        }
        Verified::New(kind, body)
    }
}

impl Session {
    /// Resets the session for a new run of the peer and retires the previous nonce.
    fn restart(&mut self, nonce: u64) {
        if self.nonce != 0 {
            self.retired.push_back((self.nonce, self.newest));
            if self.retired.len() > RETIRED_MAX {
                self.retired.pop_front();
            }
        }

        self.nonce = nonce;
        self.newest = 0;
        self.seen = 0;

        // The new run may use different secrets.
        self.last_secret = None;
        self.accepts = Vec::new();
    }

    /// Chooses the first key that the peer accepts. If that is unknown, tries each key in turn.
    fn choose_key(&self, keys: &[Key]) -> usize {
        let accepted = keys.iter().position(|key| self.accepts_secret(key.id));
        accepted.unwrap_or_else(|| self.sent as usize % keys.len().max(1))
    }

    fn accepts_secret(&self, id: SecretId) -> bool {
        if self.accepts.is_empty() {
            self.last_secret == Some(id)
        } else {
            self.accepts.contains(&id)
        }
    }

    /// Records a counter in the replay window. Returns false if it is a duplicate or too old.
    fn accept(&mut self, counter: u64) -> bool {
        if counter > self.newest {
            let ahead = counter - self.newest;
            let shifted = if ahead < 64 { self.seen << ahead } else { 0 };
            self.seen = shifted | 1;
            self.newest = counter;
            return true;
        }

        let behind = self.newest - counter;
        let is_new = behind < 64 && self.seen & (1 << behind) == 0;
        if is_new {
            self.seen |= 1 << behind;
        }
        is_new
    }
}

/// Reads a little-endian number from the first eight bytes.
fn read_u64(bytes: &[u8]) -> u64 {
    bytes[..8]
        .iter()
        .rev()
        .fold(0, |n, &b| (n << 8) | u64::from(b))
}

fn mac(key: &[u8; 32], from: SocketAddr, to: SocketAddr, header: &[u8], body: &[u8]) -> Mac {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for address in [from, to] {
        // Always hash the IPv6 form so that the length is fixed.
        let ip = match address.ip() {
            std::net::IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            std::net::IpAddr::V6(v6) => v6,
        };
        hasher
            .update(&ip.octets())
            .update(&address.port().to_le_bytes());
    }

    hasher.update(header).update(body);
    frames::mac(&hasher.finalize())
}

#[cfg(test)]
mod tests;
