//! The body of a report, which is the part that does not need to be sent with every heartbeat.
//!
//! It covers everything except the sequence number, the host's state and view, and its
//! acknowledgements. The body holds a snapshot of these from when it was created, and each
//! heartbeat carries their current values. While many hosts are joining, their views change
//! constantly but nothing else does.

use std::mem::take;
use std::sync::Arc;

use onemac_core::report::{HostState, Promised, ReceivedReport, Report, Stamp};
use onemac_core::view::ViewId;
use serde::{Deserialize, Serialize};

use crate::message::MAX_BODY_LEN;

/// Identifies one run of an agent. It is random, so it cannot appear in previously captured
/// traffic.
pub type RunId = [u8; 8];

/// Identifies a body by the first bytes of its BLAKE3 hash. Forging one that is accepted requires
/// the secret.
pub type Digest = [u8; 8];

/// Limit on how far an acknowledgement may advance before a new body is created, so that the delta
/// fits in two 7-bit varint bytes. A larger value encodes a later incarnation and how much later it
/// is.
const GROWTH_MAX: u64 = 1 << 14;

/// Maximum size in bytes of the changes in a heartbeat, which must fit in one frame. Beyond this, a
/// new body is created.
const CHANGES_MAX: usize = 550;

/// The first byte of the changes holds an index into this array in three bits, and flags in the
/// others. If the view differs from the body's, it follows that byte.
const STATES: [HostState; 5] = [
    HostState::Joining,
    HostState::Serving,
    HostState::Draining,
    HostState::Leaving,
    HostState::Left,
];
const STATE_MASK: u8 = 0b111;
const HAS_PROMISED: u8 = 1 << 3;
const CANDIDATE: u8 = 1 << 4;
const HAS_VIEW: u8 = 1 << 5;
const OTHER_VIEW: u8 = 1 << 6;
const HAS_LIMITED_PROMISE: u8 = 1 << 7;

/// A report body in its wire format.
#[derive(Debug)]
pub struct Body {
    pub digest: Digest,
    pub bytes: Vec<u8>,
    /// The run ID of the sending agent.
    pub run: RunId,
    /// The run IDs of other agents known to the sender. A receiver that finds its own ID here knows
    /// that the body was sent during its current run.
    pub runs: Vec<RunId>,
    /// The report, with sequence number 0. In a body from another host, `heard` is empty because
    /// only one entry matters to us, and the state and view are those of the latest heartbeat.
    pub report: Arc<Report>,
    /// The view that is encoded in `bytes`.
    view: Option<ViewId>,
    /// Number of hosts that the body acknowledges.
    ack_count: usize,
    /// Position of the acknowledgement for the receiving host.
    own_ack: Option<AckPosition>,
}

/// The serialised contents of a body. The receiver borrows the names in `heard` to avoid
/// allocations, because there is one per host and every heartbeat has a new body while hosts are
/// joining.
#[derive(Serialize, Deserialize)]
struct Content<'a> {
    run: RunId,
    runs: Vec<RunId>,
    report: Report,
    #[serde(borrow)]
    heard: Vec<(&'a str, Stamp)>,
}

impl Body {
    /// Creates the body of a report, or returns `None` if it is too large.
    pub fn new(report: &Report, run: RunId, runs: Vec<RunId>) -> Option<Self> {
        let mut report = report.clone();
        report.stamp.seq = 0;
        if report.has_promised == Promised::RecentPeers {
            // Only heartbeats carry this value, and each of them overrides the body's.
            report.has_promised = Promised::Nobody;
        }
        let heard = take(&mut report.heard);

        let names = heard
            .iter()
            .map(|(name, stamp)| (name.as_str(), *stamp))
            .collect();
        let content = Content {
            run,
            runs,
            report,
            heard: names,
        };
        let bytes = postcard::to_vec(&content).ok()?;
        if bytes.len() > MAX_BODY_LEN {
            return None;
        }

        let Content {
            runs, mut report, ..
        } = content;
        report.heard = heard;
        Some(Body {
            digest: digest(&bytes),
            bytes,
            run,
            runs,
            view: report.view,
            ack_count: report.heard.len(),
            own_ack: None,
            report: Arc::new(report),
        })
    }

