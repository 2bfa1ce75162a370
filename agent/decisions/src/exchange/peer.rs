//! Tracks the messages received from a peer.

use std::mem::take;
use std::time::Duration;

use onemac_core::report::{Details, HostState, ReceivedReport, Stamp};
use onemac_core::time::Time;

use super::body::{Body, Digest, RunId};
use super::extension;
use super::fragments::PartialBody;
use super::heartbeat::{Heartbeat, Missing, tag};
use super::{Reader, Via};
use crate::message::MAX_PAYLOAD_LEN;

/// Identifies a report that was passed to the core.
#[derive(Clone, Copy, Debug)]
struct Accepted {
    at: Time,
    run: RunId,
    incarnation: u64,
    /// The latest of our reports that the host has acknowledged.
    acknowledged: Option<Stamp>,
}

impl Accepted {
    /// Returns whether this report may be a recording that is older than `previous`, although it
    /// has a later stamp.
    ///
    /// A host whose clock jumped backwards restarts with a lower incarnation. A recording of its
    /// previous run would then look like another restart, and make us take over the slices that it
    /// is serving. A report from another run therefore has to acknowledge something new, unless
    /// `previous` has expired anyway.
    fn may_predate(&self, previous: &Accepted, expiry: Duration) -> bool {
        self.run != previous.run
            && self.incarnation != previous.incarnation
            && self.acknowledged <= previous.acknowledged
            && self.at.since(previous.at) < expiry
    }
}

/// Receive state for one peer.
#[derive(Debug)]
pub struct Peer {
    pub tag: u16,
    /// Stamp of the latest message, whether or not it was trusted.
    pub newest: Stamp,
    /// When a message last arrived from an incarnation earlier than [`Self::newest`], which means
    /// that the host's clock jumped backwards.
    pub clock_rollback_at: Option<Time>,
    /// An incarnation whose stamps are earlier than [`Self::newest`], with separate receive state
    /// for its messages.
    pub outdated: Option<(u64, Box<Peer>)>,
    /// Whether the host has proved that its messages were sent during our run.
    pub proven: bool,
    pub run: Option<RunId>,
    pub body: Option<Body>,
    /// The details in that body, if it has readable ones.
    details: Option<Details>,
    /// The details that were last passed to the core.
    last_details: Option<Details>,
    /// Whether a new body has arrived since then.
    has_new_body: bool,
    pub partial: Option<PartialBody>,
    /// The latest heartbeat.
    pub heartbeat: Option<Heartbeat>,
    /// Whether the report for that heartbeat has been passed to the core.
    pub delivered: bool,
    accepted: Option<Accepted>,
    /// Arrival times of the last frame, the last datagram sent by the host itself, and the last
    /// relayed message.
    pub frame: Option<Time>,
    pub datagram: Option<Time>,
    pub relayed: Option<Time>,
    /// Number of our consecutive heartbeats for which the host was missing our body.
    pub body_misses: u8,
    /// The time until which the host gets only small messages, because large ones do not reach it.
    pub small_mtu_until: Option<Time>,
    /// The messages that the host is missing according to its latest heartbeat, sorted by sender
    /// tag.
    pub missing: Vec<(u16, Missing)>,
}

impl Peer {
    pub fn new(host: &str) -> Self {
        Peer {
            tag: tag(host),
            newest: Stamp::default(),
            clock_rollback_at: None,
            outdated: None,
            proven: false,
            run: None,
            body: None,
            details: None,
            last_details: None,
            has_new_body: false,
            partial: None,
            heartbeat: None,
            delivered: true,
            accepted: None,
            frame: None,
            datagram: None,
            relayed: None,
            body_misses: 0,
            small_mtu_until: None,
            missing: Vec::new(),
        }
    }

    /// Returns the receive state for an outdated incarnation, which replaces that of any other.
    pub fn outdated_incarnation(&mut self, host: &str, incarnation: u64) -> &mut Peer {
        self.outdated.take_if(|(known, _)| *known != incarnation);
        let (_, peer) = self
            .outdated
            .get_or_insert_with(|| (incarnation, Box::new(Peer::new(host))));
        peer
    }

