//! Draws drains, check results and restarts, and checks that clients never go to a copy that may be
//! outdated. The checker knows only what was drawn, and which kernel accepts the clients.

use std::collections::BTreeSet;
use std::convert::identity;

use onemac_config::CheckRole;
use onemac_core::attempt::Ending;
use onemac_decisions::commands::AdminCommand;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::rng::SimRng;

use super::BAR_MS;
use super::cluster::{Cluster, SETTLING_MS, STEP_MS, Setup, lift_bar};
use crate::links::seeds;

const SEEDS: u64 = 24;
const EVENTS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    ToggleCheck,
    Drain,
    PersistentDrain,
    Resume,
    RestartInPlace,
    /// The host loses its power, or boots if it is off.
    TogglePower,
    LiftBar,
    /// Nothing happens for long enough that a second primary is barred.
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    BarredHostIsActive,
    PrimaryIsPreempted,
    DrainedHostGaveWay,
    DrainIsIgnored,
}

/// What the checker knows about a host.
#[derive(Clone, Copy, Default)]
struct Expected {
    /// For how long it has been a second primary.
    second_ms: u64,
    is_barred: bool,
}

struct Run {
    setup: Setup,
    cluster: Cluster,
    expected: Vec<Expected>,
    violations: BTreeSet<Violation>,
}

impl Run {
    /// `configure` turns the setup that the checker expects into the one that the cluster gets.
    fn complete(seed: u64, configure: fn(Setup) -> Setup) -> Self {
        let mut rng = SimRng::new(seed, 0);
        let primary = Some(CheckRole::Primary);
        let setup = Setup {
            seed,
            hosts: rng.pick(&[2, 2, 3]),
            preempt: rng.chance(400),
            role: rng.pick(&[None, primary, primary, Some(CheckRole::Replica)]),
        };
        let mut run = Run {
            setup,
            cluster: Cluster::start(configure(setup)),
            expected: vec![Expected::default(); setup.hosts],
            violations: BTreeSet::new(),
        };

        for _ in 0..EVENTS {
            let host = rng.index(setup.hosts);
            let event = run.draw_event(&mut rng, host);
            run.play(host, event);
        }
        run
    }

    /// A host that is off or unhealthy soon recovers, so that there often is a choice of hosts.
    fn draw_event(&self, rng: &mut SimRng, host: usize) -> Event {
        use Event::*;

        if !self.cluster.is_running(host) {
            TogglePower
        } else if (!self.cluster.passes(host) && rng.chance(700)) || rng.chance(300) {
            ToggleCheck
        } else {
            let commands = [Drain, PersistentDrain, Resume, LiftBar];
            rng.pick(&[&commands[..], &[RestartInPlace, TogglePower, Wait]].concat())
        }
    }

    fn play(&mut self, host: usize, event: Event) {
        let active = self.cluster.active();
        let is_drain = matches!(event, Event::Drain | Event::PersistentDrain);
        let is_fault = matches!(event, Event::ToggleCheck | Event::TogglePower);
        let may_move = active == Some(host) && (is_drain || is_fault);
        let must_move = may_move && is_drain && self.has_successor(host);
        let keeper = active.filter(|active| !may_move && self.must_keep_role(*active));
        let is_keeper_drained = keeper.is_some_and(|host| self.cluster.is_drained(host));

        self.inject(host, event);
        let waiting_ms = if event == Event::Wait { BAR_MS } else { 0 };
        for _ in 0..(waiting_ms + SETTLING_MS) / STEP_MS {
            self.cluster.run(STEP_MS);
            self.check_bars();

            if keeper.is_some() && self.cluster.active() != keeper {
                self.violations.insert(if is_keeper_drained {
                    Violation::DrainedHostGaveWay
                } else {
                    Violation::PrimaryIsPreempted
                });
            }
        }

        if must_move && self.cluster.active() == Some(host) {
            self.violations.insert(Violation::DrainIsIgnored);
        }
    }

    fn inject(&mut self, host: usize, event: Event) {
        let cluster = &mut self.cluster;
        let service = None;
        match event {
            Event::ToggleCheck if cluster.passes(host) => cluster.set_check(host, Ending::Failed),
            Event::ToggleCheck => cluster.set_check(host, Ending::Passed),
            Event::Drain => cluster.command(host, AdminCommand::Drain { service }),
            Event::PersistentDrain => {
                cluster.command(host, AdminCommand::PersistentDrain { service });
            }
            Event::Resume => cluster.command(host, AdminCommand::Resume { service }),
            Event::RestartInPlace => {
                cluster.world.inject_fault(Fault::Restart { host });
                self.expected[host].second_ms = 0;
            }
            Event::TogglePower if cluster.is_running(host) => {
                cluster.world.inject_fault(Fault::PowerCut { host });
            }
            Event::TogglePower => cluster.world.start(host, Incarnation::Later),
            Event::LiftBar => {
                cluster.command(host, lift_bar());
                self.expected[host] = Expected::default();
            }
            Event::Wait => {}
        }
    }

    fn has_primary_check(&self) -> bool {
        self.setup.role == Some(CheckRole::Primary)
    }

    fn must_keep_role(&self, active: usize) -> bool {
        self.cluster.passes(active) && (!self.setup.preempt || self.has_primary_check())
    }

    fn has_successor(&self, active: usize) -> bool {
        let mut others = self.cluster.world.other_hosts(active);
        others.any(|(host, machine)| {
            let agent = machine.node.as_ref();
            !self.cluster.is_drained(host)
                && agent.is_some_and(|agent| agent.as_member().unhealthy.is_empty())
        })
    }

    fn check_bars(&mut self) {
        if !self.has_primary_check() {
            return;
        }

        let cluster = &self.cluster;
        let active = cluster.active();
        for (host, expected) in self.expected.iter_mut().enumerate() {
            let active_peer = active.filter(|active| *active != host && cluster.is_running(host));
            if cluster.passes(host) && active_peer.is_some_and(|peer| cluster.passes(peer)) {
                expected.second_ms += STEP_MS;
            } else {
                expected.second_ms = 0;
            }

            expected.is_barred |= expected.second_ms >= BAR_MS + SETTLING_MS;
            if !cluster.passes(host) && active_peer.is_some() {
                expected.is_barred = false;
            }

            let has_clients = active == Some(host) || cluster.serves_follower(host);
            if expected.is_barred && has_clients {
                self.violations.insert(Violation::BarredHostIsActive);
            }
        }
    }
}

#[test]
fn clients_never_return_to_a_copy_that_may_be_outdated() {
    for seed in seeds(SEEDS) {
        let run = Run::complete(seed, identity);
        assert_eq!(run.violations, BTreeSet::new(), "{:?}", run.setup);
    }
}

/// The rules are off in a service that has `preempt` and no check for the primary.
#[test]
fn each_check_fails_without_the_rules() {
    let without_rules = |setup| Setup {
        preempt: true,
        role: None,
        ..setup
    };
    let mut missing = BTreeSet::from([
        Violation::BarredHostIsActive,
        Violation::PrimaryIsPreempted,
        Violation::DrainedHostGaveWay,
    ]);

    for seed in 0..4 * SEEDS {
        let run = Run::complete(seed, without_rules);
        assert!(!run.violations.contains(&Violation::DrainIsIgnored));

        missing.retain(|violation| !run.violations.contains(violation));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no run has found {missing:?}");
}
