//! Draws blackouts, boots, check results and switchovers, and checks that a host which has booted
//! resumes by itself exactly if it was the last active one.
//!
//! The checker uses no records or numbers. It knows what was drawn, which kernel accepts the
//! clients, and which agents have run at the same time.

use std::collections::BTreeSet;

use onemac_config::CheckRole;
use onemac_core::attempt::Ending;
use onemac_core::report::PREVIOUS_PROTOCOL;
use onemac_sim::config::Releases;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::rng::SimRng;

use super::cluster::{Cluster, DATABASE, SETTLING_MS, STEP_MS, Setup, lift_bar};
use crate::links::seeds;

const SEEDS: u64 = 16;
const EVENTS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// All hosts lose their power at once.
    Blackout,
    /// The hosts that are off start, in any order.
    PowerReturns,
    PowerCut,
    /// The agent ends without a reboot.
    Kill,
    Start,
    RestartInPlace,
    /// A server starts, stops, finishes its recovery or is promoted.
    ToggleCheck,
    Switchover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    WaitingHostHasClients,
    ReleasedHostStaysOut,
}

/// What the checker knows about a host's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Required,
    /// A reason to end the wait has occurred, but may have been too brief or ambiguous.
    Optional,
    Over,
}

/// A host has become active, and no later active host has learned of that.
struct Activation {
    host: usize,
    known_to: BTreeSet<usize>,
}

struct Run {
    setup: Setup,
    rng: SimRng,
    cluster: Cluster,
    waits: Vec<Wait>,
    /// There are several after a switchover to a host that had missed one. Any of their hosts may
    /// then have the highest number, which is a known gap of the rule.
    last_activations: Vec<Activation>,
    history: Vec<(Event, usize)>,
    violations: BTreeSet<Violation>,
    /// How often a host has become active without a switchover, after a wait with no active host.
    resumptions: usize,
}

impl Run {
    fn complete(seed: u64, releases: Releases) -> Self {
        let mut rng = SimRng::new(seed, 0);
        let setup = Setup {
            seed,
            hosts: rng.pick(&[2, 2, 3]),
            preempt: rng.chance(400),
            role: Some(CheckRole::Primary),
        };
        let first = Activation {
            host: 0,
            known_to: (0..setup.hosts).collect(),
        };
        let mut run = Run {
            setup,
            rng,
            cluster: Cluster::start_with_releases(setup, releases),
            waits: vec![Wait::Over; setup.hosts],
            last_activations: vec![first],
            history: Vec::new(),
            violations: BTreeSet::new(),
            resumptions: 0,
        };

        while run.history.len() < EVENTS && run.violations.is_empty() {
            let host = run.rng.index(setup.hosts);
            let event = run.draw_event(host);
            run.play(host, event);
        }
        run
    }

    fn draw_event(&mut self, host: usize) -> Event {
        use Event::*;

        let needs_primary = self.cluster.active().is_none() && !self.cluster.passes(host);
        if !self.cluster.is_running(host) {
            self.rng.pick(&[Start, Start, PowerReturns, ToggleCheck])
        } else if self.rng.chance(if needs_primary { 700 } else { 300 }) {
            ToggleCheck
        } else {
            let restarts = [Kill, RestartInPlace];
            let events = [Blackout, Blackout, PowerCut, PowerCut, Switchover];
            self.rng.pick(&[&restarts[..], &events].concat())
        }
    }

    fn play(&mut self, host: usize, event: Event) {
        self.history.push((event, host));
        let waits_before = self.waits.clone();
        let was_unserved = self.cluster.active().is_none();

        self.inject(host, event);
        self.observe(SETTLING_MS);
        self.share_knowledge();
        self.check_liveness();

        if let Some(active) = self.cluster.active() {
            let has_waited = waits_before[active] == Wait::Required;
            self.resumptions +=
                usize::from(was_unserved && has_waited && event != Event::Switchover);
        }
    }

    fn inject(&mut self, host: usize, event: Event) {
        match event {
            Event::Blackout => self.hosts().for_each(|host| self.cut_power(host)),
            Event::PowerReturns => {
                for offset in self.hosts() {
                    let next = (host + offset) % self.setup.hosts;
                    self.cluster.world.start(next, Incarnation::Later);
                    let gap_ms = self.rng.pick(&[0, 0, STEP_MS, 5 * STEP_MS]);
                    self.observe(gap_ms);
                }
            }
            Event::PowerCut => self.cut_power(host),
            Event::Kill => self.cluster.world.kill(host),
            Event::Start => self.cluster.world.start(host, Incarnation::Later),
            Event::RestartInPlace => self.cluster.world.inject_fault(Fault::Restart { host }),
            Event::ToggleCheck if self.cluster.passes(host) => {
                self.cluster.set_check(host, Ending::Failed);
            }
            Event::ToggleCheck => self.cluster.set_check(host, Ending::Passed),
            Event::Switchover => {
                self.cluster.command(host, lift_bar());
                self.waits[host] = Wait::Over;
            }
        }
    }

