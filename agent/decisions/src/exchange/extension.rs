//! Embeds a report's [`Details`] in its body so that hosts with protocol version 7 ignore them.
//!
//! A body lists the 8-byte run IDs of the other agents that its sender has heard from, and a
//! version 7 host only looks for its own ID there. The entries after [`MARK`] in that list can
//! therefore carry an extension. It consists of a 2-byte little-endian content length, followed by
//! the postcard-encoded content and zero padding.

use onemac_core::compat::layout::Layout;
use onemac_core::report::Details;

use super::body::RunId;

/// The entry that marks the start of an extension. Run IDs are random, so none of them has this
/// value.
const MARK: RunId = *b"onemac+8";

/// Appends the extension to a body's list of run IDs.
pub fn append(mut runs: Vec<RunId>, details: &Details) -> Vec<RunId> {
    if *details == Details::UNKNOWN {
        return runs;
    }

    let content =
        postcard::to_extend(&Layout::from(details.clone()), vec![0; 2]).unwrap_or_default();
    let length = (content.len() - 2) as u16;
    let bytes = [&length.to_le_bytes(), &content[2..]].concat();

    runs.push(MARK);
    for chunk in bytes.chunks(size_of::<RunId>()) {
        let mut entry = RunId::default();
        entry[..chunk.len()].copy_from_slice(chunk);
        runs.push(entry);
    }
    runs
}

/// Decodes the extension from a body's list of run IDs. Returns [`Details::UNKNOWN`] if it is
/// missing or malformed.
pub fn decode(list: &[RunId]) -> Details {
    let Some(begin) = list.iter().position(|run| *run == MARK) else {
        return Details::UNKNOWN;
    };
    let bytes = list[begin + 1..].as_flattened();
    let content = bytes
        .split_first_chunk()
        .and_then(|(length, rest)| rest.get(..u16::from_le_bytes(*length).into()));

    // A later release may have appended more fields.
    let Some(Ok((v8, rest))) = content.map(postcard::take_from_bytes) else {
        return Details::UNKNOWN;
    };
    let (v9, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (faults, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (grade, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (loads, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    let (retry_times, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    Layout {
        v8,
        v9,
        faults,
        grade,
        loads,
        retry_times,
        default_routers: postcard::from_bytes(rest).unwrap_or_default(),
    }
    .into()
}

#[cfg(test)]
mod tests {
    use onemac_core::grade::Grade;
    use onemac_core::load::{ServiceLoad, Share};
    use onemac_core::probe_results::DefaultRouter;

    use super::*;

    #[test]
    fn extension_round_trips_and_preserves_run_ids() {
        let grade = Grade {
            is_held_down: true,
            ..Grade::default()
        };
        let more = Details {
            protocol: 10,
            faults: vec![vec![5]],
            grade,
            ..Details::UNKNOWN
        };
        let runs = vec![[1; 8], [2; 8]];
        let list = append(runs.clone(), &more);
        assert_eq!(list[..2], runs);
        assert_eq!(decode(&list), more);
        assert_eq!(decode(&runs), Details::UNKNOWN);
        assert_eq!(append(runs.clone(), &Details::UNKNOWN), runs);
        assert_eq!(decode(&[MARK]), Details::UNKNOWN);
        assert_eq!(decode(&[MARK, [255; 8]]), Details::UNKNOWN);
    }

    #[test]
    fn v8_extension_ends_after_its_own_fields() {
        let more = Details {
            protocol: 8,
            ..Details::UNKNOWN
        };
        let content = postcard::to_stdvec(&Layout::from(more.clone()).v8).unwrap();
        let mut cell = [0xff; 8];
        cell[..2].copy_from_slice(&(content.len() as u16).to_le_bytes());
        cell[2..][..content.len()].copy_from_slice(&content);
        assert_eq!(decode(&[MARK, cell]), more);
    }

    #[test]
    fn v9_extension_has_no_grade_and_may_omit_the_faults() {
        let faults_of = |bytes: &[u8]| {
            let Details {
                protocol,
                faults,
                grade,
                ..
            } = decode(bytes.as_chunks().0);
            assert_eq!((protocol, grade), (9, Grade::default()));
            faults
        };
        assert!(faults_of(b"onemac+8\x0a\0\x09\0\0\0\0\0\0\0\0\0\0\0\0\0").is_empty());
        assert_eq!(
            faults_of(b"onemac+8\x10\0\x09\0\0\0\0\0\0\0\0\0\x02\x01\x05\x02\x02\x07\0\0\0\0\0\0"),
            [vec![5], vec![2, 7]]
        );
    }

    #[test]
    fn loads_follow_the_grade() {
        let load = ServiceLoad {
            share: Share {
                slow_start: 30,
                balance: 40,
            },
            overload_per_mille: Some(7),
            is_port_closed: true,
        };
        let details = Details {
            protocol: 12,
            loads: [("dns".into(), load)].into(),
            ..Details::UNKNOWN
        };

        let list = append(Vec::new(), &details);
        assert_eq!(list.concat()[25..35], *b"\x01\x03dns\x1e\x28\x01\x07\x01");
        assert_eq!(decode(&list), details);
        assert!(details.limited_to(11).loads.is_empty());
    }

    #[test]
    fn retry_times_follow_the_loads() {
        let details = Details {
            protocol: 14,
            retry_times: [("web".into(), 1500)].into(),
            ..Details::UNKNOWN
        };

        let list = append(Vec::new(), &details);
        assert_eq!(list.concat()[25..33], *b"\0\x01\x03web\xdc\x0b");
        assert_eq!(decode(&list), details);
        assert!(details.limited_to(13).retry_times.is_empty());
    }

    #[test]
    fn default_routers_follow_the_retry_times() {
        let details = Details {
            protocol: 14,
            default_routers: onemac_core::delivery::PerVersion {
                v4: DefaultRouter::Missing,
                v6: DefaultRouter::NeverAnswered("::1".into()),
            },
            ..Details::UNKNOWN
        };

        let list = append(Vec::new(), &details);
        assert_eq!(list.concat()[25..33], *b"\0\0\x02\x03\x03::1");
        assert_eq!(decode(&list), details);
        assert!(!details.limited_to(13).default_routers.v4.is_fault());
    }

    #[test]
    fn recorded_details_may_end_before_the_appended_fields() {
        let recorded = postcard::to_stdvec(&Details::UNKNOWN).unwrap();
        for missing_bytes in 1..=4 {
            let older = &recorded[..recorded.len() - missing_bytes];
            assert_eq!(postcard::from_bytes(older), Ok(Details::UNKNOWN));
        }
    }

    #[test]
    fn grade_follows_the_v9_fields() {
        let probes = onemac_core::delivery::PerVersion {
            v4: Some(true),
            v6: None,
        };
        let grade = Grade {
            probes,
            is_held_down: true,
            serves_some_clients: false,
        };
        assert_eq!(
            append(
                Vec::new(),
                &Details {
                    protocol: 10,
                    grade,
                    ..Details::UNKNOWN
                }
            )
            .concat(),
            b"onemac+8\x14\0\x0a\0\0\0\0\0\0\0\0\0\0\x01\x01\0\x01\0\0\0\0\0\0\0"
        );
    }
}
