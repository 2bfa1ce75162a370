//! Visits every reachable state exactly once.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::invariants::{Counters, Violation};
use crate::step::Step;
use crate::store::{FastHasher, Store};
use crate::world::World;

/// Result of a search.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Number of states found.
    pub states: usize,
    /// Number of steps tried.
    pub transitions: u64,
    /// Length of the longest path on which a state was found, in steps.
    pub depth: u32,
    /// Duration of the search.
    pub elapsed: Duration,
    /// Whether the search exhausted the state space rather than stopping early.
    pub exhausted: bool,
    /// The first invariant violation, and the steps that lead to it.
    pub violation: Option<(Violation, Vec<Step>)>,
}

/// Order in which states are explored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Breadth-first, which yields the shortest possible traces.
    BreadthFirst,
    /// Depth-first. Only the siblings along one path are queued, so memory is needed almost only
    /// for fingerprints.
    DepthFirst,
}

/// Explores every path from the state in which all hosts agree, until no states are left, an
/// invariant is violated, or `max_states` states have been found. Calls `progress` periodically.
pub fn search(
    config: &Config,
    order: Order,
    max_states: usize,
    mut progress: impl FnMut(&Outcome),
) -> Outcome {
    let started = Instant::now();
    let mut outcome = Outcome {
        states: 0,
        transitions: 0,
        depth: 0,
        elapsed: Duration::ZERO,
        exhausted: false,
        violation: None,
    };
    let mut store = Store::new(config.clone(), false);
    let start = match World::settled(&mut store) {
        Ok(start) => start,
        Err(violation) => {
            outcome.violation = Some((violation, Vec::new()));
            return outcome;
        }
    };
    let mut visited = Visited::default();
    visited.visit(start.fingerprint(&store), start.counters);
    // The predecessor of each state, and the step that led from it.
    let mut predecessors: Vec<(u32, Step)> = vec![(0, Step::Tick)];
    let mut open = VecDeque::from([(start, 0u32, 0u32)]);
    let mut steps = Vec::new();
    while let Some((mut world, number, depth)) = match order {
        Order::BreadthFirst => open.pop_front(),
        Order::DepthFirst => open.pop_back(),
    } {
        outcome.depth = outcome.depth.max(depth);
        store.collect_garbage(
            open.iter_mut()
                .map(|(world, ..)| world)
                .chain([&mut world])
                .map(World::indices_mut),
        );
        world.steps(&store, &mut steps);
        for &step in &steps {
            outcome.transitions += 1;
            let mut next = world;
            if let Err(violation) = next.step(&mut store, step, &mut None) {
                outcome.violation = Some((violation, path_to(&predecessors, number, step)));
                break;
            }
            if visited.visit(next.fingerprint(&store), next.counters) {
                predecessors.push((number, step));
                open.push_back((next, predecessors.len() as u32 - 1, depth + 1));
                if predecessors.len().is_multiple_of(1_000_000) {
                    (outcome.states, outcome.elapsed) = (visited.0.len(), started.elapsed());
                    progress(&outcome);
                }
            }
        }
        if outcome.violation.is_some() || visited.0.len() >= max_states {
            break;
        }
    }
    outcome.exhausted = open.is_empty() && outcome.violation.is_none();
    (outcome.states, outcome.elapsed) = (visited.0.len(), started.elapsed());
    outcome
}

/// The states visited so far, each with the strictest counters of all paths that lead to it.
#[derive(Default)]
struct Visited(HashMap<u64, Counters, BuildHasherDefault<FastHasher>>);

impl Visited {
    /// Records a state and returns whether it has to be explored. This is the case if it is new or
    /// was only seen with less strict counters, because an invariant that held before may now be
    /// violated.
    fn visit(&mut self, fingerprint: u64, counters: Counters) -> bool {
        match self.0.entry(fingerprint) {
            Entry::Vacant(entry) => {
                entry.insert(counters);
                true
            }
            Entry::Occupied(mut entry) => {
                let stricter = entry.get().stricter(counters);
                stricter != entry.insert(stricter)
            }
        }
    }
}

fn path_to(predecessors: &[(u32, Step)], mut number: u32, last: Step) -> Vec<Step> {
    let mut path = vec![last];
    while number != 0 {
        let (before, step) = predecessors[number as usize];
        path.push(step);
        number = before;
    }
    path.reverse();
    path
}

/// Replays a path and returns a description of each step.
pub fn describe_path(config: &Config, path: &[Step]) -> Vec<String> {
    let (mut lines, mut ms) = (Vec::new(), 0.0);
    let mut store = Store::new(config.clone(), true);
    let Ok(mut world) = World::settled(&mut store) else {
        return lines;
    };
    for &step in path {
        lines.push(format!("{ms:>8.0} ms  {step}"));
        ms += if step == Step::Tick {
            config.tick_ns() as f64 / 1e6
        } else {
            0.0
        };
        if let Err(violation) = world.step(&mut store, step, &mut Some(&mut lines)) {
            lines.push(format!("VIOLATION: {violation}"));
        }
    }
    lines
}
