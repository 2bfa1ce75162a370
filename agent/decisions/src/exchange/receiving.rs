//! Turns the messages that arrive into reports, and drops those that are stale, malformed or from a
//! release that is too old.

use onemac_core::report::{PREVIOUS_PROTOCOL, ReceivedReport};
use onemac_core::time::Time;

use super::body::digest;
use super::fragments::PartialBody;
use super::heartbeat::{FRAGMENT, HEARTBEAT, HEARTBEAT_WITH_BODY, Heartbeat, Missing};
use super::peer::Peer;
use super::{Exchange, Reader, Received, Via, is_recent, peer_mut};
use crate::message::{Header, Message};

impl Exchange {
    /// Processes a received message. The result has the sender's report once it is complete and
    /// trusted, and the messages to relay or resend to hosts that are missing them. Returns `None`
    /// if the message is malformed or stale, or is a fragment that completes no body.
    pub fn receive(&mut self, now: Time, via: Via<'_>, message: &[u8]) -> Option<Received> {
        let (header, rest) = Header::read(message)?;
        let host = header.host;
        let peer = peer_mut(&mut self.peers, host)?;
        let is_silent = !is_recent(&self.timing, now, peer.last_received());
        if header.version != self.version {
            return self.handle_other_version(now, via, &header, is_silent);
        }

        if header.stamp.incarnation < peer.newest.incarnation && via != Via::AntiEntropy {
            // The sender's clock jumped backwards. Our report tells it its previous incarnation, so
            // that it starts a later one.
            self.body_sent = false;
            peer.clock_rollback_at = Some(now);
        }
        if is_silent && header.stamp < peer.newest && via != Via::AntiEntropy {
            return self.handle_outdated(now, via, &header, rest);
        }

        let reader = Reader {
            host: &self.me,
            run: self.run,
        };
        let old_digest = peer.body.as_ref().map(|body| body.digest);
        let is_news = handle_message(peer, now, via, &header, rest, reader)?;
        if is_news && !peer.proven && peer.missing_from(self.tag) == Some(Missing::Body) {
            // Our body shows the sender that we know its run ID. It can then prove that its
            // messages were sent during our run.
            self.body_sent = false;
        }

        let is_same_body = old_digest.is_some_and(|digest| peer.has_body(digest));
        let report = peer.take_report(now, self.timing.expiry());
        let has_requests = is_news && peer.proven && !peer.missing.is_empty();

        let mut unicasts = Vec::new();
        if report.is_some() && self.unicasts_left > 0 {
            self.relay_to_all(now, host, !is_same_body, &mut unicasts);
        }
        if has_requests {
            self.send_missing(now, host, &mut unicasts);
        }
        unicasts.truncate(self.unicasts_left);
        self.unicasts_left -= unicasts.len();

        let received = match report {
            Some(report) => self.admit(host, report)?,
            None => Received {
                incomplete_from: (is_news && via != Via::AntiEntropy).then(|| host.into()),
                ..Received::default()
            },
        };
        Some(Received {
            unicasts,
            ..received
        })
    }

    /// Returns what the core is told about a complete and trusted report.
    ///
    /// A host that is older than the previous release is treated like one with an older wire format.
    /// It still reads our reports, but finds no acknowledgement in them. To that host, this is a
    /// one-way link failure, so its lease ends before we take over.
    fn admit(&mut self, host: &str, report: ReceivedReport) -> Option<Received> {
        let peer = self.peers.get_mut(host)?;
        let oldest = PREVIOUS_PROTOCOL.min(self.protocol);

        if peer.protocol().is_none_or(|protocol| protocol < oldest) {
            let message = Message::OtherVersion {
                host: host.into(),
                stamp: report.stamp,
                part: report.report.serving_role(),
                newer: false,
            };
            return Some(Received {
                message: Some(message),
                ..Received::default()
            });
        }

        let details = peer.take_new_details();
        Some(Received {
            details: details.map(|details| self.limit_to_own_protocol(details)),
            message: Some(Message::Report(report)),
            ..Received::default()
        })
    }

    /// Handles a message from a silent host whose clock may have jumped backwards.
    ///
    /// If our clock jumped backwards too, each host would ignore the other's request for a later
    /// incarnation. We therefore read the acknowledgement in such a message, and nothing else.
    fn handle_outdated(
        &mut self,
        now: Time,
        via: Via<'_>,
        header: &Header<'_>,
        rest: &[u8],
    ) -> Option<Received> {
        let reader = Reader {
            host: &self.me,
            run: self.run,
        };
        let peer = self.peers.get_mut(header.host)?;
        let outdated = peer.outdated_incarnation(header.host, header.stamp.incarnation);
        handle_message(outdated, now, via, header, rest, reader)?;

        let report = outdated.take_report(now, self.timing.expiry())?;
        let acknowledged = report.acknowledged?;
        if acknowledged <= self.heartbeat.as_ref()?.stamp {
            return None;
        }

        let message = Message::LaterIncarnation {
            host: header.host.into(),
            stamp: acknowledged,
        };
        Some(Received {
            message: Some(message),
            ..Received::default()
        })
    }

