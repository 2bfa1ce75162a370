//! Turns reports into messages, and messages into reports. Pure: bytes in, bytes out.
//!
//! A message is [`Header`], then one of: a heartbeat; a heartbeat and its body; a piece of a body (docs/internals/wire-format.md has the bytes).
//! The same messages go as frames to all and as datagrams to one. A datagram holds only for one run of its receiver
//! (docs/internals/wire-format.md); a frame has no receiver, so a host's frames are believed only after it has named our run. From then on a
//! later message was sent later.
//!
//! A heartbeat also names the hosts whose messages do not arrive as they should, and so each host learns what to do: send to them
//! directly, send the body, relay the messages of a third host.

mod body;
mod extension;
mod heartbeat;
mod peer;
mod pieces;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::{LARGE, Recipients};
use onemac_core::report::{HostState, Report, Stamp};
use onemac_core::time::Time;

pub use self::body::Run;
use self::body::{Body, Digest, digest};
pub use self::extension::Additions;
pub use self::heartbeat::{HEARTBEAT, PIECE};
use self::heartbeat::{HEARTBEAT_WITH_BODY, Heartbeat, MISSING_MAX, Missing, tag};
use self::peer::Peer;
use self::pieces::Partial;
use crate::message::{CONTENT_MAX, Header, Message, VERSION};

/// Silence after which a host counts as missed, in half heartbeats: one lost message is not enough.
const MISSED: u32 = 5;
/// Relays for each pair of hosts; two, so that one may die.
const RELAYS: usize = 2;
/// Hosts that get a datagram with each heartbeat, in turn, while it is unknown whether our frames reach them.
const UNKNOWN_BATCH: usize = 2;
/// Limit of unicasts between two heartbeats: in a common start every host misses every message, and the broadcasts are then
/// enough.
const UNICASTS_MAX: usize = 128;
/// Number of missed hosts above which a host counts as missing many; while most do, no host relays. If more than this fall silent
/// together, there is no time to try one after the other.
const MANY: usize = 8;
/// Heartbeats for which a host counts as newly silent.
const LATELY: u32 = 10;
/// Heartbeats for which a host asks for no relays: from the start of its run, and after it was late itself.
const SETTLING: u32 = 5;
/// Limit of remembered hosts: more than a definition has. Adding one takes the secret.
const PEERS_MAX: usize = 1024;

/// Heartbeats for which a host misses our body before it gets it in pieces of [`SMALL`] bytes.
const TRIES: u8 = 5;
/// Size of messages that pass ports with a small MTU, in bytes.
const SMALL: usize = 450;
/// Time for which a host gets only small messages; then large ones are tried again.
const NARROW: Duration = Duration::from_secs(60);

/// Way by which a message came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via<'a> {
    /// A frame on the service wire.
    Frame,
    /// A datagram, sent by this host.
    Datagram(&'a str),
    /// chitchat; the message may be old.
    AntiEntropy,
}

/// Result of a received message.
#[derive(Debug, Default)]
pub struct Received {
    /// The sender's additions to its reports, if they have changed. The core gets them first.
    pub more: Option<Additions>,
    /// Message for the core.
    pub message: Option<Message>,
    /// Messages to send at once.
    pub unicasts: Vec<Unicast>,
}

/// Messages for one host.
#[derive(Debug, PartialEq, Eq)]
pub struct Unicast {
    /// Name of the host.
    pub to: String,
    /// Messages in the order of sending.
    pub messages: Vec<Vec<u8>>,
}

/// Messages of a report, and their receivers.
#[derive(Debug)]
pub struct Outgoing {
    /// Messages to send.
    pub messages: Vec<Vec<u8>>,
    /// Whether to send them as frames, to all.
    pub broadcast: bool,
    /// Hosts that get them as datagrams.
    pub unicast_to: Vec<String>,
    /// New body for chitchat to spread, if there is one.
    pub anti_entropy: Option<Vec<u8>>,
}