    /// Returns the run IDs that we echo to prove to the host that our messages are fresh.
    pub fn runs(&self) -> impl Iterator<Item = RunId> {
        let outdated = self.outdated.as_ref().and_then(|(_, peer)| peer.run);
        self.run
            .into_iter()
            .chain(outdated.filter(|run| Some(*run) != self.run))
    }

    /// Returns which messages the host is missing from the sender with this tag, if any.
    pub fn missing_from(&self, tag: u16) -> Option<Missing> {
        // If two hosts have this tag, the last entry is the more severe one.
        let end = self.missing.partition_point(|(sender, _)| *sender <= tag);
        let &(sender, missing) = self.missing[..end].last()?;
        (sender == tag).then_some(missing)
    }

    /// Returns when the last message arrived over any transport.
    pub fn last_received(&self) -> Option<Time> {
        self.frame.max(self.datagram).max(self.relayed)
    }

    pub fn record_received(&mut self, now: Time, host: &str, via: Via<'_>) {
        match via {
            Via::Frame => self.frame = Some(now),
            Via::Datagram(from) if from == host => self.datagram = Some(now),
            Via::Datagram(_) => self.relayed = Some(now),
            Via::AntiEntropy => {}
        }
    }

    pub fn has_body(&self, digest: Digest) -> bool {
        self.body.as_ref().is_some_and(|body| body.digest == digest)
    }

    /// Returns whether the latest heartbeat refers to this body.
    pub fn awaits_body(&self, digest: Digest) -> bool {
        self.heartbeat
            .as_ref()
            .is_some_and(|heartbeat| heartbeat.digest == digest)
    }

    /// Stores a body that arrived with this message. If it contains our run ID, all later messages
    /// were sent during our run.
    pub(super) fn set_body(
        &mut self,
        host: &str,
        stamp: Stamp,
        digest: Digest,
        bytes: Vec<u8>,
        reader: Reader<'_>,
    ) {
        let body = Body::read(digest, bytes, reader.host).filter(|body| body.report.host == host);
        let Some(body) = body else { return };

        if !self.proven && body.runs.contains(&reader.run) {
            self.proven = true;
            self.newest = self.newest.max(stamp);
        }

        self.run = Some(body.run);
        self.details = extension::decode(&body.runs);
        self.body = Some(body);
        self.has_new_body = true;
    }

    /// Returns the report for the latest heartbeat, provided that it is trusted, its body has
    /// arrived and it has not been passed to the core yet.
    pub fn take_report(&mut self, now: Time, expiry: Duration) -> Option<ReceivedReport> {
        if !self.proven || self.delivered {
            return None;
        }

        let heartbeat = self.heartbeat.as_ref()?;
        let body = self
            .body
            .as_mut()
            .filter(|body| body.digest == heartbeat.digest)?;
        let heard = body.apply_changes(heartbeat.stamp, &heartbeat.changes)?;
        self.delivered = true;

        let acknowledged = heard
            .acknowledged
            .max(self.accepted.and_then(|previous| previous.acknowledged));
        let new = Accepted {
            at: now,
            run: body.run,
            incarnation: heard.stamp.incarnation,
            acknowledged,
        };
        if self
            .accepted
            .is_some_and(|previous| new.may_predate(&previous, expiry))
        {
            return None;
        }

        // A host that has left serves nothing, so its next run can be believed at once.
        self.accepted = if heard.report.state == HostState::Left {
            None
        } else {
            Some(new)
        };
        Some(heard)
    }

    /// Returns the protocol version in the host's latest body, if that has details.
    pub fn protocol(&self) -> Option<u8> {
        Some(self.details.as_ref()?.protocol)
    }

    /// Returns the host's details if they have changed since they were last passed to the core.
    pub fn take_new_details(&mut self) -> Option<Details> {
        if !take(&mut self.has_new_body) || self.details == self.last_details {
            return None;
        }

        self.last_details.clone_from(&self.details);
        self.details.clone()
    }

    /// Returns the host's latest heartbeat, optionally with its body, for relaying to a third host.
    pub fn relay(&self, host: &str, with_body: bool) -> Option<Vec<Vec<u8>>> {
        if !self.delivered {
            return None;
        }

        let heartbeat = self.heartbeat.as_ref()?;
        let body = if with_body { self.body.as_ref() } else { None };
        Some(heartbeat.messages(host, body, MAX_PAYLOAD_LEN))
    }
}