    /// Records a message with a different protocol version, of which only the header can be
    /// decoded.
    fn handle_other_version(
        &mut self,
        now: Time,
        via: Via<'_>,
        header: &Header<'_>,
        is_silent: bool,
    ) -> Option<Received> {
        let Header {
            version,
            part,
            stamp,
            host,
        } = *header;
        let peer = self.peers.get_mut(host)?;

        // If the host has restarted after its clock jumped backwards, it cannot read our request to
        // use later stamps. Its own datagrams show that it is running, because the socket rejects
        // replayed ones.
        let has_restarted = is_silent && via == Via::Datagram(host);
        if (stamp <= peer.newest && !has_restarted) || via == Via::AntiEntropy {
            return None;
        }
        peer.newest = stamp;
        peer.record_received(now, host, via);

        // Discard the host's earlier messages in our version.
        peer.proven = false;
        peer.heartbeat = None;
        peer.delivered = true;
        peer.missing.clear();

        let message = Message::OtherVersion {
            host: host.into(),
            stamp,
            part,
            newer: version > self.version,
        };
        Some(Received {
            message: Some(message),
            ..Received::default()
        })
    }
}

/// Processes the part of a message that follows its header. Returns whether it is the sender's
/// latest heartbeat, or `None` if there is nothing more to do.
fn handle_message(
    peer: &mut Peer,
    now: Time,
    via: Via<'_>,
    header: &Header<'_>,
    rest: &[u8],
    reader: Reader<'_>,
) -> Option<bool> {
    match rest.split_first()? {
        (&FRAGMENT, rest) => handle_fragment(peer, header, rest, reader),
        (&kind, rest) => handle_heartbeat(peer, now, via, header, kind, rest, reader),
    }
}

/// Adds a body fragment. Returns `None` if the body is still incomplete, and otherwise
/// `Some(false)`, because a fragment does not prove that its sender is alive.
fn handle_fragment(
    peer: &mut Peer,
    header: &Header<'_>,
    rest: &[u8],
    reader: Reader<'_>,
) -> Option<bool> {
    let (&digest, fragment) = rest.split_first_chunk()?;
    if peer.has_body(digest) {
        return None;
    }

    let body = PartialBody::add_fragment(&mut peer.partial, digest, header.stamp, fragment)?;
    if !peer.awaits_body(digest) && header.stamp < peer.newest {
        return None;
    }

    peer.set_body(header.host, header.stamp, digest, body, reader);
    Some(false)
}

/// Processes a heartbeat, which may include its body. Returns whether it has replaced the peer's
/// latest heartbeat, which a duplicate or an anti-entropy copy never does. Returns `None` if it is
/// stale or malformed.
fn handle_heartbeat(
    peer: &mut Peer,
    now: Time,
    via: Via<'_>,
    header: &Header<'_>,
    kind: u8,
    rest: &[u8],
    reader: Reader<'_>,
) -> Option<bool> {
    let Header { stamp, host, .. } = *header;
    let (heartbeat, body) = Heartbeat::read(header, rest)?;

    // The message with the body may have been overtaken by the next one.
    let has_new_body = kind == HEARTBEAT_WITH_BODY && !peer.has_body(heartbeat.digest);
    let repairs_loss =
        (has_new_body || via == Via::AntiEntropy) && peer.awaits_body(heartbeat.digest);
    let is_stale = stamp < peer.newest && !repairs_loss;
    let is_malformed = kind > HEARTBEAT_WITH_BODY || (kind == HEARTBEAT && !body.is_empty());
    if is_stale || is_malformed {
        return None;
    }

    let is_news = stamp > peer.newest && via != Via::AntiEntropy;
    if has_new_body && digest(body) == heartbeat.digest {
        peer.set_body(host, stamp, heartbeat.digest, body.to_vec(), reader);
    }

    // Without this check, two hosts could relay a failed host's last message to each other forever.
    if is_news || matches!(via, Via::Frame) || via == Via::Datagram(host) {
        peer.record_received(now, host, via);
    }
    // A datagram is bound to this run, and a relaying host vouches for the message that it carries.
    peer.proven |= matches!(via, Via::Datagram(_));

    if is_news {
        peer.newest = stamp;
        peer.missing.clone_from(&heartbeat.missing);
        peer.missing.sort_unstable();
        peer.heartbeat = Some(heartbeat);
        peer.delivered = false;
        peer.outdated = None;
    }
    Some(is_news)
}
