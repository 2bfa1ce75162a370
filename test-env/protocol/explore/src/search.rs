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

/// Number of states between two progress reports.
const PROGRESS_INTERVAL: usize = 1_000_000;

/// Result of a search.
#[derive(Clone, Debug, Default)]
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
    let mut search = match Search::new(config) {
        Ok(search) => search,
        Err(violation) => {
            return Outcome {
                violation: Some((violation, Vec::new())),
                ..Outcome::default()
            };
        }
    };

    while let Some(state) = search.next_state(order) {
        search.expand(&state, &mut progress);
        if search.outcome.violation.is_some() || search.visited.0.len() >= max_states {
            break;
        }
    }

    search.update_totals();
    search.outcome.exhausted = search.open.is_empty() && search.outcome.violation.is_none();
    search.outcome
}

/// A search in progress.
struct Search {
    store: Store,
    visited: Visited,
    open: VecDeque<OpenState>,
    /// For each state, the number of its predecessor and the step that led from it.
    predecessors: Vec<(u32, Step)>,
    started_at: Instant,
    outcome: Outcome,
}

/// A state whose steps have not been tried yet.
struct OpenState {
    world: World,
    number: u32,
    depth: u32,
}

impl Search {
    fn new(config: &Config) -> Result<Self, Violation> {
        let started_at = Instant::now();
        let mut store = Store::new(config.clone(), false);
        let world = World::settled(&mut store)?;

        let mut visited = Visited::default();
        visited.visit(world.fingerprint(&store), world.counters);
        let first = OpenState {
            world,
            number: 0,
            depth: 0,
        };

        Ok(Search {
            store,
            visited,
            open: VecDeque::from([first]),
            predecessors: vec![(0, Step::Tick)],
            started_at,
            outcome: Outcome::default(),
        })
    }

    fn next_state(&mut self, order: Order) -> Option<OpenState> {
        let mut state = match order {
            Order::BreadthFirst => self.open.pop_front()?,
            Order::DepthFirst => self.open.pop_back()?,
        };
        self.outcome.depth = self.outcome.depth.max(state.depth);

        let in_use = self.open.iter_mut().chain([&mut state]);
        self.store
            .collect_garbage(in_use.map(|state| state.world.indices_mut()));
        Some(state)
    }

    /// Tries every step from a state, and queues the new states. Stops at the first violation.
    fn expand(&mut self, state: &OpenState, progress: &mut impl FnMut(&Outcome)) {
        let mut steps = Vec::new();
        state.world.steps(&self.store, &mut steps);

        for step in steps {
            self.outcome.transitions += 1;
            let mut world = state.world;
            if let Err(violation) = world.step(&mut self.store, step, &mut None) {
                self.outcome.violation = Some((violation, self.path_to(state.number, step)));
                return;
            }

            let fingerprint = world.fingerprint(&self.store);
            if !self.visited.visit(fingerprint, world.counters) {
                continue;
            }
            self.open.push_back(OpenState {
                world,
                number: self.predecessors.len() as u32,
                depth: state.depth + 1,
            });
            self.predecessors.push((state.number, step));

            if self.predecessors.len().is_multiple_of(PROGRESS_INTERVAL) {
                self.update_totals();
                progress(&self.outcome);
            }
        }
    }

    fn update_totals(&mut self) {
        self.outcome.states = self.visited.0.len();
        self.outcome.elapsed = self.started_at.elapsed();
    }

    /// Returns the steps that lead to the state with this number, followed by `last`.
    fn path_to(&self, mut number: u32, last: Step) -> Vec<Step> {
        let mut path = vec![last];
        while number != 0 {
            let (predecessor, step) = self.predecessors[number as usize];
            path.push(step);
            number = predecessor;
        }
        path.reverse();
        path
    }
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

/// Replays a path and returns a description of each step.
pub fn describe_path(config: &Config, path: &[Step]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut ms = 0.0;
    let mut store = Store::new(config.clone(), true);
    let Ok(mut world) = World::settled(&mut store) else {
        return lines;
    };

    for &step in path {
        lines.push(format!("{ms:>8.0} ms  {step}"));
        if step == Step::Tick {
            ms += config.tick_ns() as f64 / 1e6;
        }
        if let Err(violation) = world.step(&mut store, step, &mut Some(&mut lines)) {
            lines.push(format!("VIOLATION: {violation}"));
        }
    }
    lines
}
