//! Fragments bodies that are too large for one frame. A fragment is encoded as
//! `index (2) | count (2) | bytes`, little-endian.
//!
//! A body is split the same way every time it is sent, so a fragment that has arrived does not need
//! to be received again.

use onemac_core::report::Stamp;

use super::body::{Digest, digest};
use crate::message::MAX_BODY_LEN;

const HEADER: usize = 4;
/// Maximum number of fragments per body.
const COUNT_MAX: usize = MAX_BODY_LEN.div_ceil(1000);

/// Splits a body into fragments of at most `room` bytes, or larger ones if there would otherwise be
/// more than [`COUNT_MAX`].
pub fn split(body: &[u8], room: usize) -> Vec<Vec<u8>> {
    let min_size = body.len().div_ceil(COUNT_MAX).max(1);
    let chunks = body.chunks(room.saturating_sub(HEADER).max(min_size));

    let count = chunks.len() as u16;
    (0..count)
        .zip(chunks)
        .map(|(index, bytes)| [&index.to_le_bytes(), &count.to_le_bytes(), bytes].concat())
        .collect()
}

/// A partially reassembled body.
#[derive(Debug)]
pub struct PartialBody {
    digest: Digest,
    /// Stamp of the latest message that carried a fragment.
    stamp: Stamp,
    pieces: Vec<Option<Vec<u8>>>,
}

impl PartialBody {
    /// Adds a fragment and returns the body if it is now complete. Only the most recently sent body
    /// of each host is reassembled.
    pub fn add_fragment(
        slot: &mut Option<PartialBody>,
        digest: Digest,
        stamp: Stamp,
        piece: &[u8],
    ) -> Option<Vec<u8>> {
        let (header, bytes) = piece.split_first_chunk::<HEADER>()?;
        let index = usize::from(u16::from_le_bytes([header[0], header[1]]));
        let count = usize::from(u16::from_le_bytes([header[2], header[3]]));
        if index >= count || count > COUNT_MAX {
            return None;
        }

        let is_same_body = slot
            .as_ref()
            .is_some_and(|partial| partial.digest == digest && partial.pieces.len() == count);
        if !is_same_body {
            if slot.as_ref().is_some_and(|partial| partial.stamp >= stamp) {
                return None;
            }
            *slot = Some(PartialBody {
                digest,
                stamp,
                pieces: vec![None; count],
            });
        }

        let partial = slot.as_mut()?;
        partial.stamp = partial.stamp.max(stamp);
        *partial.pieces.get_mut(index)? = Some(bytes.to_vec());

        let all_pieces: Option<Vec<_>> = partial.pieces.iter().map(Option::as_deref).collect();
        let body = all_pieces?.concat();
        *slot = None;
        (body.len() <= MAX_BODY_LEN && self::digest(&body) == digest).then_some(body)
    }
}
