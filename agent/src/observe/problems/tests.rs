use onemac_core::node::HoldReason;

use super::raised::ESCALATION_PAUSE;
use super::record::{MEMORY, MIN_GAP, REDISCOVERY_TIME, SLOW_REDISCOVERY_TIME};
use super::reporting::{HOLD_DELAY, OPERATOR_DELAY, START_DELAY};
use super::*;
use crate::observe::conditions::{ClientFault, HoldContext, ProbeFault, ReportedFault};
use crate::observe::events::Events;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const START: Kind = Kind::Warning;
const END: Kind = Kind::WarningResolved;

struct Timeline {
    now: Time,
    tracker: ProblemTracker,
    events: Events,
    stopping_hosts: Vec<String>,
}

impl Timeline {
    fn new() -> Self {
        Timeline {
            now: Time(0),
            tracker: ProblemTracker::new(Time(0), "me", []),
            events: Events::new("c", "me"),
            stopping_hosts: Vec::new(),
        }
    }

    fn wall_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.now.since(Time(0))
    }

    /// Lets time pass with these problems, and returns the kinds of the new events.
    fn run(&mut self, length: Duration, detected: &[Condition]) -> Vec<Kind> {
        let mut kinds = Vec::new();
        for _ in 0..length.as_secs() {
            self.now = self.now + SECOND;
            let problems = Detected {
                conditions: detected.to_vec(),
                stopping_hosts: self.stopping_hosts.clone(),
            };
            for event in self.tracker.update(self.now, self.wall_time(), problems) {
                kinds.push(event.kind);
                self.events.record(event);
            }
        }
        kinds
    }

    /// Raises a warning, and returns whether that causes an event.
    fn raise(&mut self, condition: impl Into<Condition>) -> bool {
        let wall_time = self.wall_time();
        let change = self
            .tracker
            .raise(self.now, wall_time, condition.into(), None);
        let Some(Announcement::Event(event)) = change else {
            return false;
        };
        self.events.record(event);
        true
    }

    fn restart(&mut self) {
        self.tracker = ProblemTracker::new(self.now, "me", &self.events.after(0));
    }

    fn last_event(&self) -> Event {
        self.events.after(0).pop().unwrap()
    }
}

fn names(hosts: &[&str]) -> Vec<String> {
    hosts.iter().map(ToString::to_string).collect()
}

fn router(address: &str, answered: &[&str]) -> Condition {
    Condition::Probe(ProbeFault::GatewayUnreachable {
        router: address.into(),
        unanswered: names(&["me"]),
        answered: names(answered),
    })
}

fn outage() -> Condition {
    router("192.0.2.1", &[])
}

fn held(reason: HoldReason) -> Condition {
    Condition::Held {
        reason,
        context: HoldContext::default(),
        outage: false,
    }
}

#[test]
fn lasting_problem_has_one_start_and_one_end() {
    let mut timeline = Timeline::new();
    assert_eq!(timeline.run(START_DELAY, &[outage()]), []);
    assert_eq!(timeline.run(SECOND, &[outage()]), [START]);
    assert_eq!(timeline.run(MINUTE, &[outage()]), []);
    assert_eq!(timeline.run(MIN_GAP, &[]), [END]);

    for event in timeline.events.after(0) {
        assert_eq!(event.code.unwrap(), "gateway-unreachable");
        assert_eq!(event.subject.unwrap(), "192.0.2.1");
    }
}

#[test]
fn brief_problems_have_no_events() {
    let mut timeline = Timeline::new();
    for _ in 0..10 {
        assert_eq!(timeline.run(START_DELAY, &[outage()]), []);
        assert_eq!(timeline.run(MIN_GAP, &[]), []);
    }
}

#[test]
fn pause_does_not_make_a_problem_last() {
    let mut timeline = Timeline::new();
    timeline.run(SECOND, &[outage()]);
    timeline.now = timeline.now + MINUTE;
    assert_eq!(timeline.run(SECOND, &[outage()]), []);
}

#[test]
fn changing_details_keep_the_start_time() {
    let mut timeline = Timeline::new();
    let began = timeline.wall_time() + SECOND;
    timeline.run(MINUTE, &[router("192.0.2.1", &["b"])]);

    assert_eq!(timeline.run(MINUTE, &[router("192.0.2.1", &["c"])]), []);
    assert_eq!(timeline.tracker.since(&outage()), Some(began));

    timeline.run(MINUTE, &[]);
    timeline.run(SECOND, &[outage()]);
    assert_eq!(
        timeline.tracker.since(&outage()),
        Some(timeline.wall_time())
    );
}

#[test]
fn old_problem_does_not_hide_an_outage() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[router("192.0.2.1", &["b"])]);
    assert_eq!(timeline.run(MINUTE, &[outage()]), [START]);
    assert_eq!(
        timeline.run(MINUTE, &[outage(), router("fe80::1", &[])]),
        [START]
    );
}

#[test]
fn listed_peers_recover_separately() {
    let one_way = |hosts| Condition::CannotReceive {
        hosts: names(hosts),
    };
    let mut timeline = Timeline::new();
    assert_eq!(timeline.run(MINUTE, &[one_way(&["h2", "h3"])]), [START; 2]);
    assert_eq!(timeline.run(MINUTE, &[one_way(&["h3"])]), [END]);

    let end = timeline.last_event();
    assert!(end.host == "h2" && !end.text.contains("h3"), "{end:?}");
}

