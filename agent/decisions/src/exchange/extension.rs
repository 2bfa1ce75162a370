//! Embeds a report's [`Details`] in its body.
//!
//! A body lists the 8-byte run IDs of the other agents that its sender has heard from, and a
//! receiver only looks for its own ID there. The entries after [`MARK`] in that list can
//! therefore carry an extension. It consists of a 2-byte little-endian content length, followed by
//! the postcard-encoded content and zero padding.

use onemac_core::layout::Layout;
use onemac_core::report::Details;

use super::body::RunId;

/// The entry that marks the start of an extension. Run IDs are random, so none of them has this
/// value.
const MARK: RunId = *b"onemac+8";

/// Appends the extension to a body's list of run IDs.
pub fn append(mut runs: Vec<RunId>, details: Details) -> Vec<RunId> {
    let content = postcard::to_vec(&Layout::from(details)).unwrap_or_default();
    let length = content.len() as u16;
    let bytes = [&length.to_le_bytes(), &content[..]].concat();

    runs.push(MARK);
    for chunk in bytes.chunks(size_of::<RunId>()) {
        let mut entry = RunId::default();
        entry[..chunk.len()].copy_from_slice(chunk);
        runs.push(entry);
    }
    runs
}

/// Decodes the extension from a body's list of run IDs. Returns `None` if it is missing, malformed
/// or too short.
pub fn decode(list: &[RunId]) -> Option<Details> {
    let begin = list.iter().position(|run| *run == MARK)?;
    let (length, rest) = list[begin + 1..].as_flattened().split_first_chunk()?;
    let content = rest.get(..u16::from_le_bytes(*length).into())?;

    // This ignores any fields that a later release has appended.
    let layout: Layout = postcard::from_bytes(content).ok()?;
    Some(layout.into())
}

#[cfg(test)]
mod tests {
    use onemac_core::grade::Grade;
    use onemac_core::load::{ServiceLoad, Share};
    use onemac_core::probe_results::DefaultRouter;
    use onemac_core::report::{LastActive, NameserverState, Stamp};

    use super::*;

    const EMPTY: Details = {
        let mut details = Details::UNKNOWN;
        details.protocol = 15;
        details
    };

    #[test]
    fn extension_round_trips_and_preserves_run_ids() {
        let details = Details {
            faults: vec![vec![5]],
            ..EMPTY
        };
        let runs = vec![[1; 8], [2; 8]];

        let list = append(runs.clone(), details.clone());
        assert_eq!(list[..2], runs);
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn missing_or_malformed_extension_has_no_details() {
        assert_eq!(decode(&[[1; 8]]), None);
        assert_eq!(decode(&[MARK]), None);
        assert_eq!(decode(&[MARK, [255; 8]]), None);
    }

    #[test]
    fn extension_may_be_longer_but_not_shorter_than_the_previous_release() {
        let mut list = append(Vec::new(), EMPTY);
        let length = list[1][0];

        list.push([0; 8]);
        list[1][0] = length + 1;
        assert_eq!(decode(&list), Some(EMPTY));

        // The previous release ends before the last three fields.
        list[1][0] = length - 3;
        assert_eq!(decode(&list), Some(EMPTY));

        list[1][0] = length - 4;
        assert_eq!(decode(&list), None);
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
            loads: [("dns".into(), load)].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[25..35], *b"\x01\x03dns\x1e\x28\x01\x07\x01");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn retry_times_follow_the_loads() {
        let details = Details {
            retry_times: [("web".into(), 1500)].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[25..33], *b"\0\x01\x03web\xdc\x0b");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn default_routers_follow_the_retry_times() {
        let details = Details {
            default_routers: onemac_core::delivery::PerVersion {
                v4: DefaultRouter::Missing,
                v6: DefaultRouter::NeverAnswered("::1".into()),
            },
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[25..33], *b"\0\0\x02\x03\x03::1");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn unclaimed_services_follow_the_default_routers() {
        let stamp = Stamp {
            incarnation: 5,
            seq: 9,
        };
        let details = Details {
            unclaimed_since: [("db".into(), stamp)].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[27..35], *b"\0\0\x01\x02db\x05\x09");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn staying_and_barred_services_follow_the_unclaimed_ones() {
        let details = Details {
            staying: ["db".into()].into(),
            barred: ["mq".into()].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[29..38], *b"\0\x01\x02db\x01\x02mq");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn pending_hooks_follow_the_barred_services() {
        let details = Details {
            pending_hooks: [("db".into(), 60)].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[29..37], *b"\0\0\0\x01\x02db\x3c");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn last_active_and_awaited_hosts_follow_the_pending_hooks() {
        let record = LastActive {
            number: 7,
            host: "b".into(),
        };
        let details = Details {
            last_active: [("db".into(), record)].into(),
            awaited_hosts: [("db".into(), vec!["b".into()])].into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(
            list.concat()[32..47],
            *b"\0\x01\x02db\x07\x01b\x01\x02db\x01\x01b"
        );
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn nameservers_follow_the_awaited_hosts() {
        let states = [
            ("a".into(), NameserverState::Ready),
            ("b".into(), NameserverState::PortClosed),
        ];
        let details = Details {
            nameservers: states.into(),
            ..EMPTY
        };

        let list = append(Vec::new(), details.clone());
        assert_eq!(list.concat()[33..42], *b"\0\0\x02\x01a\0\x01b\x01");
        assert_eq!(decode(&list), Some(details));
    }

    #[test]
    fn recorded_details_may_end_before_the_appended_fields() {
        let recorded = postcard::to_vec(&Details::UNKNOWN).unwrap();
        for missing_bytes in 1..=11 {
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
            append(Vec::new(), Details { grade, ..EMPTY }).concat(),
            b"onemac+8\x1b\0\x0f\0\0\0\0\0\0\0\0\0\0\x01\x01\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"
        );
    }
}
