//! Converts reports to messages and back, without performing any I/O.
//!
//! A message is a [`Header`] followed by a heartbeat, a heartbeat with its body, or a fragment of a
//! body. The encoding is described in docs/internals/wire-format.md. The same messages are sent as
//! broadcast frames and as unicast datagrams. A datagram is only valid for one run of its receiver.
//! A frame has no specific receiver, so a host's frames are trusted only after it has echoed our
//! run ID. From then on, a message with a later stamp is known to have been sent later.
//!
//! A heartbeat also lists the hosts whose messages are not arriving properly. From this, each host
//! learns whether it has to send to a peer directly, resend its body, or relay a third host's
//! messages.
//!
//! Unless gossip has a network of its own, datagrams are used only for reports to a single host,
//! for the final report of a leaving host, and for hosts that frames may not reach, for example
//! because of broadcast storm control. An agent that receives a peer's heartbeat shortly before its
//! own is due sends its own early, so that it wakes up only twice per interval.

mod body;
mod extension;
mod fragments;
mod heartbeat;
mod peer;
mod receiving;
mod relaying;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::{LARGE_CLUSTER, Recipients};
use onemac_core::report::{Details, HostState, PROTOCOL_VERSION, Report, Stamp};
use onemac_core::time::{Time, Timing};

pub use self::body::RunId;
use self::body::{Body, Digest};
pub use self::heartbeat::{FRAGMENT, HEARTBEAT, HEARTBEAT_WITH_BODY};
use self::heartbeat::{Heartbeat, MISSING_MAX, Missing, tag};
use self::peer::Peer;
use crate::message::{Header, MAX_PAYLOAD_LEN, Message, VERSION};

/// How long a host must be silent, in half heartbeat intervals, before its messages count as
/// missing. A single lost message is not enough.
const MISSING_AFTER_HALF_BEATS: u32 = 5;
/// Number of hosts that get a datagram with each heartbeat, in round-robin order, while it is
/// unknown whether our frames reach them.
const UNKNOWN_BATCH: usize = 2;
/// Maximum number of unicasts between two heartbeats. When all hosts start together, every host is
/// missing every message, and the broadcasts are then sufficient.
const UNICASTS_MAX: usize = 128;
/// Threshold above which a host counts as missing many peers. No host relays while most hosts
/// exceed it. If more peers than this go silent at once, there is no time to try them one by one.
const MANY_MISSING: usize = 8;
/// Number of heartbeats for which a silent host still counts as recently heard.
const RECENT_HEARTBEATS: u32 = 10;
/// Number of heartbeats for which a host requests no relays after it starts or after it was
/// stalled.
const SETTLING: u32 = 5;
/// Maximum number of tracked hosts, which is more than a config can have. Adding one requires the
/// secret.
const PEERS_MAX: usize = 1024;

/// Number of heartbeats for which a host must be missing our body before it is sent in fragments of
/// [`SMALL`] bytes.
const TRIES: u8 = 5;
/// Size in bytes of a message that fits through ports with a small MTU.
const SMALL: usize = 450;
/// How long a host gets only small messages before large ones are tried again.
const SMALL_MTU_PERIOD: Duration = Duration::from_mins(1);

/// The transport by which a message arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via<'a> {
    /// A frame on the service network.
    Frame,
    /// A datagram sent by the named host.
    Datagram(&'a str),
    /// Anti-entropy gossip through chitchat. The message may be old.
    AntiEntropy,
}

/// The result of processing a received message.
#[derive(Debug, Default)]
pub struct Received {
    /// The sender's details, if they have changed. They must be passed to the core first.
    pub details: Option<Details>,
    /// The message to pass to the core.
    pub message: Option<Message>,
    /// Messages to send immediately.
    pub unicasts: Vec<Unicast>,
    /// The sender, if the message was new but earlier parts of its report have been lost.
    pub incomplete_from: Option<String>,
}

/// Messages for one host.
#[derive(Debug, PartialEq, Eq)]
pub struct Unicast {
    /// Name of the host.
    pub to: String,
    /// The messages, in the order in which to send them.
    pub messages: Vec<Vec<u8>>,
}

/// The messages that carry a report, and their recipients.
#[derive(Debug)]
pub struct Outgoing {
    /// Messages to send.
    pub messages: Vec<Vec<u8>>,
    /// Whether to broadcast the messages as frames.
    pub broadcast: bool,
    /// Hosts to send the messages to as datagrams.
    pub unicast_to: Vec<String>,
    /// A new body for chitchat to disseminate, if there is one.
    pub anti_entropy: Option<Vec<u8>>,
}

