//! Filters frames on the service network, keeping the new ones that belong to this cluster.
//!
//! Each frame contains one message ([`exchange`]). While two secrets are accepted, every message is
//! sent once with each, for the benefit of hosts that accept only one. Authentication does not
//! prove when a frame was created, so replays are rejected when messages are processed. Duplicate
//! messages are already dropped here and never reach the core. So are messages from another
//! cluster, regardless of its secret and host names.

mod authenticator;

use std::collections::{BTreeMap, BTreeSet};

use onemac_core::report::{ServingRole, Stamp};

pub use self::authenticator::{ETHERTYPE, Key, Mac, is_authentic, mac};
use self::authenticator::{FrameAuthenticator, Verified, content};
use crate::exchange;
use crate::message::Header;

/// Maximum number of tracked senders, which is more than a config can have hosts. Adding one
/// requires the secret.
const MAX_SENDERS: usize = 1024;

/// How many heartbeats may overtake a fragment. A step sends only a few. Older fragments are dropped
/// here, so only the last ones of a host can be replayed to the exchange.
const OVERTAKING_MAX: u64 = 4;

/// Builds and parses the frames of one host.
pub struct Frames {
    authenticator: FrameAuthenticator,
    newest: Newest,
    senders: Senders,
}

impl Frames {
    /// Creates the state for the named cluster, on an interface with the given MAC address.
    pub fn new(cluster: &str, keys: &[Key], mac: [u8; 6]) -> Self {
        let authenticator = FrameAuthenticator::new(cluster, keys, mac);
        Frames {
            authenticator,
            newest: Newest::default(),
            senders: Senders::default(),
        }
    }

    /// Replaces the keys.
    pub fn set_keys(&mut self, keys: &[Key]) {
        self.authenticator.set_keys(keys);
    }

    pub(crate) fn set_mac(&mut self, mac: [u8; 6]) {
        self.authenticator.mac = mac;
    }

    /// Builds the frames for a message, one for each secret.
    pub fn sign(&self, message: &[u8]) -> Vec<Vec<u8>> {
        self.authenticator.sign(message)
    }

    /// Returns the new messages for this cluster in a batch of frames.
    pub fn read<'a>(&mut self, frames: &'a [impl AsRef<[u8]>]) -> Vec<&'a [u8]> {
        let mut messages = latest_messages(frames, &self.authenticator, &mut self.senders);
        messages.retain(|message| self.newest.accept_if_new(message));
        messages
    }

    /// Returns the hosts that, since the last call, have claimed to be serving or about to serve
    /// with a different secret. These frames are unauthenticated, so anyone could have sent them.
    pub(crate) fn take_other_secret_hosts(&mut self) -> BTreeMap<String, ServingRole> {
        std::mem::take(&mut self.senders.other_secret)
    }

    /// Returns whether frames from another cluster that uses our secret have arrived since the last
    /// call.
    pub fn take_secret_reuse_detected(&mut self) -> bool {
        !std::mem::take(&mut self.senders.other_cluster).is_empty()
    }
}

/// Returns the messages in a batch of frames.
///
/// Only the latest heartbeat of each host is kept, so that a host that has fallen behind can catch
/// up. Anyone can replay an old heartbeat, so one that arrives later does not hide a newer one.
fn latest_messages<'a>(
    frames: &'a [impl AsRef<[u8]>],
    authenticator: &FrameAuthenticator,
    senders: &mut Senders,
) -> Vec<&'a [u8]> {
    let mut latest = BTreeMap::new();
    let mut messages = Vec::new();
    for frame in frames.iter().rev().map(AsRef::as_ref) {
        let heartbeat = match content(frame).and_then(exchange::origin) {
            Some((host, stamp, Some(exchange::HEARTBEAT))) => Some((host, stamp)),
            _ => None,
        };
        if let Some((host, stamp)) = heartbeat
            && latest.get(host).is_some_and(|latest| stamp <= *latest)
        {
            continue;
        }

        if let Some(message) = senders.accept_frame(frame, authenticator) {
            latest.extend(heartbeat);
            messages.push(message);
        }
    }

    messages.reverse();
    messages
}

/// Tracks the senders of onemac frames, grouped by cluster.
#[derive(Default)]
struct Senders {
    /// Hosts that claim to be serving with a different secret.
    other_secret: BTreeMap<String, ServingRole>,
    /// Hosts that use our secret but belong to another cluster.
    other_cluster: BTreeSet<String>,
}