/// State of all messages sent and received by this host.
pub struct Exchange {
    /// Protocol of this host's messages.
    version: u8,
    me: String,
    tag: u16,
    run: Run,
    interval: Duration,
    /// Other hosts of the definition.
    others: Vec<String>,
    /// Whether gossip has a network of its own.
    own_network: bool,
    /// State of each host from which a message has come.
    peers: BTreeMap<String, Peer>,
    /// This host's body.
    body: Option<Arc<Body>>,
    /// This host's newest heartbeat.
    heartbeat: Option<Heartbeat>,
    /// Whether the present body was sent to all.
    body_sent: bool,
    /// Digest of the last body given to chitchat.
    spread: Option<Digest>,
    /// Index of the next host to get a datagram among those that our frames may not reach.
    next_unknown: usize,
    /// Time since which this host's own heartbeats have been punctual.
    in_time_since: Time,
    /// Time of the last heartbeat to all.
    last_sent: Time,
    /// Number of unicasts allowed before the next heartbeat.
    unicasts_left: usize,
    /// Whether most hosts miss many others, so that relays are of no use.
    crowded: bool,
}

impl Exchange {
    /// Creates the state for a new run. Datagrams go out besides frames until the path of gossip is known.
    pub fn new(me: &str, run: Run, interval: Duration, now: Time) -> Self {
        Exchange {
            version: VERSION,
            me: me.into(),
            tag: tag(me),
            run,
            interval,
            others: Vec::new(),
            own_network: true,
            peers: BTreeMap::new(),
            body: None,
            heartbeat: None,
            body_sent: false,
            spread: None,
            next_unknown: 0,
            in_time_since: now,
            last_sent: now,
            unicasts_left: UNICASTS_MAX,
            crowded: false,
        }
    }

    /// Makes this host speak another protocol, as a program of another release would.
    #[cfg(feature = "mutations")]
    pub fn set_version(&mut self, version: u8) {
        self.version = version;
    }

    /// Replaces the other hosts and the time between heartbeats.
    pub fn set_hosts(&mut self, others: impl IntoIterator<Item = String>, interval: Duration) {
        self.others = others.into_iter().filter(|other| *other != self.me).collect();
        self.others.sort_unstable();
        self.interval = interval;
    }

    /// Notes whether gossip has a network of its own: then every heartbeat goes by both, for either may be cut.
    pub fn set_own_network(&mut self, own_network: bool) {
        self.own_network = own_network;
    }

    /// Returns the time of a host's last frame.
    pub fn frame_heard(&self, host: &str) -> Option<Time> {
        self.peers.get(host)?.frame
    }

    /// Makes the messages for a report; `None` if it is too large.
    pub fn send(
        &mut self,
        now: Time,
        (report, more): (&Report, &Additions),
        to: &Recipients,
    ) -> Option<Outgoing> {
        let all = *to == Recipients::All;
        // An agent without time to send has none to receive: missing messages may wait in its sockets.
        if now.since(self.last_sent) > self.interval * 3 / 2 {
            self.in_time_since = now;
        }
        let report = &*self.with_former_incarnations(now, report);
        let changes = self.changes(report, more)?;
        let body = self.body.clone()?;
        let missing = self.others.iter().chain(self.unnamed(now)).filter_map(|other| {
            let missing = self.missing(now, other)?;
            Some((tag(other), missing))
        });
        let missing = missing.take(MISSING_MAX).collect();
        let part = report.part();
        // No host can ask for a last message again. And hosts that miss the body also act on the part that this host takes.
        let is_last = report.state == HostState::Left;
        if is_last || self.heartbeat.as_ref().is_some_and(|before| before.part != part) {
            self.body_sent = false;
        }
        let heartbeat = Heartbeat {
            version: self.version,
            stamp: report.stamp,
            part,
            digest: body.digest,
            missing,
            changes,
        };
        let whole = || [heartbeat.write(&self.me, HEARTBEAT_WITH_BODY), body.bytes.clone()].concat();
        let anti_entropy = (all && self.spread != Some(body.digest)).then(whole);
        if all {
            self.find_narrow(now);
        }
        let room = self.room(now);
        let messages = heartbeat.messages(&self.me, Some(&*body).filter(|_| !self.body_sent), room);
        let unicast_to = match to {
            Recipients::One(host) => vec![host.clone()],
            Recipients::All if self.own_network || is_last => self.others.clone(),
            Recipients::All => self.unreached(now),
        };
        self.heartbeat = Some(heartbeat);
        self.body_sent |= all;
        if all {
            self.spread = Some(body.digest);
            self.last_sent = now;
            self.crowded = self.is_crowded(now);
            let is_late = now == self.in_time_since || self.holds_back(now);
            self.unicasts_left = if is_late { 0 } else { UNICASTS_MAX };
        }
        Some(Outgoing { messages, broadcast: all, unicast_to, anti_entropy })
    }

