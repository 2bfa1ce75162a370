//! Authentication of datagrams, and the refusal of replays. Pure: bytes in, bytes out.
//!
//! A datagram is `kind (1) | sender's nonce (8) | receiver's nonce (8) | counter (8) | MAC (16) | body`,
//! numbers little-endian. A nonce names one run of one agent. The MAC is the first half of BLAKE3, keyed,
//! over the sender's and the receiver's address, the header before it, and the body.
//!
//! - A MAC needs the key and holds for these two addresses only, so no datagram can be reflected or sent on to a third host.
//! - Only a host that has heard this run of the receiver knows its nonce, so earlier recordings are refused.
//! - Within a run a counter grows, and a window of the last 64 refuses repeated datagrams.
//! - A nonce that a sender has given up stays refused, so an old run of the sender cannot be replayed to a running receiver.
//!
//! While the secret changes there are two keys. A datagram is made with the first key that the peer accepts: a greeting names the
//! secrets that its sender accepts. Nonces, counters and windows are of the peer, whatever the key, so no datagram is accepted a
//! second time under another key.
//!
//! Not covered: secrecy (the state of the cluster is readable on the wire).

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;

use onemac_decisions::message::AUTHENTICATION;

use super::{Mac, is_authentic};
use crate::config::secret::{Key, SecretId};

/// Length of the header before the body, in bytes.
pub const HEADER: usize = AUTHENTICATION;
const SIGNED: usize = 25;

/// Limit of remembered nonces that a sender has given up. Each restart of its agent uses one.
const RETIRED_MAX: usize = 4096;

/// Datagrams to a peer after which a greeting repeats the secrets accepted here: about once a second.
const GREETING_EVERY: u32 = 16;

/// Contents of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A greeting or its answer: the nonces, and the names of the secrets that its sender accepts.
    Hello,
    /// A datagram of chitchat.
    Chitchat,
    /// A report, or a part of one.
    Report,
    /// A message from one agent to another.
    PeerMessage,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        [Kind::Hello, Kind::Chitchat, Kind::Report, Kind::PeerMessage].into_iter().find(|&k| k as u8 == byte)
    }
}

/// Result of checking a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum Verified<'a> {
    /// Genuine and new.
    New(Kind, &'a [u8]),
    /// Genuine, but from before this run or before a handshake: a greeting must answer it.
    Greet,
    /// Genuine and seen before, or from a run that is over.
    Replay,
    /// Not made with our key for these addresses.
    Forged,
}

/// Authentication state of an agent for all its peers.
pub struct Authenticator {
    /// Accepted keys. A peer gets datagrams under the first that it accepts.
    keys: Vec<Key>,
    me: SocketAddr,
    nonce: u64,
    sessions: HashMap<SocketAddr, Session>,
}

#[derive(Default)]
struct Session {
    /// Nonce of the peer's present run; 0: not known yet.
    nonce: u64,
    retired: VecDeque<u64>,
    sent: u64,
    newest: u64,
    /// Received counters: bit `i` is set if `newest - i` has come.
    seen: u64,
    /// Secret of the peer's last datagram.
    spoke: Option<SecretId>,
    /// Secrets that the peer accepts, its preferred one first; empty if it has not reported them.
    accepts: Vec<SecretId>,
    /// Datagrams to the peer since the last greeting.
    since_greeting: u32,
}

/// Secrets that a peer uses and accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSecrets {
    /// Secret of the peer's last datagram.
    pub last: Option<SecretId>,
    /// Secrets that the peer accepts, its preferred one first; empty if it has not reported them.
    pub accepts: Vec<SecretId>,
}

impl Authenticator {
    /// Creates the state for address `me` with one key or two. `nonce` must differ from that of every other run, and from 0.
    pub fn new(keys: Vec<Key>, me: SocketAddr, nonce: u64) -> Self {
        Authenticator { keys, me, nonce, sessions: HashMap::new() }
    }

