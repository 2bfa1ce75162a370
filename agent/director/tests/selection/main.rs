//! Simulates three directors with failing servers, lossy replication, operator commands, reloads
//! and restarts.

mod deploys;
mod director;
mod invariants;
mod rate_limit;

use std::time::Duration;

use onemac_config::Service;
use onemac_core::health::MAX_HOLD_DOWN;
use onemac_core::time::Time;
use onemac_director::command::BackendCommand;
use onemac_director::selector::PreviousRun;
use onemac_testkit::Rng;

use self::director::Director;

const SEEDS: u64 = 10;
const FAULTY_STEPS: u32 = 120;
/// Length of a step, which is also the interval of the health checks.
const STEP: Duration = Duration::from_secs(10);
const FALL: u32 = 2;
const DIRECTORS: usize = 3;
/// Number of machines. The last one is not configured, but operators may add it.
const MACHINES: usize = 5;
/// Server ports of the two services.
const PORTS: [u16; 2] = [8080, 8443];

fn server(machine: usize, service: usize) -> String {
    format!("10.0.0.{}:{}", machine + 1, PORTS[service])
}

/// Returns two linked services. A machine with weight 0 is left out of the configuration.
fn services(weights: &[u16]) -> Vec<Service> {
    let backends = |port: u16| {
        let servers = (1..).zip(weights).filter(|(_, weight)| **weight > 0);
        let servers = servers.map(|(n, weight)| {
            format!("{{ address: 10.0.0.{n}, port: {port}, weight: {weight} }}")
        });
        format!(
            "backends: {{ method: nat, snat: true, servers: [{}], check: {{ type: tcp, interval: \
             10s, fall: {FALL}, rise: 2 }} }}",
            servers.collect::<Vec<_>>().join(", ")
        )
    };
    let [web, tls] = PORTS.map(backends);
    let text = format!(
        "cluster: a\nsecret_file: s\nvips: [192.0.2.25]\n\
         hosts: [{{ name: d0, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
         services: [{{ name: web, ports: [80], {web} }}, {{ name: tls, ports: [443], follows: web, {tls} }}]\n"
    );
    let services = onemac_config::parse("simulation", &text)
        .expect("the config is valid")
        .services;
    services
        .into_iter()
        .filter(|service| service.backends.is_some())
        .collect()
}

struct World {
    rng: Rng,
    now: Time,
    weights: [u16; MACHINES - 1],
    services: Vec<Service>,
    directors: Vec<Director>,
    is_up: [bool; MACHINES],
    /// Share of health checks and of messages between directors that are lost.
    loss_percent: usize,
    /// Number of times that two directors could be compared.
    comparisons: u32,
}

impl World {
    fn new(seed: u64) -> Self {
        let (now, weights) = (Time::default() + STEP, [1, 2, 1, 3]);
        let services = services(&weights);
        let start =
            |index| Director::start(&format!("d{index}"), &services, PreviousRun::default(), now);
        let (directors, mut rng) = ((0..DIRECTORS).map(start).collect(), Rng::new(seed));
        let loss_percent = rng.below(25);
        World {
            rng,
            now,
            weights,
            services,
            directors,
            is_up: [true; MACHINES],
            loss_percent,
            comparisons: 0,
        }
    }

