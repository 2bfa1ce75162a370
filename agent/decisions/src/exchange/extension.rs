//! Additions of protocols 8 and 9 to a body ([`More`], then [`Extras`]), in a form that hosts of protocol 7 ignore.
//!
//! A body lists the runs of other agents that its sender has heard of, 8 bytes each, and a host of protocol 7 only looks for its
//! own run there. So the entries after [`MARK`] in that list are an extension: the length of the content in the first 2 bytes
//! (little-endian), then the content (postcard), filled up with zeros.

use onemac_core::report::{Extras, More};

use super::body::Run;

/// Entry before an extension. No run has this name: runs are random.
const MARK: Run = *b"onemac+8";

/// Everything that a host adds to its reports.
pub type Additions = (More, Extras);

/// Appends the extension to the runs of a body.
pub fn join(mut runs: Vec<Run>, more: &Additions) -> Vec<Run> {
    if *more == Additions::default() {
        return runs;
    }
    let content = postcard::to_extend(more, vec![0; 2]).unwrap_or_default();
    let length = (content.len() - 2) as u16;
    let bytes = [&length.to_le_bytes(), &content[2..]].concat();
    runs.push(MARK);
    runs.extend(bytes.chunks(size_of::<Run>()).map(|chunk| {
        let mut cell = Run::default();
        cell[..chunk.len()].copy_from_slice(chunk);
        cell
    }));
    runs
}

/// Reads the extension from the runs of a body; the default if it is missing or unreadable.
pub fn of(list: &[Run]) -> Additions {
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
    fn an_extension_is_read_again_and_hides_no_run() {
        let extras = Extras { self_check_failed: true, generation: None };
        let more = (More { speaks: 9, ..More::default() }, extras);
        let runs = vec![[1; 8], [2; 8]];
        let list = join(runs.clone(), &more);
        assert_eq!(list[..2], runs);
        assert_eq!(of(&list), more);
        assert_eq!(of(&runs), Additions::default());
        assert_eq!(join(runs.clone(), &Additions::default()), runs);
        assert_eq!(of(&[MARK]), Additions::default());
        assert_eq!(of(&[MARK, [255; 8]]), Additions::default());
    }

    #[test]
    fn an_extension_of_protocol_8_has_no_extras() {
        let more = More { speaks: 8, ..More::default() };
        let content = postcard::to_stdvec(&more).unwrap();
        let mut cell = [0xff; 8];
        cell[..2].copy_from_slice(&(content.len() as u16).to_le_bytes());
        cell[2..][..content.len()].copy_from_slice(&content);
        assert_eq!(of(&[MARK, cell]), (more, Extras::default()));
    }
}