/// The agent that reads a message.
#[derive(Clone, Copy)]
struct Reader<'a> {
    host: &'a str,
    run: RunId,
}

/// Whether this host's broadcast frames reach a peer.
enum FrameDelivery {
    Works,
    Fails,
    Unknown,
}

/// State of all messages sent and received by this host.
pub struct Exchange {
    /// The wire format of this host's messages.
    version: u8,
    /// The protocol version, which is lower than [`PROTOCOL_VERSION`] only if the simulator
    /// emulates an earlier release.
    protocol: u8,
    me: String,
    /// The hash of `me` that identifies this host in the lists of missing messages.
    tag: u16,
    run: RunId,
    timing: Timing,
    /// The other hosts in the config.
    others: Vec<String>,
    /// Whether gossip uses a dedicated network.
    dedicated_network: bool,
    /// State of each host from which a message has been received.
    peers: BTreeMap<String, Peer>,
    /// The body of this host's report.
    body: Option<Arc<Body>>,
    /// This host's latest heartbeat.
    heartbeat: Option<Heartbeat>,
    /// Whether the current body has been sent to all hosts. Clearing it makes the next heartbeat
    /// carry the body again.
    body_sent: bool,
    /// Digest of the last body passed to chitchat.
    published_digest: Option<Digest>,
    /// Round-robin index into the hosts that our frames may not reach, which selects the next one
    /// to get a datagram.
    next_unknown: usize,
    /// The time since which this host has sent its heartbeats on schedule.
    on_schedule_since: Time,
    /// When the last heartbeat was sent to all hosts.
    last_sent: Time,
    /// Number of unicasts allowed before the next heartbeat.
    unicasts_left: usize,
    /// Whether most hosts are missing many peers, in which case relaying does not help.
    congested: bool,
    peers_miss_frames: bool,
}

impl Exchange {
    /// Creates the state for a new run. Datagrams are sent in addition to frames until the gossip
    /// path is known.
    pub fn new(me: &str, run: RunId, timing: Timing, now: Time) -> Self {
        Exchange {
            version: VERSION,
            protocol: PROTOCOL_VERSION,
            me: me.into(),
            tag: tag(me),
            run,
            timing,
            others: Vec::new(),
            dedicated_network: true,
            peers: BTreeMap::new(),
            body: None,
            heartbeat: None,
            body_sent: false,
            published_digest: None,
            next_unknown: 0,
            on_schedule_since: now,
            last_sent: now,
            unicasts_left: UNICASTS_MAX,
            congested: false,
            peers_miss_frames: false,
        }
    }

    /// Overrides the wire format, to emulate a binary from another release.
    #[cfg(feature = "mutations")]
    pub fn set_version(&mut self, version: u8) {
        self.version = version;
    }

    /// Overrides the protocol version, to emulate a binary from an earlier release.
    #[cfg(any(test, feature = "mutations"))]
    pub fn set_protocol(&mut self, protocol: u8) {
        self.protocol = protocol;
    }

    /// Returns false if this agent emulates an earlier release.
    pub(crate) fn has_current_protocol(&self) -> bool {
        self.protocol >= PROTOCOL_VERSION
    }

    /// Removes what an emulated release would not send or understand.
    fn limit_to_own_protocol(&self, mut details: Details) -> Details {
        if !self.has_current_protocol() {
            details.protocol = details.protocol.min(self.protocol);
            details.last_active.clear();
            details.awaited_hosts.clear();
            details.nameservers.clear();
        }
        details
    }

    /// Sets the other hosts and the timing.
    pub fn set_hosts(&mut self, others: impl IntoIterator<Item = String>, timing: Timing) {
        self.others = others
            .into_iter()
            .filter(|other| *other != self.me)
            .collect();
        self.others.sort_unstable();
        self.timing = timing;
    }

    /// Sets whether gossip uses a dedicated network. If it does, every heartbeat is sent on both
    /// networks, because either one may fail.
    pub fn set_dedicated_network(&mut self, own_network: bool) {
        self.dedicated_network = own_network;
    }

    /// Returns when the last frame from a host arrived.
    pub fn last_frame_from(&self, host: &str) -> Option<Time> {
        self.peers.get(host)?.frame
    }

    /// Returns whether more than a quarter of the running peers were missing this host's frames
    /// when it sent its last heartbeat, although its other messages reached them.
    pub(crate) fn peers_miss_frames(&self) -> bool {
        self.peers_miss_frames
    }