    /// Adds to a report the incarnations of hosts whose clocks went back, where the core does not know them: it has believed none
    /// of their reports, or a late one of another protocol has come since. Number 0 acknowledges nothing.
    fn with_former_incarnations<'a>(&self, now: Time, report: &'a Report) -> Cow<'a, Report> {
        let mut report = Cow::Borrowed(report);
        for (host, peer) in &self.peers {
            let lately = peer.went_back.is_some_and(|at| now.since(at) <= self.interval * LATELY);
            let former = Stamp { incarnation: peer.newest.incarnation, seq: 0 };
            if lately && report.heard.get(host).is_none_or(|heard| *heard < former) {
                report.to_mut().heard.insert(host.clone(), former);
            }
        }
        report
    }

    /// Returns the heartbeat's changes for this report, with a new body if need be.
    fn changes(&mut self, report: &Report, more: &Additions) -> Option<Vec<u8>> {
        let mut runs: Vec<Run> = self.peers.values().filter_map(|peer| peer.run).collect();
        runs.sort_unstable();
        let runs = extension::join(runs, more);
        let fits = self.body.as_ref().filter(|body| body.runs == runs);
        if let Some(changes) = fits.and_then(|body| body.changes(report)) {
            return Some(changes);
        }
        let body = Arc::new(Body::new(report, self.run, runs)?);
        let changes = body.changes(report);
        self.body = Some(body);
        self.body_sent = false;
        if self.others.len() >= LARGE {
            // While many hosts join, others miss each body because it is new, not because it is large.
            self.peers.values_mut().for_each(|peer| peer.missed = 0);
        }
        changes
    }

    /// Finds the hosts that miss our body heartbeat after heartbeat, though they hear us.
    fn find_narrow(&mut self, now: Time) {
        for peer in self.peers.values_mut() {
            let lately = peer.heard().is_some_and(|at| now.since(at) <= self.interval * LATELY);
            let misses = peer.proven && lately && peer.misses(self.tag) == Some(Missing::Body);
            peer.missed = if misses { peer.missed.saturating_add(1) } else { 0 };
            if peer.missed >= TRIES {
                peer.narrow_until = Some(now + NARROW);
            }
        }
    }

    /// Returns the size of the largest message that reaches all hosts, in bytes.
    fn room(&self, now: Time) -> usize {
        if self.narrow(now).next().is_some() { SMALL } else { CONTENT_MAX }
    }

    /// Returns the hosts that large messages do not reach.
    pub fn narrow(&self, now: Time) -> impl Iterator<Item = &str> {
        let is_narrow = move |peer: &Peer| peer.narrow_until.is_some_and(|until| now < until);
        self.peers.iter().filter(move |(_, peer)| is_narrow(peer)).map(|(host, _)| host.as_str())
    }

    /// Returns the hosts that do not receive our frames, and some of those that may not.
    fn unreached(&mut self, now: Time) -> Vec<String> {
        let (mut unreached, mut unknown) = (Vec::new(), Vec::new());
        // A switch may have begun to swallow all broadcasts, or some of them.
        let is_silenced = |peer: &Peer| {
            let lately = peer.heard().is_some_and(|at| now.since(at) <= self.interval * LATELY);
            peer.proven && lately && !self.is_recent(now, peer.frame)
        };
        let are_silenced =
            !self.is_settling(now) && self.peers.values().filter(|peer| is_silenced(peer)).count() > MANY;
        for other in &self.others {
            let known = self.peers.get(other);
            let peer = known.filter(|peer| peer.proven && self.is_recent(now, peer.heard()));
            match peer.map(|peer| peer.misses(self.tag)) {
                Some(None) => {}
                None | Some(Some(Missing::Body)) if are_silenced && known.is_some_and(is_silenced) => {
                    unreached.push(other.clone());
                }
                // A host that misses the body may have received our frame, or only a datagram.
                None | Some(Some(Missing::Body)) => unknown.push(other),
                // Broadcasts pass the other way, so the host has probably missed ours because they came late.
                Some(_) if self.holds_back(now) && peer.is_some_and(|it| self.is_recent(now, it.frame)) => {
                    unknown.push(other);
                }
                Some(_) => unreached.push(other.clone()),
            }
        }
        let count = unknown.len().min(UNKNOWN_BATCH);
        unreached.extend((0..count).map(|n| unknown[(self.next_unknown + n) % unknown.len()].clone()));
        self.next_unknown = self.next_unknown.wrapping_add(count);
        unreached
    }

    /// Whether missing messages may still wait in this host's sockets.
    fn is_settling(&self, now: Time) -> bool {
        now.since(self.in_time_since) < self.interval * SETTLING
    }

    /// Whether this host has been late in a large cluster. Others miss its messages for that reason, and it misses theirs: more
    /// messages would make all of them later still.
    fn holds_back(&self, now: Time) -> bool {
        self.others.len() >= LARGE && self.is_settling(now)
    }

    fn is_recent(&self, now: Time, heard: Option<Time>) -> bool {
        heard.is_some_and(|at| now.since(at) <= self.interval * MISSED / 2)
    }

    /// Returns hosts that send frames but are not in the definition. Their bodies tell why.
    fn unnamed(&self, now: Time) -> impl Iterator<Item = &String> {
        let unnamed = self.peers.iter().filter(|(host, _)| self.others.binary_search(host).is_err());
        unnamed.filter(move |(_, peer)| self.is_recent(now, peer.frame)).map(|(host, _)| host)
    }

    /// Returns the part of a host's messages that does not arrive here.
    fn missing(&self, now: Time, host: &str) -> Option<Missing> {
        let Some(peer) = self.peers.get(host).filter(|peer| self.is_recent(now, peer.heard())) else {
            if self.holds_back(now) && self.peers.get(host).is_some_and(|peer| peer.proven && peer.delivered)
            {
                return None;
            }
            return Some(if self.is_settling(now) { Missing::Body } else { Missing::Everything });
        };
        match (self.is_recent(now, peer.frame), self.is_recent(now, peer.datagram)) {
            (false, false) if peer.delivered => Some(Missing::Direct),
            (false, false) => Some(Missing::Everything),
            _ if !peer.delivered => Some(Missing::Body),
            (true, _) => None,
            (false, true) => Some(Missing::Frames),
        }
    }

    /// Reads a message; `None` if it has nothing new.
    pub fn receive(&mut self, now: Time, via: Via<'_>, message: &[u8]) -> Option<Received> {
        let (header, rest) = Header::read(message)?;
        let host = header.host;
        let us = (self.me.as_str(), self.run);
        let peer = peer_mut(&mut self.peers, host)?;
        if header.version != self.version {
            return other_version(peer, now, via, &header, self.version);
        }
        let (&kind, rest) = rest.split_first()?;
        if header.stamp.incarnation < peer.newest.incarnation && via != Via::AntiEntropy {
            // The sender's clock went back. Our report tells it which incarnation it had, and it begins a later one.
            self.body_sent = false;
            peer.went_back = Some(now);
        }
        let known = peer.body.as_ref().map(|body| body.digest);
        let is_news = match kind {
            PIECE => take_piece(peer, &header, rest, us)?,
            _ => take_heartbeat(peer, (now, via), &header, (kind, rest), us)?,
        };
        if is_news && !peer.proven && peer.misses(self.tag) == Some(Missing::Body) {
            // Our body shows the sender that we know its run; it can then prove that its messages belong to ours.
            self.body_sent = false;
        }
        let had_body = known.is_some() && known == peer.body.as_ref().map(|body| body.digest);
        let report = peer.report();
        let asks = is_news && peer.proven && !peer.missing.is_empty();
        let mut unicasts = Vec::new();
        if report.is_some() && self.unicasts_left > 0 {
            self.relay_to_all(now, host, !had_body, &mut unicasts);
        }
        if asks {
            self.send_missing(now, host, &mut unicasts);
        }
        unicasts.truncate(self.unicasts_left);
        self.unicasts_left -= unicasts.len();
        let more = report.as_ref().and_then(|_| self.peers.get_mut(header.host)?.news_of_more());
        Some(Received { more, message: report.map(Message::Report), unicasts })
    }

    /// Relays a message of `sender` to the hosts that it does not reach.
    fn relay_to_all(&self, now: Time, sender: &str, changed: bool, unicasts: &mut Vec<Unicast>) {
        let Some(from) = self.peers.get(sender).filter(|_| !self.crowded) else { return };
        for (to, peer) in &self.peers {
            let missing = peer.misses(from.tag);
            if missing > Some(Missing::Body) && to != sender && self.is_relay(now, sender, to) {
                let messages = from.relay(sender, changed || missing == Some(Missing::Everything));
                unicasts.extend(messages.map(|messages| Unicast { to: to.clone(), messages }));
            }
        }
    }

    /// Sends a host the messages that it reports as missing: our body, and the messages of hosts that do not reach it.
    fn send_missing(&mut self, now: Time, to: &str, unicasts: &mut Vec<Unicast>) {
        let misses_ours = self.peers.get(to).is_some_and(|peer| peer.misses(self.tag) == Some(Missing::Body));
        // The first host that asks gets the body at once, the others with the next heartbeat.
        if misses_ours && std::mem::take(&mut self.body_sent) {
            let room = self.room(now);
            let messages =
                self.heartbeat.as_ref().map(|own| own.messages(&self.me, self.body.as_deref(), room));
            unicasts.extend(messages.map(|messages| Unicast { to: to.into(), messages }));
        }
        let Some(peer) = self.peers.get(to) else { return };
        for (sender, from) in &self.peers {
            let missing = peer.misses(from.tag);
            let lost = missing == Some(Missing::Everything) && !self.crowded;
            let relays = lost && self.is_recent(now, from.heard()) && self.is_relay(now, sender, to);
            // An agent that was being replaced has missed the last message of a host that has left, which cannot repeat it.
            let repeats = missing == Some(Missing::Body) && self.has_just_left(now, from);
            if (relays || repeats) && sender != to {
                let messages = from.relay(sender, true);
                unicasts.extend(messages.map(|messages| Unicast { to: to.into(), messages }));
            }
        }
    }

    fn has_just_left(&self, now: Time, peer: &Peer) -> bool {
        let lately = peer.heard().is_some_and(|at| now.since(at) <= self.interval * LATELY);
        lately && peer.body.as_ref().is_some_and(|body| body.report.state == HostState::Left)
    }

    /// Whether most hosts miss many others that we hear. Then all are starting together or overloaded, and relays would make that
    /// worse. A few that miss many need relays: without their answers the others' leases would end.
    fn is_crowded(&self, now: Time) -> bool {
        let heard: Vec<&Peer> =
            self.peers.values().filter(|peer| self.is_recent(now, peer.heard())).collect();
        let misses_many = |peer: &&&Peer| {
            let lost = || heard.iter().filter(|from| peer.misses(from.tag) > Some(Missing::Body));
            peer.missing.len() > MANY && lost().count() > MANY
        };
        heard.iter().filter(misses_many).count() * 2 > heard.len()
    }

    /// Whether this host must relay from `sender` to `to`: the hosts do that which hear both, and `sender` best.
    fn is_relay(&self, now: Time, sender: &str, to: &str) -> bool {
        let Some((from, receiver)) = self.peers.get(sender).zip(self.peers.get(to)) else {
            return false;
        };
        let order = |missing: Option<Missing>, tag: u16| (missing, tag ^ from.tag ^ receiver.tag);
        let hears = |missing: Option<Missing>| missing < Some(Missing::Everything);
        let reaches = |tag: u16| receiver.misses(tag) <= Some(Missing::Body);
        let ours = self.missing(now, sender);
        if !hears(ours) || !reaches(self.tag) || !self.is_recent(now, receiver.heard()) {
            return false;
        }
        let better = self.peers.iter().filter(|(name, peer)| {
            let missing = peer.misses(from.tag);
            name.as_str() != sender
                && name.as_str() != to
                && self.is_recent(now, peer.heard())
                && hears(missing)
                && reaches(peer.tag)
                && order(missing, peer.tag) < order(ours, self.tag)
        });
        better.take(RELAYS).count() < RELAYS
    }
}