    /// Replaces the keys. Nonces and counters of the peers stay.
    pub fn set_keys(&mut self, keys: Vec<Key>) {
        self.keys = keys;
        self.sessions.values_mut().for_each(|session| session.since_greeting = GREETING_EVERY);
    }

    /// Returns the secrets that a peer uses and accepts.
    pub fn peer_secrets(&self, peer: SocketAddr) -> PeerSecrets {
        let known = self.sessions.get(&peer);
        known.map(|p| PeerSecrets { last: p.spoke, accepts: p.accepts.clone() }).unwrap_or_default()
    }

    /// Whether a peer is due another greeting, with the secrets accepted here.
    pub fn greeting_due(&self, peer: SocketAddr) -> bool {
        self.sessions.get(&peer).is_some_and(|p| p.since_greeting >= GREETING_EVERY)
    }

    /// Whether the peer's nonce is known, so that the peer will accept more than greetings.
    pub fn knows(&self, peer: SocketAddr) -> bool {
        self.sessions.get(&peer).is_some_and(|p| p.nonce != 0)
    }

    /// Makes a datagram for `to`.
    pub fn sign(&mut self, to: SocketAddr, kind: Kind, body: &[u8]) -> Vec<u8> {
        let session = self.sessions.entry(to).or_default();
        let theirs = session.nonce;
        let key = session.choose(&self.keys);
        session.since_greeting += 1;
        if kind != Kind::Hello {
            return self.write(to, kind, theirs, key, body);
        }
        session.since_greeting = 0;
        let accepted: Vec<u8> = self.keys.iter().flat_map(|key| key.id.0).collect();
        self.write(to, kind, theirs, key, &accepted)
    }

    fn write(&mut self, to: SocketAddr, kind: Kind, theirs: u64, key: usize, body: &[u8]) -> Vec<u8> {
        let session = self.sessions.entry(to).or_default();
        session.sent += 1;
        let mut datagram = Vec::with_capacity(HEADER + body.len());
        datagram.push(kind as u8);
        for number in [self.nonce, theirs, session.sent] {
            datagram.extend_from_slice(&number.to_le_bytes());
        }
        let key = self.keys.get(key).map_or(&[0; 32], |key| &key.gossip);
        let mac = mac(key, self.me, to, &datagram, body);
        datagram.extend_from_slice(&mac);
        datagram.extend_from_slice(body);
        datagram
    }

    /// Makes a greeting in answer to `datagram`, for which [`Authenticator::verify`] asked: it names the run that the datagram
    /// came from, without believing that this run still lasts. It is never larger than the datagram.
    pub fn sign_greeting(&mut self, to: SocketAddr, datagram: &[u8]) -> Vec<u8> {
        let theirs = datagram.get(1..9).map_or(0, number);
        let key = self.key_of(to, datagram).unwrap_or(0);
        self.write(to, Kind::Hello, theirs, key, &[])
    }

    /// Finds the key under which a datagram from `from` was made, if it is one of ours.
    fn key_of(&self, from: SocketAddr, datagram: &[u8]) -> Option<usize> {
        let (header, body) = datagram.split_at_checked(HEADER)?;
        let found: Mac = header[SIGNED..].try_into().ok()?;
        let made_with =
            |key: &Key| is_authentic(mac(&key.gossip, from, self.me, &header[..SIGNED], body), found);
        self.keys.iter().position(made_with)
    }