impl Senders {
    /// Returns the message in a frame if the frame belongs to this cluster.
    fn accept_frame<'a>(
        &mut self,
        frame: &'a [u8],
        authenticator: &FrameAuthenticator,
    ) -> Option<&'a [u8]> {
        match authenticator.verify(frame) {
            Verified::Ours(message) => Some(message),
            Verified::OtherCluster(message) => {
                self.record_other_cluster(sender(message)?);
                None
            }
            Verified::Forged => {
                self.record_other_secret(frame);
                None
            }
        }
    }

    fn record_other_cluster(&mut self, host: &str) {
        if self.other_cluster.len() < MAX_SENDERS {
            self.other_cluster.insert(host.to_owned());
        }
    }

    fn record_other_secret(&mut self, frame: &[u8]) {
        if self.other_secret.len() < MAX_SENDERS
            && let Some((host, role)) = serving(frame)
        {
            self.other_secret.insert(host.to_owned(), role);
        }
    }
}

/// Returns the name of the host that created a message.
fn sender(message: &[u8]) -> Option<&str> {
    Header::read(message).map(|(header, _)| header.host)
}

/// Returns the sender of a frame and its role, if it claims to be serving or about to serve.
fn serving(frame: &[u8]) -> Option<(&str, ServingRole)> {
    let (header, _) = Header::read(content(frame)?)?;
    (header.part != ServingRole::None).then_some((header.host, header.part))
}

/// The latest messages of each host. Heartbeats from an earlier incarnation are still let through,
/// because they mean that the host's clock jumped backwards.
#[derive(Default)]
struct Newest(BTreeMap<String, Stamps>);

#[derive(Clone, Copy, Default)]
struct Stamps {
    /// That of the latest heartbeat, with or without a body.
    heartbeat: Option<Stamp>,
    /// That of the latest heartbeat with a body.
    body: Option<Stamp>,
}

impl Stamps {
    fn may_need_fragment(self, stamp: Stamp) -> bool {
        let last_overtaker = Stamp {
            seq: stamp.seq.saturating_add(OVERTAKING_MAX),
            ..stamp
        };
        Some(stamp) >= self.body && Some(last_overtaker) >= self.heartbeat
    }
}

impl Newest {
    /// Returns whether a message is newer than the latest heartbeat, or may have that heartbeat's
    /// body. A fragment can arrive before its heartbeat, and the next heartbeat can overtake a body.
    fn accept_if_new(&mut self, message: &[u8]) -> bool {
        let Some((host, stamp, kind)) = exchange::origin(message) else {
            return false;
        };

        self.track(host);
        let Some(newest) = self.0.get_mut(host) else {
            return false;
        };

        let has_clock_jumped = newest
            .heartbeat
            .is_some_and(|it| stamp.incarnation < it.incarnation);
        if has_clock_jumped {
            return true;
        }

        if kind == Some(exchange::FRAGMENT) {
            return newest.may_need_fragment(stamp);
        }

        let stamp = Some(stamp);
        let is_new = if kind == Some(exchange::HEARTBEAT_WITH_BODY) {
            let has_new_body = stamp > newest.body;
            newest.body = newest.body.max(stamp);
            has_new_body
        } else {
            stamp > newest.heartbeat
        };
        newest.heartbeat = newest.heartbeat.max(stamp);
        is_new
    }