/// Returns the state of a host; a new one if there is none.
fn peer_mut<'a>(peers: &'a mut BTreeMap<String, Peer>, host: &str) -> Option<&'a mut Peer> {
    if !peers.contains_key(host) {
        if peers.len() >= PEERS_MAX {
            peers.clear();
        }
        peers.insert(host.into(), Peer::new(host));
    }
    peers.get_mut(host)
}

/// Notes a message of another version, of which only the header is readable.
fn other_version(
    peer: &mut Peer,
    now: Time,
    via: Via<'_>,
    header: &Header<'_>,
    ours: u8,
) -> Option<Received> {
    let Header { version, part, stamp, host } = *header;
    if stamp <= peer.newest || via == Via::AntiEntropy {
        return None;
    }
    peer.newest = stamp;
    peer.note_heard(now, host, via);
    // Its earlier messages in our version no longer count.
    (peer.proven, peer.heartbeat, peer.delivered) = (false, None, true);
    peer.missing.clear();
    let message = Message::OtherVersion { host: host.into(), stamp, part, newer: version > ours };
    Some(Received { message: Some(message), ..Received::default() })
}

/// Adds a piece of a body; `None` unless that completes the body. A piece is no sign of life: false.
fn take_piece(peer: &mut Peer, header: &Header<'_>, rest: &[u8], us: (&str, Run)) -> Option<bool> {
    let (digest, piece) = rest.split_first_chunk()?;
    if peer.body.as_ref().is_some_and(|body| body.digest == *digest) {
        return None;
    }
    let body = Partial::take(&mut peer.partial, *digest, header.stamp, piece)?;
    let awaited = peer.heartbeat.as_ref().is_some_and(|heartbeat| heartbeat.digest == *digest);
    if !awaited && header.stamp < peer.newest {
        return None;
    }
    peer.take_body(header.host, header.stamp, (*digest, body), us);
    Some(false)
}

