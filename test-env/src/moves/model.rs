//! Models which operations are valid in each cluster state, and generates scripts from them.

use std::collections::BTreeMap;
use std::fmt;

use onemac_testkit::Rng;

use super::{Change, Kind, Operation};

/// The part of a cluster's state that determines which operations are valid next.
#[derive(Clone, Debug)]
pub struct Model {
    hosts: Vec<Member>,
    more_vips: bool,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    defined: bool,
    away: bool,
    drained: bool,
    /// Weight in the configuration.
    weight: u32,
    /// Weight set by the last `onemac weight` command.
    weight_override: Option<u32>,
}

impl Member {
    /// Returns `false` when in doubt, because the model does not know whether a weight or drain set
    /// on the command line survives reloads and restarts.
    fn may_serve(self) -> bool {
        self.is_running() && !self.drained && self.weight > 0 && self.weight_override != Some(0)
    }

    fn is_running(self) -> bool {
        self.defined && !self.away
    }
}

/// Weights that random operations choose from.
const WEIGHTS: [u32; 5] = [0, 1, 2, 3, 5];

impl Model {
    /// Creates a model with the given number of hosts, each with weight 1 and a running agent.
    #[must_use]
    pub fn new(hosts: u8) -> Self {
        let member = Member {
            defined: true,
            away: false,
            drained: false,
            weight: 1,
            weight_override: None,
        };
        Self {
            hosts: vec![member; hosts.into()],
            more_vips: false,
        }
    }

    fn host(&self, number: u8) -> Member {
        self.hosts[usize::from(number) - 1]
    }

    fn host_mut(&mut self, number: u8) -> &mut Member {
        &mut self.hosts[usize::from(number) - 1]
    }

    /// Returns the hosts that are eligible for new connections.
    #[must_use]
    pub fn may_serve(&self) -> Vec<u8> {
        self.numbers(Member::may_serve)
    }

    /// Returns the hosts that have a running agent.
    #[must_use]
    pub fn running_hosts(&self) -> Vec<u8> {
        self.numbers(Member::is_running)
    }

    /// Returns the expected weight of a host, or `None` if the weight set on the command line
    /// differs from the configured one.
    #[must_use]
    pub fn weight(&self, host: u8) -> Option<u32> {
        let host = self.host(host);
        host.weight_override
            .is_none_or(|said| said == host.weight)
            .then_some(host.weight)
    }

    /// Returns the hosts that are in the configuration.
    #[must_use]
    pub fn configured_hosts(&self) -> Vec<u8> {
        self.numbers(|member| member.defined)
    }

    fn numbers(&self, wanted: fn(Member) -> bool) -> Vec<u8> {
        (1..)
            .zip(&self.hosts)
            .filter(|(_, member)| wanted(**member))
            .map(|(number, _)| number)
            .collect()
    }

    /// Returns whether an operation is valid, has an effect, and leaves at least one eligible host.
    #[must_use]
    pub fn allows(&self, one: Operation) -> bool {
        let possible = match one {
            Operation::Drain(host) => self.host(host).is_running() && !self.host(host).drained,
            Operation::Resume(host) => self.host(host).is_running() && self.host(host).drained,
            Operation::Weight(host, weight) => {
                let host = self.host(host);
                host.is_running() && host.weight_override.unwrap_or(host.weight) != weight
            }
            Operation::Reload(Change::Weight(host, weight)) => {
                self.host(host).is_running() && self.host(host).weight != weight
            }
            // Keep at least half of the hosts, so that slices always have a host to move to.
            Operation::Leave(host) => {
                self.host(host).is_running()
                    && 2 * (self.running_hosts().len() - 1) >= self.hosts.len()
            }
            Operation::Join(host) | Operation::Reload(Change::Remove(host)) => {
                self.host(host).defined && self.host(host).away
            }
            Operation::Reload(Change::Add(host)) => !self.host(host).defined,
            Operation::Reload(Change::MoreVips(more)) => more != self.more_vips,
            Operation::Restart(host) | Operation::Upgrade(host) | Operation::Crash(host) => {
                self.host(host).is_running()
            }
        };
        let mut after = self.clone();
        after.apply(one);
        possible && !after.may_serve().is_empty()
    }

    /// Applies an operation to the model.
    pub fn apply(&mut self, one: Operation) {
        match one {
            Operation::Drain(host) => self.host_mut(host).drained = true,
            Operation::Resume(host) => self.host_mut(host).drained = false,
            Operation::Weight(host, weight) => self.host_mut(host).weight_override = Some(weight),
            Operation::Reload(Change::Weight(host, weight)) => self.host_mut(host).weight = weight,
            Operation::Leave(host) => self.host_mut(host).away = true,
            // The operator makes sure that a joining host is eligible to serve.
            Operation::Join(host) => {
                let member = self.host_mut(host);
                (member.away, member.drained) = (false, false);
            }
            Operation::Reload(Change::Remove(host)) => self.host_mut(host).defined = false,
            Operation::Reload(Change::Add(host)) => self.host_mut(host).defined = true,
            Operation::Reload(Change::MoreVips(more)) => self.more_vips = more,
            Operation::Restart(_) | Operation::Upgrade(_) | Operation::Crash(_) => {}
        }
    }