    /// Checks a datagram received from `from`.
    pub fn verify<'a>(&mut self, from: SocketAddr, datagram: &'a [u8]) -> Verified<'a> {
        let Some(key) = self.key_of(from, datagram) else { return Verified::Forged };
        let (header, body) = datagram.split_at(HEADER);
        let Some(kind) = Kind::from_byte(header[0]) else { return Verified::Forged };
        let [theirs, ours, counter] = [1, 9, 17].map(|at| number(&header[at..]));
        if ours != self.nonce {
            return Verified::Greet;
        }
        let session = self.sessions.entry(from).or_default();
        if session.retired.contains(&theirs) {
            return Verified::Replay;
        }
        if session.nonce != theirs {
            session.begin(theirs);
        }
        if !session.accept(counter) {
            return Verified::Replay;
        }
        // An overtaken datagram reports an earlier state.
        if counter == session.newest {
            session.spoke = Some(self.keys[key].id);
            if kind == Kind::Hello && !body.is_empty() {
                session.accepts =
                    body.chunks_exact(4).map(|id| SecretId([id[0], id[1], id[2], id[3]])).collect();
            }
        }
        Verified::New(kind, body)
    }
}

impl Session {
    /// Begins a new run of the peer.
    fn begin(&mut self, nonce: u64) {
        if self.nonce != 0 {
            self.retired.push_back(self.nonce);
            if self.retired.len() > RETIRED_MAX {
                self.retired.pop_front();
            }
        }
        (self.nonce, self.newest, self.seen) = (nonce, 0, 0);
        // The new run may have other secrets.
        (self.spoke, self.accepts) = (None, Vec::new());
    }

    /// Chooses a key: the first that the peer accepts; if that is unknown, each in turn.
    fn choose(&self, keys: &[Key]) -> usize {
        let accepted = |key: &Key| match self.accepts.is_empty() {
            true => Some(key.id) == self.spoke,
            false => self.accepts.contains(&key.id),
        };
        let turn = || self.sent as usize % keys.len().max(1);
        keys.iter().position(accepted).unwrap_or_else(turn)
    }