/// Reads a heartbeat, perhaps with its body; `None` if it is late or malformed. Returns whether it is the newest one.
fn take_heartbeat(
    peer: &mut Peer,
    (now, via): (Time, Via<'_>),
    header: &Header<'_>,
    (kind, rest): (u8, &[u8]),
    us: (&str, Run),
) -> Option<bool> {
    let Header { stamp, host, .. } = *header;
    let (heartbeat, body) = Heartbeat::read(header, rest)?;
    let awaited = peer.heartbeat.as_ref().is_some_and(|awaiting| awaiting.digest == heartbeat.digest);
    let late = stamp < peer.newest && !(via == Via::AntiEntropy && awaited);
    if late || kind > HEARTBEAT_WITH_BODY || kind == HEARTBEAT && !body.is_empty() {
        return None;
    }
    let is_news = stamp > peer.newest && via != Via::AntiEntropy;
    let has_body = peer.body.as_ref().is_some_and(|body| body.digest == heartbeat.digest);
    if kind == HEARTBEAT_WITH_BODY && !has_body && digest(body) == heartbeat.digest {
        peer.take_body(host, stamp, (heartbeat.digest, body.to_vec()), us);
    }
    // Otherwise two hosts could relay the last message of a dead one to each other for ever.
    if is_news || matches!(via, Via::Frame) || via == Via::Datagram(host) {
        peer.note_heard(now, host, via);
    }
    // A datagram was made for this run, and a relaying host vouches for the message.
    peer.proven |= matches!(via, Via::Datagram(_));
    if is_news {
        peer.newest = stamp;
        peer.missing.clone_from(&heartbeat.missing);
        peer.missing.sort_unstable();
        peer.heartbeat = Some(heartbeat);
        peer.delivered = false;
    }
    Some(is_news)
}

/// Returns sender, stamp and kind of a message; the kind is unknown in another version.
pub fn origin(message: &[u8]) -> Option<(&str, Stamp, Option<u8>)> {
    let (header, rest) = Header::read(message)?;
    let kind = rest.first().copied().filter(|_| header.version == VERSION);
    Some((header.host, header.stamp, kind))
}
