//! Pins the events of every code, which other programs rely on, in pinned.txt.

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_core::time::Time;

use super::{Detected, ProblemId, examples};
use crate::observe::conditions::codes::Delay;
use crate::observe::conditions::{Code, Condition};
use crate::observe::events::{Event, Events};
use crate::observe::status::Warning;
use crate::observe::warnings::Warnings;

/// How long each problem lasts, and how long its end is awaited.
const PHASE_S: u64 = 100;

/// Describes a condition's entry in the status, and the events of its start and its end.
fn course(condition: &Condition, is_raised: bool) -> String {
    let events = Events::new("c", "me");
    let warnings = Warnings::new(events.clone());

    let Warning { code, kind, .. } = condition.clone().into();
    let mut text = format!("{code}, kind {kind:?}, {:?}\n", condition.severity());

    for second in 0..2 * PHASE_S {
        let last_id = events.last_id();
        let present = (second < PHASE_S).then(|| condition.clone());

        let mut detected = Detected::default();
        if is_raised {
            warnings.set(ProblemId::of(condition, "me"), present);
        } else {
            detected.conditions.extend(present);
        }
        warnings.update(Time(0) + Duration::from_secs(second), detected);

        for event in events.after(last_id) {
            text += &format!("    after {} s: {}\n", second % PHASE_S, keys(&event));
        }
    }
    text
}

fn keys(event: &Event) -> String {
    let mut json = serde_json::to_value(event).unwrap();
    let varying = ["id", "time", "cluster", "reporter", "text"];
    let keys = json.as_object_mut().unwrap();
    keys.retain(|key, _| !varying.contains(&key.as_str()));
    keys.sort_keys();
    json.to_string()
}

#[test]
fn events_keep_their_kinds_keys_and_timing() {
    let raised = examples::raised().into_iter().map(|it| course(&it, true));
    let detected = examples::detected().into_iter();

    let mut pinned = include_str!("pinned.txt");
    for actual in raised.chain(detected.map(|it| course(&it, false))) {
        let Some(rest) = pinned.strip_prefix(&actual) else {
            panic!("pinned.txt should continue with\n{actual}instead of\n{pinned}");
        };
        pinned = rest;
    }
    assert_eq!(pinned, "");
}

#[test]
fn every_code_has_an_example() {
    let examples = [examples::raised(), examples::detected()].concat();
    let covered: BTreeSet<&str> = examples.iter().map(|it| it.code().id).collect();

    for code in Code::all() {
        assert!(covered.contains(code.id), "{}", code.id);
    }
}

/// The tracker reports a raised warning at once, so no row may promise otherwise.
#[test]
fn raised_warnings_have_no_delay() {
    for condition in examples::raised() {
        let delay = condition.delay("me");
        assert!(matches!(delay, Delay::None | Delay::Never), "{condition:?}");
    }
}
