//! Rules that keep a short partition of a pair from causing a split brain.
//!
//! The search tolerates two owners for a while after any partition, however short, so it does not
//! notice that these rules are missing. Each test instead tries one sequence of faults at many
//! timings, and looks for a timing at which the slice has two owners without the rule but not with
//! it.

use onemac_core::node::Mutation;
use onemac_explore::config::{Config, Schedule};
use onemac_explore::invariants::Invariant;
use onemac_explore::network::{Link, NetworkFault};
use onemac_explore::step::{FaultKind, Step};
use onemac_explore::store::Store;
use onemac_explore::world::World;

const OWNER: u8 = 0;
const PEER: u8 = 1;
const TO_PEER: NetworkFault = NetworkFault::Cut(Link {
    from: OWNER,
    to: PEER,
});
const TO_OWNER: NetworkFault = NetworkFault::Cut(Link {
    from: PEER,
    to: OWNER,
});

/// Length of a run in ticks, which covers a restart, the listening period and a takeover.
const TICKS: u8 = 50;

/// Steps, each with the tick at whose start it happens.
type Timeline = Vec<(u8, Step)>;

/// A settled pair from which timelines can be run.
struct Pair {
    store: Store,
    start: World,
}

impl Pair {
    fn new(mutation: Option<Mutation>) -> Pair {
        let (schedule, kinds) = (Schedule::Fixed, FaultKind::all(2));
        let mut store = Store::new(
            Config {
                schedule,
                mutation,
                faults: 3,
                kinds,
                ..Config::default()
            },
            false,
        );
        let start = World::settled(&mut store).expect("the pair settles");
        assert_eq!(start.owners(&store), [OWNER]);
        Pair { store, start }
    }

    fn has_split_brain(&mut self, timeline: &Timeline) -> bool {
        let (store, mut world) = (&mut self.store, self.start);
        for tick in 0..TICKS {
            let mut planned = timeline
                .iter()
                .filter(|(at, _)| *at == tick)
                .map(|&(_, step)| step);
            loop {
                let step = planned
                    .next()
                    .or_else(|| world.next_routine_step(store))
                    .unwrap_or(Step::Tick);
                if let Err(violation) = world.step(store, step, &mut None) {
                    assert_eq!(
                        violation.invariant,
                        Invariant::SingleOwner,
                        "{violation}: {timeline:?}"
                    );
                }
                if world.owners(store).len() > 1 {
                    return true;
                }
                if step == Step::Tick {
                    break;
                }
            }
        }
        false
    }
}

fn assert_rule_prevents_split_brain(rule: Mutation, mut timelines: impl Iterator<Item = Timeline>) {
    let (mut intact, mut mutated) = (Pair::new(None), Pair::new(Some(rule)));
    let is_prevented =
        |timeline| mutated.has_split_brain(&timeline) && !intact.has_split_brain(&timeline);
    assert!(timelines.any(is_prevented), "{rule:?} went unnoticed");
}

/// The peer restarts during a partition. The owner hears it again while it is listening, but it
/// never hears the owner.
fn peer_restarts_during_partition() -> impl Iterator<Item = Timeline> {
    (12..40).map(|heard_at| {
        vec![
            (0, Step::Crash(PEER, false)),
            (0, Step::Disconnect(TO_PEER)),
            (0, Step::Disconnect(TO_OWNER)),
            (12, Step::Restart(PEER)),
            (heard_at, Step::Reconnect(TO_OWNER)),
        ]
    })
}

#[test]
fn detects_lease_that_ignores_returning_host() {
    assert_rule_prevents_split_brain(Mutation::IgnoreCandidates, peer_restarts_during_partition());
}

#[test]
fn detects_too_short_listening_period() {
    assert_rule_prevents_split_brain(Mutation::ShortListening, peer_restarts_during_partition());
}

/// An owner that is not heard must not keep its lease by excluding a peer that is silent for less
/// than half a lease.
#[test]
fn detects_briefly_silent_peer_treated_as_down() {
    let timelines = (0..12).map(|silent_at| {
        vec![
            (0, Step::Disconnect(TO_PEER)),
            (silent_at, Step::Disconnect(TO_OWNER)),
            (silent_at + 4, Step::Reconnect(TO_OWNER)),
        ]
    });
    assert_rule_prevents_split_brain(Mutation::IgnoreSilentPeers, timelines);
}