    /// Builds the messages for a report and records them as sent. The caller transmits them.
    /// Returns `None` if the report is too large.
    pub fn send(
        &mut self,
        now: Time,
        (report, details): (&Report, &Details),
        to: &Recipients,
    ) -> Option<Outgoing> {
        let to_all = *to == Recipients::All;

        // An agent that was too busy to send was also too busy to receive, so missing messages may
        // be queued in its sockets.
        if now.since(self.last_sent) > self.timing.heartbeat * 3 / 2 {
            self.on_schedule_since = now;
        }

        let report = &*self.with_former_incarnations(now, report);
        let changes = self.update_body(report, details)?;
        let body = self.body.clone()?;
        let heartbeat = Heartbeat {
            version: self.version,
            stamp: report.stamp,
            part: report.serving_role(),
            digest: body.digest,
            missing: self.missing_list(now),
            changes,
        };

        // Resend the body with a final message, which no host can request again. Also resend it
        // when our serving role changes, because hosts that are missing the body act on that role
        // too.
        let is_last = report.state == HostState::Left;
        let may_have_paused_peer = to_all && self.may_have_paused_peer(now);
        let has_new_role = self
            .heartbeat
            .as_ref()
            .is_some_and(|before| before.part != heartbeat.part);
        if is_last || may_have_paused_peer || has_new_role {
            self.body_sent = false;
        }

        let mut anti_entropy = None;
        if to_all && self.published_digest != Some(body.digest) {
            let mut message = heartbeat.write(&self.me, HEARTBEAT_WITH_BODY);
            message.extend_from_slice(&body.bytes);
            anti_entropy = Some(message);
        }

        if to_all {
            self.detect_small_mtu(now);
            self.detect_missed_frames(now);
        }

        let room = if may_have_paused_peer {
            SMALL
        } else {
            self.max_message_size(now)
        };
        let unsent_body = if self.body_sent { None } else { Some(&*body) };
        let messages = heartbeat.messages(&self.me, unsent_body, room);
        let unicast_to = match to {
            Recipients::One(host) => vec![host.clone()],
            Recipients::All if self.dedicated_network || is_last => self.others.clone(),
            Recipients::All => self.unicast_targets(now),
        };

        self.heartbeat = Some(heartbeat);
        if to_all {
            self.record_broadcast(now, body.digest);
        }
        Some(Outgoing {
            messages,
            broadcast: to_all,
            unicast_to,
            anti_entropy,
        })
    }

    /// Returns a heartbeat's list of the hosts whose messages do not reach this host.
    fn missing_list(&self, now: Time) -> Vec<(u16, Missing)> {
        let hosts = self.others.iter().chain(self.unlisted_hosts(now));
        hosts
            .filter_map(|host| self.missing(now, host).map(|missing| (tag(host), missing)))
            .take(MISSING_MAX)
            .collect()
    }

    /// Records that a heartbeat went to all hosts, and sets the limits until the next one.
    fn record_broadcast(&mut self, now: Time, body: Digest) {
        self.body_sent = true;
        self.published_digest = Some(body);
        self.last_sent = now;

        self.congested = self.is_congested(now);
        let is_late = now == self.on_schedule_since || self.is_backing_off(now);
        self.unicasts_left = if is_late { 0 } else { UNICASTS_MAX };
    }