    /// Parses a body with the given digest on behalf of host `reader`. Returns `None` if it is
    /// malformed.
    pub fn read(digest: Digest, bytes: Vec<u8>, reader: &str) -> Option<Self> {
        let (content, rest): (Content<'_>, _) = postcard::take_from_bytes(&bytes).ok()?;
        let Content {
            run,
            runs,
            report,
            heard,
        } = content;
        let has_valid_stamps =
            report.stamp.is_valid() && heard.iter().all(|(_, stamp)| stamp.is_valid());
        if !rest.is_empty() || !has_valid_stamps {
            return None;
        }

        let own_ack = heard.iter().position(|(name, _)| *name == reader);
        let own_ack = own_ack.map(|index| AckPosition {
            index,
            base: heard[index].1,
        });
        let ack_count = heard.len();
        let view = report.view;

        Some(Body {
            digest,
            run,
            runs,
            report: Arc::new(report),
            view,
            ack_count,
            own_ack,
            bytes,
        })
    }

    /// Encodes the changes in `report` since this body was created, for use in a heartbeat. Returns
    /// `None` if the report needs a new body.
    pub fn changes(&self, report: &Report) -> Option<Vec<u8>> {
        let base = &self.report;
        if !has_same_body(report, base) {
            return None;
        }

        let other_view = report.view.filter(|view| Some(*view) != self.view);
        let mut flags = STATES.iter().position(|state| *state == report.state)? as u8;
        flags |= match report.has_promised {
            Promised::Nobody => 0,
            Promised::Everyone => HAS_PROMISED,
            Promised::RecentPeers => HAS_LIMITED_PROMISE,
        };
        if report.candidate {
            flags |= CANDIDATE;
        }
        if report.view.is_some() {
            flags |= HAS_VIEW;
        }
        if other_view.is_some() {
            flags |= OTHER_VIEW;
        }

        let mut changes = Vec::with_capacity(1 + 2 * report.heard.len());
        changes.push(flags);
        if let Some(view) = other_view {
            changes.extend(view.0);
        }
        for (old, new) in base.heard.values().zip(report.heard.values()) {
            append_ack(&mut changes, *old, *new)?;
        }

        (changes.len() <= CHANGES_MAX).then_some(changes)
    }

    /// Applies a heartbeat's changes and returns the resulting report, as seen by the host that
    /// parsed the body.
    ///
    /// Returns `None` if the changes are malformed or the heartbeat does not belong to this body.
    /// Each incarnation has its own body.
    pub fn apply_changes(&mut self, stamp: Stamp, changes: &[u8]) -> Option<ReceivedReport> {
        if self.report.stamp.incarnation != stamp.incarnation {
            return None;
        }

        let (&flags, mut unread) = changes.split_first()?;
        let state = *STATES.get(usize::from(flags & STATE_MASK))?;
        let has_promised = match flags & (HAS_PROMISED | HAS_LIMITED_PROMISE) {
            HAS_PROMISED => Promised::Everyone,
            HAS_LIMITED_PROMISE => Promised::RecentPeers,
            _ => Promised::Nobody,
        };
        let candidate = flags & CANDIDATE != 0;
        let view = if flags & OTHER_VIEW != 0 {
            let (other, rest) = unread.split_first_chunk()?;
            unread = rest;
            Some(ViewId(*other))
        } else if flags & HAS_VIEW != 0 {
            self.view
        } else {
            None
        };

        // Only the acknowledgement of this host matters, but the entries vary in length, so all of
        // them are read.
        let mut acknowledged = None;
        for index in 0..self.ack_count {
            let change = AckChange::read(&mut unread)?;
            if let Some(own_ack) = self.own_ack
                && own_ack.index == index
            {
                acknowledged = Some(change.apply_to(own_ack.base)?);
            }
        }
        if !unread.is_empty() || acknowledged.is_some_and(|stamp| !stamp.is_valid()) {
            return None;
        }

        // Most heartbeats change none of these fields, and can share the previous report.
        let old = &self.report;
        let has_changed = old.state != state
            || old.has_promised != has_promised
            || old.candidate != candidate
            || old.view != view;
        if has_changed {
            let before = Report::clone(&self.report);
            self.report = Arc::new(Report {
                state,
                has_promised,
                candidate,
                view,
                ..before
            });
        }

        Some(ReceivedReport {
            report: Arc::clone(&self.report),
            stamp,
            acknowledged,
        })
    }
}

/// Appends the [`AckChange`] from `old` to `new`, or returns `None` if it cannot be encoded.
fn append_ack(changes: &mut Vec<u8>, old: Stamp, new: Stamp) -> Option<()> {
    let later_by = new.incarnation.checked_sub(old.incarnation)?;
    if later_by > 0 {
        postcard::to_extend(&(GROWTH_MAX + later_by, new.seq), changes).ok()?;
        return Some(());
    }

    let growth = new.seq.checked_sub(old.seq)?;
    if growth >= GROWTH_MAX {
        return None;
    }
    postcard::to_extend(&growth, changes).ok()?;
    Some(())
}

/// How an acknowledgement has changed since the body was created.
enum AckChange {
    SameIncarnation { growth: u64 },
    LaterIncarnation { later_by: u64, seq: u64 },
}

impl AckChange {
    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let number = read_varint(bytes)?;
        if number < GROWTH_MAX {
            return Some(Self::SameIncarnation { growth: number });
        }
        Some(Self::LaterIncarnation {
            later_by: number - GROWTH_MAX,
            seq: read_varint(bytes)?,
        })
    }