    fn accept(&mut self, counter: u64) -> bool {
        if counter > self.newest {
            let ahead = counter - self.newest;
            self.seen = if ahead < 64 { self.seen << ahead } else { 0 } | 1;
            self.newest = counter;
            return true;
        }
        let behind = self.newest - counter;
        let new = behind < 64 && self.seen & (1 << behind) == 0;
        if new {
            self.seen |= 1 << behind;
        }
        new
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes[..8].iter().rev().fold(0, |n, &b| (n << 8) | u64::from(b))
}

fn mac(key: &[u8; 32], from: SocketAddr, to: SocketAddr, header: &[u8], body: &[u8]) -> Mac {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for address in [from, to] {
        // Always as IPv6, so that the length is fixed.
        let ip = match address.ip() {
            std::net::IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            std::net::IpAddr::V6(v6) => v6,
        };
        hasher.update(&ip.octets()).update(&address.port().to_le_bytes());
    }
    hasher.update(header).update(body);
    super::mac(&hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 7946))
    }

    fn key(n: u8) -> Key {
        Key { id: SecretId([n; 4]), gossip: [n; 32] }
    }

    fn keys(names: &[u8]) -> Vec<Key> {
        names.iter().map(|&n| key(n)).collect()
    }

    /// Delivers A's next report to B; returns the name of its secret.
    fn report(a: &mut Authenticator, b: &mut Authenticator) -> u8 {
        let datagram = a.sign(b.me, Kind::Report, b"report");
        assert_eq!(b.verify(a.me, &datagram), Verified::New(Kind::Report, b"report"));
        assert_eq!(b.verify(a.me, &datagram), Verified::Replay);
        b.peer_secrets(a.me).last.unwrap().0[0]
    }

    /// Delivers another greeting of A to B, as one follows every second.
    fn tell(a: &mut Authenticator, b: &mut Authenticator) {
        let hello = a.sign(b.me, Kind::Hello, b"");
        assert!(matches!(b.verify(a.me, &hello), Verified::New(Kind::Hello, _)));
    }

    fn pair() -> (Authenticator, Authenticator) {
        let mut a = Authenticator::new(keys(&[7]), address(1), 11);
        let mut b = Authenticator::new(keys(&[7]), address(2), 22);
        greet(&mut a, &mut b);
        (a, b)
    }

    /// Makes the handshake. B learns from A's greeting only that a host with the key wants to talk; its answer has its nonce for
    /// A.
    fn greet(a: &mut Authenticator, b: &mut Authenticator) {
        let (at_a, at_b) = (a.me, b.me);
        let hello = a.sign(at_b, Kind::Hello, b"");
        assert_eq!(b.verify(at_a, &hello), Verified::Greet);
        let answer = b.sign_greeting(at_a, &hello);
        assert_eq!(a.verify(at_b, &answer), Verified::New(Kind::Hello, b""));
        assert!(a.knows(at_b));
        let proof = a.sign(at_b, Kind::Hello, b"");
        assert!(matches!(b.verify(at_a, &proof), Verified::New(Kind::Hello, _)));
        assert!(b.knows(at_a));
    }

    #[test]
    fn a_conversation() {
        let (mut a, mut b) = pair();
        let one = a.sign(b.me, Kind::Report, b"one");
        assert_eq!(b.verify(a.me, &one), Verified::New(Kind::Report, b"one"));
        let two = b.sign(a.me, Kind::Chitchat, b"two");
        assert_eq!(a.verify(b.me, &two), Verified::New(Kind::Chitchat, b"two"));
    }

    #[test]
    fn fifty_replays_of_fifty_are_refused_and_late_ones_are_not() {
        let (mut a, mut b) = pair();
        let sent: Vec<_> = (0..50u8).map(|i| a.sign(b.me, Kind::Report, &[i])).collect();
        for (i, datagram) in sent.iter().enumerate().rev() {
            assert_eq!(
                b.verify(a.me, datagram),
                Verified::New(Kind::Report, &[i as u8]),
                "late is not replayed"
            );
        }
        for datagram in &sent {
            assert_eq!(b.verify(a.me, datagram), Verified::Replay);
        }
    }

    #[test]
    fn what_is_older_than_the_window_is_refused() {
        let (mut a, mut b) = pair();
        let old = a.sign(b.me, Kind::Report, b"old");
        for _ in 0..64 {
            let new = a.sign(b.me, Kind::Report, b"new");
            assert!(matches!(b.verify(a.me, &new), Verified::New(..)));
        }
        assert_eq!(b.verify(a.me, &old), Verified::Replay);
    }

    #[test]
    fn every_changed_bit_is_noticed() {
        let (mut a, mut b) = pair();
        let datagram = a.sign(b.me, Kind::Report, b"body");
        for bit in 0..datagram.len() * 8 {
            let mut forged = datagram.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(b.verify(a.me, &forged), Verified::Forged, "bit {bit}");
        }
        assert_eq!(b.verify(a.me, &datagram[..HEADER - 1]), Verified::Forged);
    }

    #[test]
    fn another_key_and_other_addresses_are_forgeries() {
        let (mut a, mut b) = pair();
        let mut stranger = Authenticator::new(keys(&[8]), address(1), 11);
        let datagram = stranger.sign(b.me, Kind::Hello, b"");
        assert_eq!(b.verify(a.me, &datagram), Verified::Forged);
        let datagram = a.sign(b.me, Kind::Report, b"for b");
        assert_eq!(b.verify(address(3), &datagram), Verified::Forged, "from another address");
        let mut c = Authenticator::new(keys(&[7]), address(3), 22);
        assert_eq!(c.verify(a.me, &datagram), Verified::Forged, "sent on to another host");
        assert_eq!(a.verify(a.me, &datagram), Verified::Forged, "reflected");
    }

    #[test]
    fn a_restarted_receiver_greets_and_an_old_run_of_the_sender_stays_dead() {
        let (mut a, mut b) = pair();
        let old = a.sign(b.me, Kind::Report, b"old run");
        let mut a2 = Authenticator::new(keys(&[7]), a.me, 12);
        greet(&mut a2, &mut b);
        let new = a2.sign(b.me, Kind::Report, b"new run");
        assert_eq!(b.verify(a.me, &new), Verified::New(Kind::Report, b"new run"));
        assert_eq!(b.verify(a.me, &old), Verified::Replay);
        let mut b2 = Authenticator::new(keys(&[7]), b.me, 23);
        assert_eq!(b2.verify(a.me, &new), Verified::Greet, "recorded before this run");
    }

    #[test]
    fn the_secret_changes_one_host_after_the_other() {
        let (mut a, mut b) = pair();
        assert_eq!(report(&mut a, &mut b), 7);
        // A prefers the new secret, and uses the old one until B accepts the new one.
        a.set_keys(keys(&[8, 7]));
        assert!(a.greeting_due(b.me));
        tell(&mut a, &mut b);
        assert!(!a.greeting_due(b.me));
        assert_eq!(b.peer_secrets(a.me).accepts, [key(8).id, key(7).id]);
        assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (7, 7));
        b.set_keys(keys(&[8, 7]));
        assert_eq!(report(&mut b, &mut a), 8, "A has said that it accepts it");
        tell(&mut b, &mut a);
        assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
        let recorded = a.sign(b.me, Kind::Report, b"recorded");
        b.set_keys(keys(&[8]));
        assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
        a.set_keys(keys(&[8]));
        tell(&mut a, &mut b);
        assert_eq!((report(&mut a, &mut b), report(&mut b, &mut a)), (8, 8));
        // A datagram long under way is merely late, and accepted once.
        assert_eq!(b.verify(a.me, &recorded), Verified::New(Kind::Report, b"recorded"));
        assert_eq!(b.verify(a.me, &recorded), Verified::Replay);
    }

    #[test]
    fn nothing_is_accepted_twice_or_by_another_key_when_the_secret_changes() {
        let (mut a, mut b) = pair();
        let old = a.sign(b.me, Kind::Report, b"old");
        assert!(matches!(b.verify(a.me, &old), Verified::New(..)));
        for set in [&[7, 8][..], &[8, 7], &[8, 7]] {
            a.set_keys(keys(set));
            b.set_keys(keys(set));
            tell(&mut b, &mut a);
            assert_eq!(b.verify(a.me, &old), Verified::Replay, "the window is the same");
        }
        let new = a.sign(b.me, Kind::Report, b"new");
        assert!(matches!(b.verify(a.me, &new), Verified::New(..)));
        assert_eq!(b.peer_secrets(a.me).last, Some(key(8).id));
        b.set_keys(keys(&[8]));
        assert_eq!(b.verify(a.me, &old), Verified::Forged);
        assert_eq!(b.verify(a.me, &new), Verified::Replay);
    }

    #[test]
    fn who_starts_with_any_of_two_secrets_is_met() {
        for (ours, theirs, met) in [
            (&[8, 7][..], &[7][..], 7),
            (&[8, 7], &[8], 8),
            (&[7, 8], &[8, 7], 7),
            (&[7], &[8, 7], 7),
            (&[8], &[8, 7], 8),
        ] {
            let (_, mut b) = pair();
            b.set_keys(keys(theirs));
            let mut a = Authenticator::new(keys(ours), address(1), 12);
            let at_b = b.me;
            // One of two greetings uses the right key.
            let answers: Vec<_> = (0..2)
                .filter_map(|_| {
                    let hello = a.sign(at_b, Kind::Hello, b"");
                    let opened = b.verify(a.me, &hello);
                    (opened == Verified::Greet).then(|| b.sign_greeting(a.me, &hello))
                })
                .collect();
            assert!(!answers.is_empty(), "{ours:?} {theirs:?}");
            for answer in &answers {
                assert_eq!(answer.len(), HEADER, "a greeting is answered by no more");
                assert!(matches!(a.verify(at_b, answer), Verified::New(..)));
            }
            tell(&mut a, &mut b);
            tell(&mut b, &mut a);
            assert_eq!(report(&mut a, &mut b), met, "{ours:?} {theirs:?}");
        }
    }
}