    /// Adds the previous incarnations of hosts whose clocks jumped backwards to a report, if the
    /// core does not know them.
    ///
    /// This happens if the core never accepted any of their reports, or if a delayed report with a
    /// different protocol version has arrived since. Sequence number 0 is used because it
    /// acknowledges nothing.
    fn with_former_incarnations<'a>(&self, now: Time, report: &'a Report) -> Cow<'a, Report> {
        let mut report = Cow::Borrowed(report);
        for (host, peer) in &self.peers {
            let lately = happened_lately(&self.timing, now, peer.clock_rollback_at);
            let former = Stamp {
                incarnation: peer.newest.incarnation,
                seq: 0,
            };
            if lately && report.heard.get(host).is_none_or(|heard| *heard < former) {
                report.to_mut().heard.insert(host.clone(), former);
            }
        }
        report
    }

    /// Creates a new body if the current one cannot express this report. Returns the changes to put
    /// in the heartbeat, or `None` if the report is too large.
    fn update_body(&mut self, report: &Report, details: &Details) -> Option<Vec<u8>> {
        let mut runs: Vec<RunId> = self.peers.values().flat_map(Peer::runs).collect();
        runs.sort_unstable();
        let runs = extension::append(runs, self.limit_to_own_protocol(details.clone()));

        if let Some(body) = &self.body
            && body.runs == runs
            && let Some(changes) = body.changes(report)
        {
            return Some(changes);
        }

        let body = Arc::new(Body::new(report, self.run, runs)?);
        let changes = body.changes(report);
        self.body = Some(body);
        self.body_sent = false;
        if self.others.len() >= LARGE_CLUSTER {
            // While many hosts are joining, peers miss each body because it is new, not because it
            // is too large.
            for peer in self.peers.values_mut() {
                peer.body_misses = 0;
            }
        }
        changes
    }

    /// Detects hosts that receive our heartbeats but keep missing our body, which suggests a small
    /// MTU. Each of their heartbeats counts once, so a host that has paused does not seem to keep
    /// asking.
    fn detect_small_mtu(&mut self, now: Time) {
        for peer in self.peers.values_mut() {
            if peer.last_received() < Some(self.last_sent) {
                continue;
            }

            let misses_body = peer.proven && peer.missing_from(self.tag) == Some(Missing::Body);
            peer.body_misses = if misses_body {
                peer.body_misses.saturating_add(1)
            } else {
                0
            };
            if peer.body_misses >= TRIES {
                peer.small_mtu_until = Some(now + SMALL_MTU_PERIOD);
            }
        }
    }

    fn detect_missed_frames(&mut self, now: Time) {
        let running = self
            .peers
            .values()
            .filter(|peer| self.is_running(now, peer));
        let missing_frames = running.clone().filter(|peer| {
            matches!(
                peer.missing_from(self.tag),
                Some(Missing::Frames | Missing::Direct)
            )
        });
        self.peers_miss_frames = missing_frames.count() * 4 > running.count();
    }

    /// Returns whether a peer in a small cluster has fallen silent within the last two expiries.
    ///
    /// If it is paused, it has to read a recent report before it sends anything, so it cannot ask
    /// for a body that it has missed. Every heartbeat therefore carries the body, in messages that
    /// fit through any port.
    fn may_have_paused_peer(&self, now: Time) -> bool {
        let mut heard = self
            .peers
            .values()
            .filter(|peer| peer.proven)
            .filter_map(Peer::last_received);
        self.others.len() < LARGE_CLUSTER
            && heard.any(|at| {
                !self.is_recent(now, Some(at)) && now.since(at) <= self.timing.expiry() * 2
            })
    }

    /// Returns the size in bytes of the largest message that reaches all hosts.
    fn max_message_size(&self, now: Time) -> usize {
        if self.small_mtu_hosts(now).next().is_some() {
            SMALL
        } else {
            MAX_PAYLOAD_LEN
        }
    }

    /// Returns the hosts that large messages may not reach. A host that is short of CPU time keeps
    /// asking for our body too, so this alone does not justify a warning.
    pub fn small_mtu_hosts(&self, now: Time) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(move |(_, peer)| peer.small_mtu_until.is_some_and(|until| now < until))
            .map(|(host, _)| host.as_str())
    }

    /// Returns the hosts that do not receive our frames, plus a few of those for which this is
    /// unknown.
    fn unicast_targets(&mut self, now: Time) -> Vec<String> {
        // A switch may have started dropping some or all broadcasts.
        let silenced = self
            .peers
            .values()
            .filter(|peer| self.frames_have_stopped(now, peer));
        let suspects_switch = !self.is_settling(now) && silenced.count() > MANY_MISSING;

        let mut targets = Vec::new();
        let mut unknown = Vec::new();
        for host in &self.others {
            match self.frame_delivery(now, host, suspects_switch) {
                FrameDelivery::Works => {}
                FrameDelivery::Fails => targets.push(host.clone()),
                FrameDelivery::Unknown => unknown.push(host),
            }
        }

        for _ in 0..unknown.len().min(UNKNOWN_BATCH) {
            targets.push(unknown[self.next_unknown % unknown.len()].clone());
            self.next_unknown = self.next_unknown.wrapping_add(1);
        }
        targets
    }

    fn frame_delivery(&self, now: Time, host: &str, suspects_switch: bool) -> FrameDelivery {
        let Some(peer) = self.peers.get(host) else {
            return FrameDelivery::Unknown;
        };

        if self.is_running(now, peer) {
            match peer.missing_from(self.tag) {
                None => return FrameDelivery::Works,
                // A host that is missing the body may have received our frame, or only a datagram.
                Some(Missing::Body) => {}
                // Broadcasts work in the other direction, so the host probably missed ours only
                // because they were late.
                Some(_) if self.is_backing_off(now) && self.is_recent(now, peer.frame) => {
                    return FrameDelivery::Unknown;
                }
                Some(_) => return FrameDelivery::Fails,
            }
        }

        if suspects_switch && self.frames_have_stopped(now, peer) {
            FrameDelivery::Fails
        } else {
            FrameDelivery::Unknown
        }
    }

    fn is_running(&self, now: Time, peer: &Peer) -> bool {
        peer.proven && self.is_recent(now, peer.last_received())
    }

    /// Returns whether a peer has been heard from lately, but its frames are missing now.
    fn frames_have_stopped(&self, now: Time, peer: &Peer) -> bool {
        let heard_lately = happened_lately(&self.timing, now, peer.last_received());
        peer.proven && heard_lately && !self.is_recent(now, peer.frame)
    }

    /// Returns whether missing messages may still be queued in this host's sockets.
    fn is_settling(&self, now: Time) -> bool {
        now.since(self.on_schedule_since) < self.timing.heartbeat * SETTLING
    }

    /// Returns whether this host should back off because it was recently late in a large cluster.
    ///
    /// That delay is why it and its peers are missing each other's messages, and sending more would
    /// only delay them further.
    fn is_backing_off(&self, now: Time) -> bool {
        self.others.len() >= LARGE_CLUSTER && self.is_settling(now)
    }

    fn is_recent(&self, now: Time, heard: Option<Time>) -> bool {
        is_recent(&self.timing, now, heard)
    }

    /// Returns the hosts that send frames but are not in the config. Their bodies reveal why.
    fn unlisted_hosts(&self, now: Time) -> impl Iterator<Item = &String> {
        let unnamed = self
            .peers
            .iter()
            .filter(|(host, _)| self.others.binary_search(host).is_err());
        unnamed
            .filter(move |(_, peer)| self.is_recent(now, peer.frame))
            .map(|(host, _)| host)
    }

    /// Returns which of a host's messages do not reach this host.
    fn missing(&self, now: Time, host: &str) -> Option<Missing> {
        let peer = match self.peers.get(host) {
            Some(peer) if self.is_recent(now, peer.last_received()) => peer,
            // The host is silent, unless its messages are still queued here.
            Some(peer) if self.is_backing_off(now) && peer.proven && peer.delivered => return None,
            _ if self.is_settling(now) => return Some(Missing::Body),
            _ => return Some(Missing::Everything),
        };

        let has_frames = self.is_recent(now, peer.frame);
        let is_only_relayed = !has_frames && !self.is_recent(now, peer.datagram);
        if is_only_relayed && peer.delivered {
            Some(Missing::Direct)
        } else if is_only_relayed {
            Some(Missing::Everything)
        } else if !peer.delivered {
            Some(Missing::Body)
        } else if !has_frames {
            Some(Missing::Frames)
        } else {
            None
        }
    }
}

