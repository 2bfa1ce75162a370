//! Encodes the body fields added in protocol versions 8 to 10 ([`ReportExtension`], [`Extras`], the faults, then the [`Grade`]) so that
//! version 7 hosts ignore them.
//!
//! A body lists the 8-byte run IDs of the other agents that its sender has heard from, and a version 7 host only looks
//! for its own ID there. The entries after [`MARK`] in that list can therefore carry an extension. It consists of a
//! 2-byte little-endian content length, followed by the postcard-encoded content and zero padding.

use onemac_core::grade::Grade;
use onemac_core::report::{Extras, ReportExtension};

use super::body::RunId;
use crate::faults::EncodedFault;

/// The entry that marks the start of an extension. Run IDs are random, so none of them has this value.
const MARK: RunId = *b"onemac+8";

/// All extension fields that a host adds to its reports.
pub type Additions = (ReportExtension, Extras, Vec<EncodedFault>, Grade);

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
    let (extras, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (faults, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    (more, extras, faults, postcard::from_bytes(rest).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_round_trips_and_preserves_run_ids() {
        let grade = Grade { is_held_down: true, ..Grade::default() };
        let extras = Extras { self_check_failed: true, ..Extras::default() };
        let more = (
            ReportExtension { protocol_version: 9, ..ReportExtension::default() },
            extras,
            vec![vec![5]],
            grade,
        );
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
        assert_eq!(decode(&[MARK, cell]), (more, Extras::default(), Vec::new(), Grade::default()));
    }

    #[test]
    fn v9_extension_has_no_grade_and_may_omit_the_faults() {
        let faults_of = |bytes: &[u8]| {
            let (extension, _, faults, grade) = decode(bytes.as_chunks().0);
            assert_eq!((extension.protocol_version, grade), (9, Grade::default()));
            faults
        };
        assert!(faults_of(b"onemac+8\x0a\0\x09\0\0\0\0\0\0\0\0\0\0\0\0\0").is_empty());
        assert_eq!(
            faults_of(b"onemac+8\x10\0\x09\0\0\0\0\0\0\0\0\0\x02\x01\x05\x02\x02\x07\0\0\0\0\0\0"),
            [vec![5], vec![2, 7]]
        );
    }

    #[test]
    fn grade_follows_the_v9_fields() {
        let extension = ReportExtension { protocol_version: 10, ..ReportExtension::default() };
        let probes = onemac_core::delivery::PerVersion { v4: Some(true), v6: None };
        let grade = Grade { probes, is_held_down: true, serves_some_clients: false };
        assert_eq!(
            append(Vec::new(), &(extension, Extras::default(), Vec::new(), grade)).concat(),
            b"onemac+8\x10\0\x0a\0\0\0\0\0\0\0\0\0\0\x01\x01\0\x01\0\0\0\0\0\0\0"
        );
    }
}