    fn possible(&self) -> Vec<Operation> {
        let mut moves = vec![Operation::Reload(Change::MoreVips(!self.more_vips))];
        for host in (1..).take(self.hosts.len()) {
            moves.extend([
                Operation::Drain(host),
                Operation::Resume(host),
                Operation::Leave(host),
                Operation::Join(host),
            ]);
            moves.extend([
                Operation::Restart(host),
                Operation::Upgrade(host),
                Operation::Crash(host),
            ]);
            moves.extend([
                Operation::Reload(Change::Remove(host)),
                Operation::Reload(Change::Add(host)),
            ]);
            for weight in WEIGHTS {
                moves.extend([
                    Operation::Weight(host, weight),
                    Operation::Reload(Change::Weight(host, weight)),
                ]);
            }
        }
        moves.retain(|one| self.allows(*one));
        moves
    }
}

/// A sequence of operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// Seed that reproduces the script.
    pub seed: u64,
    /// The operations, in order.
    pub moves: Vec<Operation>,
}

impl Script {
    /// Generates `count` random operations of the given kinds for a cluster of `hosts` hosts. As
    /// far as possible, all kinds occur equally often.
    #[must_use]
    pub fn random(seed: u64, hosts: u8, count: usize, kinds: &[Kind]) -> Self {
        let mut rng = Rng::new(seed);
        let mut model = Model::new(hosts);
        let mut made: BTreeMap<Kind, usize> = BTreeMap::new();
        let mut moves = Vec::new();
        while moves.len() < count {
            let mut possible = model.possible();
            possible.retain(|one| kinds.contains(&one.kind()));
            let times = |one: &Operation| made.get(&one.kind()).copied().unwrap_or(0);
            let least = possible.iter().map(times).min();
            let mut rarest: Vec<Kind> = possible
                .iter()
                .filter(|one| Some(times(one)) == least)
                .map(|one| one.kind())
                .collect();
            rarest.dedup();
            rarest.sort_unstable();
            rarest.dedup();
            // Pick the kind first, because there are many more possible weight changes than
            // crashes.
            let Some(kind) = rng.pick(&rarest).copied() else {
                break;
            };
            possible.retain(|one| one.kind() == kind);
            let Some(one) = rng.pick(&possible).copied() else {
                break;
            };
            model.apply(one);
            *made.entry(kind).or_default() += 1;
            moves.push(one);
        }
        Self { seed, moves }
    }
}

impl fmt::Display for Script {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.moves.iter().try_for_each(|one| writeln!(out, "{one}"))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashSet};

    use super::*;

    #[test]
    fn random_scripts_are_valid_and_cover_all_kinds() {
        let mut reloads = HashSet::new();
        for seed in 0..500 {
            let script = Script::random(seed, 4, 40, &Kind::ALL);
            assert_eq!(script.moves.len(), 40);
            let mut model = Model::new(4);
            let mut kinds = BTreeSet::new();
            for one in &script.moves {
                assert!(model.allows(*one), "seed {seed}: {one} in\n{script}");
                model.apply(*one);
                kinds.insert(one.kind());
                assert!(
                    !model.may_serve().is_empty() && model.running_hosts().len() >= 2,
                    "seed {seed}: {one}"
                );
                if let Operation::Reload(change) = one {
                    reloads.insert(std::mem::discriminant(change));
                }
            }
            assert_eq!(kinds.len(), Kind::ALL.len(), "seed {seed}:\n{script}");
        }
        assert_eq!(reloads.len(), 4);
    }

    #[test]
    fn script_is_determined_by_seed() {
        let [one, same, other] = [7, 7, 8].map(|seed| Script::random(seed, 4, 40, &Kind::ALL));
        assert_eq!(one, same);
        assert_ne!(one.moves, other.moves);
    }

    #[test]
    fn rejects_removing_last_eligible_host() {
        let mut model = Model::new(2);
        model.apply(Operation::Drain(1));
        for one in [
            Operation::Drain(2),
            Operation::Weight(2, 0),
            Operation::Reload(Change::Weight(2, 0)),
            Operation::Leave(2),
        ] {
            assert!(!model.allows(one), "{one}");
        }
        for one in [
            Operation::Leave(1),
            Operation::Resume(1),
            Operation::Crash(2),
            Operation::Weight(2, 3),
        ] {
            assert!(model.allows(one), "{one}");
        }
    }

    #[test]
    fn generates_only_requested_and_valid_kinds() {
        let script = Script::random(1, 3, 10, &[Kind::Leave, Kind::Join]);
        assert_eq!(script.moves.len(), 10);
        assert!(
            script
                .moves
                .iter()
                .all(|one| matches!(one, Operation::Leave(_) | Operation::Join(_))),
            "{script}"
        );
        // The only host of a cluster cannot leave.
        assert!(
            Script::random(1, 1, 10, &[Kind::Leave, Kind::Join])
                .moves
                .is_empty()
        );
    }
}
