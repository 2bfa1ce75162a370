//! Encodes the body fields added in protocol versions 8 and 9 ([`ReportExtension`], then [`Extras`]) so that version 7 hosts
//! ignore them.
//!
//! A body lists the 8-byte run IDs of the other agents that its sender has heard from, and a version 7 host only looks
//! for its own ID there. The entries after [`MARK`] in that list can therefore carry an extension. It consists of a
//! 2-byte little-endian content length, followed by the postcard-encoded content and zero padding.

use onemac_core::report::{Extras, ReportExtension};

use super::body::RunId;

/// The entry that marks the start of an extension. Run IDs are random, so none of them has this value.
const MARK: RunId = *b"onemac+8";

/// All extension fields that a host adds to its reports.
pub type Additions = (ReportExtension, Extras);

/// Appends the extension to a body's list of run IDs.
pub fn append(mut runs: Vec<RunId>, more: &Additions) -> Vec<RunId> {
    if *more == Additions::default() {
        return runs;
    }
    let content = postcard::to_extend(more, vec![0; 2]).unwrap_or_default();
    let length = (content.len() - 2) as u16;
    let bytes = [&length.to_le_bytes(), &content[2..]].concat();
    runs.push(MARK);
    runs.extend(bytes.chunks(size_of::<RunId>()).map(|chunk| {
        let mut cell = RunId::default();
        cell[..chunk.len()].copy_from_slice(chunk);
        cell
    }));
    runs
}

/// Decodes the extension from a body's list of run IDs. Returns the default if it is missing or malformed.
pub fn decode(list: &[RunId]) -> Additions {
    let Some(begin) = list.iter().position(|run| *run == MARK) else { return Additions::default() };
    let bytes = list[begin + 1..].as_flattened();
    let content =
        bytes.split_first_chunk().and_then(|(length, rest)| rest.get(..u16::from_le_bytes(*length).into()));
    // A later release may have appended more fields.
    let Some(Ok((more, rest))) = content.map(postcard::take_from_bytes) else { return Additions::default() };
    (more, postcard::take_from_bytes(rest).map_or_else(|_| Extras::default(), |(extras, _)| extras))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_round_trips_and_preserves_run_ids() {
        let extras = Extras { self_check_failed: true, ..Extras::default() };
        let more = (ReportExtension { protocol_version: 9, ..ReportExtension::default() }, extras);
        let runs = vec![[1; 8], [2; 8]];
        let list = append(runs.clone(), &more);
        assert_eq!(list[..2], runs);
        assert_eq!(decode(&list), more);
        assert_eq!(decode(&runs), Additions::default());
        assert_eq!(append(runs.clone(), &Additions::default()), runs);
        assert_eq!(decode(&[MARK]), Additions::default());
        assert_eq!(decode(&[MARK, [255; 8]]), Additions::default());
    }

    #[test]
    fn v8_extension_has_no_extras() {
        let more = ReportExtension { protocol_version: 8, ..ReportExtension::default() };
        let content = postcard::to_stdvec(&more).unwrap();
        let mut cell = [0xff; 8];
        cell[..2].copy_from_slice(&(content.len() as u16).to_le_bytes());
        cell[2..][..content.len()].copy_from_slice(&content);
        assert_eq!(decode(&[MARK, cell]), (more, Extras::default()));
    }
}