    fn apply_to(self, old: Stamp) -> Option<Stamp> {
        Some(match self {
            Self::SameIncarnation { growth } => Stamp {
                seq: old.seq.checked_add(growth)?,
                ..old
            },
            Self::LaterIncarnation { later_by, seq } => Stamp {
                incarnation: old.incarnation.checked_add(later_by)?,
                seq,
            },
        })
    }
}

/// Reads the next varint, with a fast path because most are two bytes long.
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (number, rest) = match **bytes {
        [low, ref rest @ ..] if low < 0x80 => (u64::from(low), rest),
        [low, high, ref rest @ ..] if high < 0x80 => {
            (u64::from(low & 0x7f) | u64::from(high) << 7, rest)
        }
        _ => postcard::take_from_bytes(bytes).ok()?,
    };
    *bytes = rest;
    Some(number)
}

/// The position of a host's acknowledgement in a body.
#[derive(Clone, Copy, Debug)]
struct AckPosition {
    /// Zero-based index among all acknowledgements.
    index: usize,
    /// The acknowledgement at the time when the body was created.
    base: Stamp,
}

/// Returns whether two reports differ only in fields that a heartbeat carries. The destructuring
/// names every field, so that a new one cannot be overlooked.
fn has_same_body(a: &Report, b: &Report) -> bool {
    let Report {
        host,
        stamp,
        config,
        mac,
        state: _,
        weight,
        has_promised: _,
        candidate: _,
        view: _,
        drained,
        health_failures,
        holds,
        no_delivery,
        delivery,
        staged,
        claims,
        relayed,
        ready,
        moving,
        left,
        heard,
    } = a;

    stamp.incarnation == b.stamp.incarnation
        && *mac == b.mac
        && *weight == b.weight
        && *no_delivery == b.no_delivery
        && *config == b.config
        && *staged == b.staged
        && *host == b.host
        && *drained == b.drained
        && *health_failures == b.health_failures
        && *holds == b.holds
        && *delivery == b.delivery
        && *claims == b.claims
        && *relayed == b.relayed
        && *ready == b.ready
        && *moving == b.moving
        && *left == b.left
        && heard.keys().eq(b.heard.keys())
}

/// Computes the digest of a body.
pub fn digest(bytes: &[u8]) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(&blake3::hash(bytes).as_bytes()[..8]);
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heartbeats_carry_a_limited_promise() {
        let plain = Report::default();
        let limited = Report {
            has_promised: Promised::RecentPeers,
            ..Report::default()
        };
        let plain_body = Body::new(&plain, [1; 8], Vec::new()).unwrap();
        let body = Body::new(&limited, [1; 8], Vec::new()).unwrap();

        assert_eq!(body.bytes, plain_body.bytes);
        assert_eq!(body.changes(&limited), Some(vec![0x80]));
    }

    #[test]
    fn other_promises_are_encoded_as_booleans() {
        assert_eq!(
            postcard::to_vec(&[Promised::Nobody, Promised::Everyone]),
            postcard::to_vec(&[false, true])
        );
    }
}
