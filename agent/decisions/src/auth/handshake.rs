//! Decides when to send greetings, through which two agents learn each other's nonces.

use std::net::SocketAddr;
use std::time::Duration;

use onemac_core::time::Time;

use super::{
    Authenticator, COUNTER_OFFSET, Kind, SENDER_NONCE_OFFSET, Session, Verified, read_u64,
};

/// Minimum interval between two greetings to a host. Any greeting starts a handshake with the
/// host's current run, regardless of which datagram triggered it, so a flood of replayed datagrams
/// cannot delay the handshake.
const GREETING_INTERVAL: Duration = Duration::from_millis(20);

/// How long a peer must be silent before a new datagram from one of its retired runs resets the
/// session.
const RESET_DELAY: Duration = Duration::from_millis(500);

impl Authenticator {
    /// Returns a greeting if one is due, and the datagram that carries `body`. Until the handshake
    /// is complete, that datagram is a greeting too and `body` is dropped.
    pub fn send(&mut self, to: SocketAddr, kind: Kind, body: &[u8]) -> (Option<Vec<u8>>, Vec<u8>) {
        if !self.knows_peer(to) {
            return (None, self.sign(to, Kind::Hello, &[]));
        }

        let greeting = self
            .greeting_due(to)
            .then(|| self.sign(to, Kind::Hello, &[]));
        (greeting, self.sign(to, kind, body))
    }

    /// Verifies a datagram. Also returns the greeting to send back, if any.
    pub fn receive<'a>(
        &mut self,
        now: Time,
        from: SocketAddr,
        datagram: &'a [u8],
    ) -> (Verified<'a>, Option<Vec<u8>>) {
        let was_known = self.knows_peer(from);
        let verified = self.verify(from, datagram);

        let greeting = match verified {
            Verified::New(..) => {
                self.sessions.entry(from).or_default().accepted_at = now;
                // Acknowledge the first authentic datagram of a run, so that the peer knows it
                // arrived.
                (!was_known).then(|| self.sign(from, Kind::Hello, &[]))
            }
            Verified::NeedsGreeting => {
                if self.may_greet(now, from) {
                    Some(self.sign_greeting(from, datagram))
                } else {
                    None
                }
            }
            Verified::Replay => {
                self.reset_if_locked_out(now, from, datagram);
                None
            }
            Verified::Forged => None,
        };
        (verified, greeting)
    }

    /// Starts the session over if the peer's current run may have been retired by mistake. Nonces
    /// have no order, so that happens when the first datagram to arrive from an earlier run comes
    /// after those of the current run. Our nonce for the peer changes, which invalidates every
    /// datagram sent so far and makes it safe to forget the retired nonces.
    fn reset_if_locked_out(&mut self, now: Time, peer: SocketAddr, datagram: &[u8]) {
        let their_nonce = read_u64(&datagram[SENDER_NONCE_OFFSET..]);
        let counter = read_u64(&datagram[COUNTER_OFFSET..]);

        let session = self.sessions.entry(peer).or_default();
        let is_new = session
            .retired
            .iter()
            .any(|(nonce, newest)| *nonce == their_nonce && counter > *newest);
        if is_new && now.since(session.accepted_at) >= RESET_DELAY {
            *session = Session {
                sent: session.sent,
                resets: session.resets + 1,
                ..Session::default()
            };
        }
    }

    fn may_greet(&mut self, now: Time, peer: SocketAddr) -> bool {
        let greeted_at = &mut self.sessions.entry(peer).or_default().greeted_at;
        let is_due = greeted_at.is_none_or(|at| now.since(at) >= GREETING_INTERVAL);
        if is_due {
            *greeted_at = Some(now);
        }
        is_due
    }
}