    fn inject_fault(&mut self) {
        let (machine, director) = (
            self.rng.below(MACHINES),
            &mut self.directors[self.rng.below(DIRECTORS)],
        );
        match self.rng.below(16) {
            0 => self.is_up[machine] = false,
            1..=3 => self.is_up[machine] = true,
            4..=6 => {
                use BackendCommand::{Add, Drain, DrainAndMove, Remove, Reset, Resume, Weight};
                let weight = 1 + self.rng.below(3) as u16;
                let command = [
                    Add(weight),
                    Drain,
                    DrainAndMove,
                    Resume,
                    Remove,
                    Reset,
                    Weight(weight),
                ][self.rng.below(7)];
                for (index, service) in self.services.iter().enumerate() {
                    director.command(service, &server(machine, index), command, self.now);
                }
            }
            7 => {
                // After a reboot, the director has to learn the runtime changes from the others.
                let previous = if self.rng.below(2) == 0 {
                    director.saved()
                } else {
                    PreviousRun::default()
                };
                *director = Director::start(&director.name, &self.services, previous, self.now);
            }
            8 => {
                // The first machine always stays in the configuration.
                self.weights[1 + machine % (MACHINES - 2)] = self.rng.below(4) as u16;
                self.services = services(&self.weights);
                self.directors
                    .iter_mut()
                    .for_each(|director| director.reload(&self.services, self.now));
            }
            _ => {}
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = self.now + STEP;
        for from in 0..DIRECTORS {
            let changes = self.directors[from].selector.changes.clone();
            let to = &mut self.directors[self.rng.below(DIRECTORS)];
            if self.rng.below(100) >= self.loss_percent && to.selector.changes.merge(changes) {
                to.servers_changed(self.now);
            }
        }
        let is_up = |name: &str| {
            (0..MACHINES).any(|it| self.is_up[it] && (0..2).any(|of| server(it, of) == name))
        };
        for director in &mut self.directors {
            director.check(self.now, |name| {
                is_up(name) && self.rng.below(100) >= self.loss_percent
            });
            let has_changed = director.evaluate(self.now);
            invariants::failing_servers_are_unhealthy(director)?;
            for service in self.services.iter().filter(|_| has_changed) {
                invariants::clients_go_to_usable_servers(director, service)?;
                invariants::healthy_servers_keep_their_slots(director, service)?;
            }
        }
        let first = (&self.directors[0], &self.services[0]);
        for other in [
            (&self.directors[1], &self.services[0]),
            (&self.directors[2], &self.services[1]),
        ] {
            self.comparisons += u32::from(invariants::same_inputs_choose_the_same_machines([
                first, other,
            ])?);
        }
        Ok(())
    }

    /// Runs without faults until every hold-down has ended, and checks that the directors agree.
    fn settle(&mut self) -> Result<(), String> {
        (self.is_up, self.loss_percent) = ([true; MACHINES], 0);
        (0..MAX_HOLD_DOWN.as_secs() / STEP.as_secs() + 10).try_for_each(|_| self.step())?;
        let first = &self.directors[0];
        let agrees = |it: &&Director| {
            it.selection.unhealthy_servers.is_empty()
                && it.selector.changes == first.selector.changes
                && it.slots == first.slots
        };
        self.directors
            .iter()
            .find(|it| !agrees(it))
            .map_or(Ok(()), |it| Err(format!("{} did not converge", it.name)))
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..FAULTY_STEPS {
            self.inject_fault();
            self.step()?;
        }
        self.settle()?;
        // The newest command wins over all earlier changes, wherever they were made.
        let director = &mut self.directors[self.rng.below(DIRECTORS)];
        self.services
            .iter()
            .for_each(|it| assert!(director.command(it, "", BackendCommand::Reset, self.now)));
        self.settle()?;
        let expected = Director::start("fresh", &self.services, PreviousRun::default(), self.now);
        let addresses = |it: &Director| {
            it.chosen("web")
                .iter()
                .map(|target| target.address)
                .collect::<Vec<_>>()
        };
        match addresses(&self.directors[0]) == addresses(&expected) {
            true => Ok(()),
            false => Err("a reset did not restore the configured servers".into()),
        }
    }
}

#[test]
fn directors_choose_usable_servers_and_converge() {
    let mut comparisons = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        if let Err(violation) = world.run() {
            panic!("seed {seed}, at {:?}: {violation}", world.now);
        }
        comparisons += world.comparisons;
    }
    assert!(
        comparisons > 500,
        "the directors were compared only {comparisons} times"
    );
}