    /// Adds a host if it is new. Unlike `entry`, this allocates nothing for a known one.
    fn track(&mut self, host: &str) {
        if self.0.contains_key(host) {
            return;
        }

        if self.0.len() >= MAX_SENDERS {
            self.0.clear();
        }
        self.0.insert(host.to_owned(), Stamps::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::VERSION;
    use onemac_testkit::fuzz::{self, Samples};

    fn key(n: u8) -> Key {
        [n; 32]
    }

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

    fn authenticator() -> FrameAuthenticator {
        FrameAuthenticator::new("prod", &[key(1)], MAC)
    }

    #[test]
    fn detects_host_serving_with_other_secret() {
        let stamp = Stamp {
            incarnation: 7,
            seq: 1,
        };
        let encoded_role = |part| {
            let message = Header {
                version: VERSION,
                part,
                stamp,
                host: "h1",
            }
            .write();
            serving(&FrameAuthenticator::new("prod", &[key(2)], MAC).sign(&message)[0])
                .map(|(host, part)| (host.to_owned(), part))
        };
        assert_eq!(
            [
                ServingRole::None,
                ServingRole::Candidate,
                ServingRole::Serving
            ]
            .map(encoded_role),
            [
                None,
                Some(("h1".into(), ServingRole::Candidate)),
                Some(("h1".into(), ServingRole::Serving))
            ]
        );
    }

    #[test]
    fn drops_duplicate_and_stale_messages() {
        let message = |seq: u64, kind: u8| {
            let stamp = Stamp {
                incarnation: 7,
                seq,
            };
            let mut message = Header {
                version: VERSION,
                part: ServingRole::None,
                stamp,
                host: "h1",
            }
            .write();
            message.push(kind);
            message
        };
        let mut newest = Newest::default();
        let heard = [
            (1, 0),
            (1, 0),
            (1, 2),
            (1, 2),
            (3, 1),
            (2, 1),
            (2, 2),
            (3, 2),
            (1, 0),
            (4, 0),
        ];
        let news = heard.map(|(seq, kind)| newest.accept_if_new(&message(seq, kind)));
        assert_eq!(
            news,
            [
                true, false, true, true, true, false, false, true, false, true
            ]
        );
        assert!(!newest.accept_if_new(b"message"));
        assert!(
            newest.accept_if_new(&message(5, 2)) && newest.accept_if_new(&message(5, 0)),
            "a piece has overtaken"
        );

        // A heartbeat has overtaken the one with its body, which then passes once.
        let heard = [(7, 0), (6, 1), (6, 1), (7, 0)];
        let news = heard.map(|(seq, kind)| newest.accept_if_new(&message(seq, kind)));
        assert_eq!(news, [true, true, false, false]);

        // Its fragments pass until more heartbeats have overtaken them.
        let heard = [
            (8 + OVERTAKING_MAX, 0),
            (8, 2),
            (8, 2),
            (9 + OVERTAKING_MAX, 0),
            (8, 2),
        ];
        let news = heard.map(|(seq, kind)| newest.accept_if_new(&message(seq, kind)));
        assert_eq!(news, [true, true, true, true, false]);
    }

    #[test]
    fn batch_keeps_latest_authentic_heartbeat_per_host() {
        let message = |host: &str, seq: u64, kind: u8| {
            let stamp = Stamp {
                incarnation: 7,
                seq,
            };
            let mut message = Header {
                version: VERSION,
                part: ServingRole::None,
                stamp,
                host,
            }
            .write();
            message.push(kind);
            message
        };
        let (ours, theirs) = (
            authenticator(),
            FrameAuthenticator::new("prod", &[key(2)], MAC),
        );
        let came = [
            ("h1", 1, 0),
            ("h2", 5, 0),
            ("h1", 2, 1),
            ("h1", 3, 0),
            ("h1", 4, 0),
            ("h2", 6, 2),
        ];
        let mut frames: Vec<Vec<u8>> = came
            .iter()
            .map(|(host, seq, kind)| ours.sign(&message(host, *seq, *kind)).remove(0))
            .collect();
        // Neither a forged heartbeat nor a replayed one, which anyone could send, counts as the
        // latest.
        frames.push(theirs.sign(&message("h1", 9, 0)).remove(0));
        frames.push(frames[0].clone());
        let read = Frames::new("prod", &[key(1)], MAC).read(&frames);
        // Bodies and their fragments are kept.
        let expected = [("h2", 5, 0), ("h1", 2, 1), ("h1", 4, 0), ("h2", 6, 2)];
        assert_eq!(
            read,
            expected.map(|(host, seq, kind)| message(host, seq, kind))
        );
    }

    fn heartbeat_of_h1() -> Vec<u8> {
        let stamp = Stamp {
            incarnation: 7,
            seq: 1,
        };
        let header = Header {
            version: VERSION,
            part: ServingRole::Serving,
            stamp,
            host: "h1",
        };
        header.write()
    }

    /// A test cluster uses the same secret and host names as this one.
    #[test]
    fn drops_frames_from_other_cluster_with_same_host_name() {
        let copy = Frames::new("test", &[key(1)], [2, 0, 0, 0, 0, 9]);
        let mut ours = Frames::new("prod", &[key(1)], MAC);

        assert!(ours.read(&copy.sign(&heartbeat_of_h1())).is_empty());
        assert!(ours.take_secret_reuse_detected());
        assert!(ours.take_other_secret_hosts().is_empty());
    }

    #[test]
    fn drops_frames_whose_mark_is_cut_off() {
        let mut ours = Frames::new("prod", &[key(1)], MAC);
        let frames = ours.sign(&heartbeat_of_h1());

        for length in 0..frames[0].len() {
            assert!(ours.read(&[&frames[0][..length]]).is_empty(), "{length}");
        }
        assert_eq!(ours.read(&frames), [heartbeat_of_h1()]);
    }

    /// Tests frames corrupted by a host that knows the secret. Frames from other senders fail
    /// authentication.
    #[test]
    fn corrupted_frames_do_not_panic() {
        let stamp = Stamp {
            incarnation: 7,
            seq: 3,
        };
        let mut message = Header {
            version: VERSION,
            part: ServingRole::Serving,
            stamp,
            host: "h1",
        }
        .write();
        message.extend([1, 2, 3]);
        let ours = authenticator();
        fuzz::fuzz_bytes("frames", &Samples::new(ours.sign(&message)), |frame| {
            let _ = (ours.verify(frame), serving(frame));
        });
        let mut newest = Newest::default();
        fuzz::fuzz_bytes("messages in frames", &Samples::new([message]), |message| {
            let _ = newest.accept_if_new(message);
        });
        assert!(newest.0.len() <= MAX_SENDERS);
    }
}