#[test]
fn flapping_problem_is_reported_at_most_five_times() {
    for (present_s, absent_s, reports) in [(2, 2, 1), (8, 8, 3), (10, 100, 4), (60, 600, 5)] {
        let mut timeline = Timeline::new();
        let mut kinds = Vec::new();
        for _ in 0..30 {
            kinds.extend(timeline.run(SECOND * present_s, &[outage()]));
            kinds.extend(timeline.run(SECOND * absent_s, &[]));
        }
        kinds.extend(timeline.run(MEMORY, &[]));

        assert_eq!(
            kinds,
            [START, END].repeat(reports),
            "absent for {absent_s} s"
        );
        assert!(timeline.tracker.records.is_empty());
    }
}

#[test]
fn delayed_end_counts_the_occurrences() {
    let mut timeline = Timeline::new();
    for _ in 0..6 {
        timeline.run(MINUTE, &[outage()]);
        timeline.run(MIN_GAP, &[]);
    }
    timeline.run(MINUTE, &[]);

    let text = timeline.last_event().text;
    assert!(
        text.ends_with("(occurred 4 times, last seen 60 s ago)"),
        "{text}"
    );
}

#[test]
fn problems_that_are_reported_elsewhere_get_only_a_start_time() {
    let conditions = [
        held(HoldReason::Listening { missing: vec![] }),
        Condition::Probe(ProbeFault::DroppedOnHost {
            host: "me".into(),
            kept_services: Vec::new(),
        }),
        Condition::Peer {
            hosts: names(&["b"]),
            fault: ReportedFault::Known(ClientFault::InboundLoss),
        },
    ];
    let mut timeline = Timeline::new();
    assert_eq!(timeline.run(MINUTE * 2, &conditions), []);
    for condition in &conditions {
        assert!(timeline.tracker.since(condition).is_some());
    }
    assert_eq!(timeline.run(MINUTE, &[]), []);
}

#[test]
fn operator_has_time_to_start_the_next_host() {
    let missing = [Condition::NeverSeen {
        hosts: names(&["b"]),
        gossip_port: 7946,
    }];
    let mut timeline = Timeline::new();
    assert_eq!(timeline.run(OPERATOR_DELAY, &missing), []);
    assert_eq!(timeline.run(SECOND, &missing), [START]);
}

#[test]
fn every_persistent_hold_is_reported() {
    let hold = [held(HoldReason::Isolated)];
    let mut timeline = Timeline::new();
    for _ in 0..10 {
        assert_eq!(timeline.run(HOLD_DELAY, &hold), []);
        assert_eq!(timeline.run(SECOND, &[]), []);

        assert_eq!(timeline.run(HOLD_DELAY + SECOND, &hold), [Kind::NotServing]);
        assert_eq!(timeline.run(SECOND, &[]), [END]);
    }
}

#[test]
fn isolated_host_calls_nothing_resolved() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[outage()]);
    assert_eq!(
        timeline.run(MINUTE, &[held(HoldReason::Isolated)]),
        [Kind::NotServing]
    );
    assert_eq!(timeline.run(SECOND, &[]), [END; 2]);
}

#[test]
fn problem_continues_across_a_restart() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[outage()]);
    timeline.restart();

    assert_eq!(timeline.run(REDISCOVERY_TIME / 2, &[]), []);
    assert_eq!(timeline.run(MINUTE, &[outage()]), []);
    assert_eq!(
        timeline.tracker.since(&outage()),
        timeline.last_event().parsed_time()
    );
    assert_eq!(timeline.run(MIN_GAP, &[]), [END]);
}

#[test]
fn problem_that_a_restart_has_cured_ends_once() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[Condition::LeaseExpired]);

    timeline.restart();
    assert_eq!(timeline.run(REDISCOVERY_TIME, &[]), [END]);
    timeline.restart();
    assert_eq!(timeline.run(MINUTE, &[]), []);
}

#[test]
fn restart_waits_longer_for_a_problem_that_is_slow_to_detect() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[outage()]);

    timeline.restart();
    assert_eq!(timeline.run(SLOW_REDISCOVERY_TIME - SECOND, &[]), []);
    assert_eq!(timeline.run(SECOND, &[]), [END]);
}

#[test]
fn restart_of_a_peer_ends_no_problem_that_it_still_has() {
    let small_mtu = [Condition::SmallMtu {
        hosts: names(&["b", "c"]),
    }];
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &small_mtu);

    timeline.stopping_hosts = names(&["b"]);
    assert_eq!(timeline.run(MIN_GAP, &[]), [END]);
    assert_eq!(timeline.last_event().host, "c");

    timeline.stopping_hosts.clear();
    assert_eq!(timeline.run(REDISCOVERY_TIME / 2, &[]), []);
    assert_eq!(timeline.run(MINUTE, &small_mtu), [START]);
    assert_eq!(timeline.run(MIN_GAP, &[]), [END; 2]);
}

#[test]
fn host_that_is_stopping_sends_no_all_clear_for_itself() {
    let mut timeline = Timeline::new();
    timeline.run(MINUTE, &[outage()]);

    timeline.stopping_hosts = names(&["me"]);
    assert_eq!(timeline.run(MINUTE, &[]), []);
}

#[test]
fn full_conntrack_table_gets_an_event_of_its_own() {
    let nearly_full = ClientFault::ConntrackNearlyFull { max: 100 };
    let full = ClientFault::ConntrackFull { max: 100 };
    let mut timeline = Timeline::new();
    assert!(timeline.raise(nearly_full.clone()));
    assert!(timeline.raise(full.clone()));
    assert!(timeline.last_event().text.starts_with("now critical: "));

    for (pause, has_event) in [(SECOND, false), (ESCALATION_PAUSE, true)] {
        assert!(!timeline.raise(nearly_full.clone()));
        timeline.run(pause, &[]);
        assert_eq!(timeline.raise(full.clone()), has_event);
    }
}