/// Returns whether a message arrived so recently that the next one does not count as missing yet.
fn is_recent(timing: &Timing, now: Time, heard: Option<Time>) -> bool {
    heard.is_some_and(|at| now.since(at) <= timing.heartbeat * MISSING_AFTER_HALF_BEATS / 2)
}

/// Returns whether something happened within the last [`RECENT_HEARTBEATS`].
fn happened_lately(timing: &Timing, now: Time, at: Option<Time>) -> bool {
    at.is_some_and(|at| now.since(at) <= timing.heartbeat * RECENT_HEARTBEATS)
}

/// Returns the state of a host, creating it if necessary.
fn peer_mut<'a>(peers: &'a mut BTreeMap<String, Peer>, host: &str) -> Option<&'a mut Peer> {
    if !peers.contains_key(host) {
        if peers.len() >= PEERS_MAX {
            peers.clear();
        }
        peers.insert(host.into(), Peer::new(host));
    }
    peers.get_mut(host)
}

/// Returns the sender, stamp and type of a message. The type is `None` for a different protocol
/// version.
pub fn origin(message: &[u8]) -> Option<(&str, Stamp, Option<u8>)> {
    let (header, rest) = Header::read(message)?;
    let kind = if header.version == VERSION {
        rest.first().copied()
    } else {
        None
    };
    Some((header.host, header.stamp, kind))
}
