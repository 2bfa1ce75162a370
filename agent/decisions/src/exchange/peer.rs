//! Messages received from another host.

use onemac_core::report::{Heard, Stamp};
use onemac_core::time::Time;

use super::Via;
use super::body::{Body, Digest, Run};
use super::extension::{self, Additions};
use super::heartbeat::{Heartbeat, Missing, tag};
use super::pieces::Partial;
use crate::message::CONTENT_MAX;

/// State of another host's messages.
#[derive(Debug)]
pub struct Peer {
    pub tag: u16,
    /// Stamp of the newest message, believed or not.
    pub newest: Stamp,
    /// Time of the last message of an earlier incarnation than [`Self::newest`]: the host's clock went back.
    pub went_back: Option<Time>,
    /// Whether the host has proved that its messages were sent during our run.
    pub proven: bool,
    pub run: Option<Run>,
    pub body: Option<Body>,
    /// Additions to its reports that the core knows.
    told: Option<Additions>,
    /// Whether a body has come since.
    has_new_body: bool,
    pub partial: Option<Partial>,
    /// Newest heartbeat.
    pub heartbeat: Option<Heartbeat>,
    /// Whether the core has the report of that heartbeat.
    pub delivered: bool,
    /// Time of the last frame, the last datagram of the host's own, and the last relayed message.
    pub frame: Option<Time>,
    pub datagram: Option<Time>,
    pub relayed: Option<Time>,
    /// Number of our last heartbeats at which the host missed our body.
    pub missed: u8,
    /// Time until which the host gets only small messages, since large ones do not reach it.
    pub narrow_until: Option<Time>,
    /// Messages that the host misses, by its newest heartbeat, in order of their senders' tags.
    pub missing: Vec<(u16, Missing)>,
}

impl Peer {
    pub fn new(host: &str) -> Self {
        Peer {
            tag: tag(host),
            newest: Stamp::default(),
            went_back: None,
            proven: false,
            run: None,
            body: None,
            told: None,
            has_new_body: false,
            partial: None,
            heartbeat: None,
            delivered: true,
            frame: None,
            datagram: None,
            relayed: None,
            missed: 0,
            narrow_until: None,
            missing: Vec::new(),
        }
    }

    /// Returns the messages that the host misses of the one with this tag, if any.
    pub fn misses(&self, tag: u16) -> Option<Missing> {
        // If two hosts have this tag, the last entry is that of the greater loss.
        let end = self.missing.partition_point(|missing| missing.0 <= tag);
        self.missing[..end].last().filter(|missing| missing.0 == tag).map(|missing| missing.1)
    }

    /// Returns the time of the last message, by any way.
    pub fn heard(&self) -> Option<Time> {
        self.frame.max(self.datagram).max(self.relayed)
    }

    pub fn note_heard(&mut self, now: Time, host: &str, via: Via<'_>) {
        match via {
            Via::Frame => self.frame = Some(now),
            Via::Datagram(from) if from == host => self.datagram = Some(now),
            Via::Datagram(_) => self.relayed = Some(now),
            Via::AntiEntropy => {}
        }
    }

    /// Takes a body that came with this message. If it names our run, later messages were sent during our run.
    pub fn take_body(
        &mut self,
        host: &str,
        stamp: Stamp,
        (digest, bytes): (Digest, Vec<u8>),
        (us, our_run): (&str, Run),
    ) {
        let body = Body::read(digest, bytes, us).filter(|body| body.report.host == host);
        let Some(body) = body else { return };
        if !self.proven && body.runs.contains(&our_run) {
            self.proven = true;
            self.newest = self.newest.max(stamp);
        }
        self.run = Some(body.run);
        (self.body, self.has_new_body) = (Some(body), true);
    }

    /// Returns the report of the newest heartbeat, if that is believed, its body is there, and the core does not have it.
    pub fn report(&mut self) -> Option<Heard> {
        let heartbeat = self.heartbeat.as_ref().filter(|_| self.proven && !self.delivered)?;
        let body = self.body.as_mut().filter(|body| body.digest == heartbeat.digest)?;
        let heard = body.heard(heartbeat.stamp, &heartbeat.changes)?;
        self.delivered = true;
        Some(heard)
    }

    /// Returns the additions to the host's reports, if the core does not know them yet.
    pub fn news_of_more(&mut self) -> Option<Additions> {
        let body = self.body.as_ref().filter(|_| std::mem::take(&mut self.has_new_body))?;
        let more = extension::of(&body.runs);
        (self.told.as_ref() != Some(&more)).then(|| self.told.insert(more).clone())
    }

    /// Returns the host's newest heartbeat, with its body if need be, for a third host.
    pub fn relay(&self, host: &str, with_body: bool) -> Option<Vec<Vec<u8>>> {
        let heartbeat = self.heartbeat.as_ref().filter(|_| self.delivered)?;
        Some(heartbeat.messages(host, self.body.as_ref().filter(|_| with_body), CONTENT_MAX))
    }
}
