//! Decides when to send greetings, through which two agents learn each other's nonces.

use std::net::SocketAddr;
use std::time::Duration;

use onemac_core::time::Time;

use super::{Authenticator, Kind, Verified};

/// Minimum interval between two greetings to a host. Any greeting starts a handshake with the host's current run,
/// regardless of which datagram triggered it, so a flood of replayed datagrams cannot delay the handshake.
const GREETING_INTERVAL: Duration = Duration::from_millis(20);

impl Authenticator {
    /// Returns a greeting if one is due, and the datagram that carries `body`. Until the handshake is complete, that
    /// datagram is a greeting too and `body` is dropped.
    pub fn send(&mut self, to: SocketAddr, kind: Kind, body: &[u8]) -> (Option<Vec<u8>>, Vec<u8>) {
        if !self.knows_peer(to) {
            return (None, self.sign(to, Kind::Hello, &[]));
        }
        let greeting = self.greeting_due(to).then(|| self.sign(to, Kind::Hello, &[]));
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
            // Acknowledge the first authentic datagram of a run, so that the peer knows it arrived.
            Verified::New(..) => (!was_known).then(|| self.sign(from, Kind::Hello, &[])),
            Verified::NeedsGreeting => self.may_greet(now, from).then(|| self.sign_greeting(from, datagram)),
            Verified::Replay | Verified::Forged => None,
        };
        (verified, greeting)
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