    fn cut_power(&mut self, host: usize) {
        self.cluster.cut_power(host);
        self.waits[host] = Wait::Required;
    }

    /// Runs the cluster, and checks that no host gets clients while it must wait.
    fn observe(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            let active_before = self.cluster.active();
            self.allow_releases();
            self.cluster.run(STEP_MS);
            self.allow_releases();

            let active = self.cluster.active();
            for host in self.hosts() {
                let has_clients = active == Some(host) || self.cluster.serves_follower(host);
                if has_clients && self.waits[host] == Wait::Required {
                    self.violations.insert(Violation::WaitingHostHasClients);
                }
            }

            if let Some(host) = active.filter(|_| active != active_before) {
                self.record_activation(host);
            }
        }
    }

    fn allow_releases(&mut self) {
        for host in self.hosts() {
            let may_be_last = self.last_activations.iter().any(|it| it.host == host);
            let has_reason = self.is_replica(host) || (may_be_last && self.are_all_running());
            if has_reason && self.waits[host] == Wait::Required {
                self.waits[host] = Wait::Optional;
            }
        }
    }

    fn record_activation(&mut self, host: usize) {
        self.last_activations
            .retain(|earlier| !earlier.known_to.contains(&host));
        self.last_activations.push(Activation {
            host,
            known_to: [host].into(),
        });
        self.waits[host] = Wait::Over;
    }

    /// Lets the running agents learn from each other, which they have had time for.
    fn share_knowledge(&mut self) {
        let running =
            BTreeSet::from_iter(self.hosts().filter(|host| self.cluster.is_running(*host)));
        for activation in &mut self.last_activations {
            if !activation.known_to.is_disjoint(&running) {
                activation.known_to.extend(&running);
            }
        }

        // An active host that hears of a rival counts as having become active again.
        if let Some(active) = self.cluster.active()
            && self.knows_of_rival(active)
        {
            self.record_activation(active);
            self.share_knowledge();
        }
    }

    fn knows_of_rival(&self, host: usize) -> bool {
        let mut activations = self.last_activations.iter();
        activations.any(|it| it.host != host && it.known_to.contains(&host))
    }

    /// Checks that the service has a host if one is free to take it.
    fn check_liveness(&mut self) {
        for host in self.hosts() {
            let is_last = self.last_activations.iter().all(|it| it.host == host);
            if self.is_replica(host) || (is_last && self.are_all_running()) {
                self.waits[host] = Wait::Over;
            }

            let is_free = self.waits[host] == Wait::Over && self.is_able(host);
            if is_free && self.cluster.active().is_none() {
                self.violations.insert(Violation::ReleasedHostStaysOut);
            }
        }
    }

    /// Returns whether a host could serve, apart from a wait. Bars have their own tests.
    fn is_able(&self, host: usize) -> bool {
        self.cluster.is_running(host)
            && self.cluster.passes(host)
            && !self.cluster.agent(host).healths().bars().contains(DATABASE)
    }

    fn is_replica(&self, host: usize) -> bool {
        let is_peer_active = self.cluster.active().is_some_and(|active| active != host);
        self.cluster.is_running(host) && !self.cluster.passes(host) && is_peer_active
    }

    fn are_all_running(&self) -> bool {
        self.hosts().all(|host| self.cluster.is_running(host))
    }

    fn hosts(&self) -> std::ops::Range<usize> {
        0..self.setup.hosts
    }
}

#[test]
fn only_the_last_active_host_resumes_by_itself() {
    let mut resumptions = 0;
    for seed in seeds(SEEDS) {
        let run = Run::complete(seed, Releases::Current);
        assert_eq!(
            run.violations,
            BTreeSet::new(),
            "{:?} {:?}",
            run.setup,
            run.history
        );
        resumptions += run.resumptions;
    }
    assert!(
        resumptions >= SEEDS as usize,
        "only {resumptions} hosts have resumed"
    );
}

#[test]
fn previous_release_fails_the_check() {
    let releases = Releases::Hosts(0b111, PREVIOUS_PROTOCOL);
    let mut runs = (0..SEEDS).map(|seed| Run::complete(seed, releases));
    assert!(runs.any(|run| run.violations.contains(&Violation::WaitingHostHasClients)));
}
