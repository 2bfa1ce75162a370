//! Seeded runs with random clients, changes and faults.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_testkit::Rng;

use crate::director::Design;
use crate::kernel::{CAPACITY, Client, SERVERS, Socket};
use crate::promises::REPORT_TIME;
use crate::world::World;

const RUN: Duration = Duration::from_hours(2);
const CLIENTS: u8 = 24;
/// So few that every port is soon reused.
const PORTS: u16 = 2;

#[derive(Clone, Copy)]
enum Phase {
    Unused,
    Open,
    HalfClosed,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    ChangeWeights,
    ToggleServerFailure,
    Burst,
    Boot,
    PlugIn,
    Unplug,
    Restart,
    ToggleDrain,
}

struct Run {
    world: World,
    /// Each socket's phase, and the time of its next packet.
    sockets: BTreeMap<Socket, (Phase, Time)>,
}

impl Run {
    fn new(seed: u64, design: Design) -> Self {
        let mut rng = Rng::new(!seed);
        let designs = vec![design; 2 + rng.below(3)];
        let persistence = [None, None, Some(40), Some(1800)][rng.below(4)];
        let mut world = World::new(seed, &designs, persistence.map(Duration::from_secs));
        world.loss_percent = [0, 2, 10][rng.below(3)];

        let sockets =
            (0..CLIENTS).flat_map(|client| (1..=PORTS).map(move |port| (Client(client), port)));
        let sockets = sockets
            .map(|socket| (socket, (Phase::Unused, world.now)))
            .collect();
        Run { world, sockets }
    }

    fn finish(mut self) -> World {
        let end = self.world.now + RUN;
        let mut next_event = self.world.now;
        while self.world.now < end && self.world.promises.violations.is_empty() {
            if self.world.now >= next_event {
                self.disturb();
                next_event = pause(&mut self.world, &[5, 60, 300]);
            }
            self.world.step();
            self.send_packets();
        }
        self.world
    }

    fn send_packets(&mut self) {
        let world = &mut self.world;
        for (&socket, (phase, due)) in &mut self.sockets {
            if world.now < *due {
                continue;
            }

            let goes_on = world.rng.below(4) > 0;
            *phase = match *phase {
                Phase::Unused => {
                    world.open(socket);
                    Phase::Open
                }
                Phase::Open if goes_on && world.talk(socket) => Phase::Open,
                Phase::Open if !goes_on && world.close(socket) => Phase::HalfClosed,
                Phase::HalfClosed if goes_on && world.acknowledge(socket) => Phase::HalfClosed,
                Phase::Open | Phase::HalfClosed => Phase::Unused,
            };
            *due = match phase {
                Phase::HalfClosed => pause(world, &[2, 50]),
                Phase::Unused | Phase::Open => pause(world, &[3, 30, 120, 890]),
            };
        }
    }

    fn draw_event(&mut self, index: usize) -> Event {
        let world = &mut self.world;
        let is_connected = world.directors[index].connected_at.is_some();
        let has_informed_peer = (0..world.directors.len()).any(|other| {
            other != index && world.directors[other].has_been_connected_for(REPORT_TIME)
        });

        match world.rng.below(12) {
            0 | 1 => Event::ChangeWeights,
            2 => Event::ToggleServerFailure,
            3..=7 if !is_connected => Event::Boot,
            _ if !is_connected => Event::PlugIn,
            3..=5 if has_informed_peer => Event::Unplug,
            6 | 7 => Event::Restart,
            8 => Event::Burst,
            _ => Event::ToggleDrain,
        }
    }

    fn disturb(&mut self) {
        let index = self.world.rng.below(self.world.directors.len());
        let event = self.draw_event(index);
        let world = &mut self.world;
        if world.is_traced {
            println!("{:?}: {event:?} on director {index}", world.now);
        }

        match event {
            Event::ChangeWeights => world.change_weights(),
            Event::ToggleServerFailure => {
                let server = world.rng.below(SERVERS as usize) as u32;
                world.set_failed_server(world.slots.failed.xor(Some(server)));
            }
            Event::Burst => self.burst(),
            Event::Boot => world.boot(index),
            Event::PlugIn => world.plug_in(index),
            Event::Unplug => world.unplug(index),
            Event::Restart => {
                let director = &mut world.directors[index];
                director.restart(director.design);
                world.promises.record_restart();
            }
            Event::ToggleDrain => world.directors[index].is_drained ^= true,
        }
    }

    /// Opens and closes connections that take a good part of the maps.
    fn burst(&mut self) {
        let client = Client(CLIENTS + self.world.rng.below(8) as u8);
        for port in 1..CAPACITY as u16 / 5 {
            self.world.open((client, port));
            self.world.close((client, port));
            self.world.promises.end((client, Some(port)));
        }
    }
}

/// Returns a time within one of these numbers of seconds from now.
fn pause(world: &mut World, limits_s: &[usize]) -> Time {
    let limit_s = limits_s[world.rng.below(limits_s.len())];
    world.now + Duration::from_millis(world.rng.below(limit_s * 1000) as u64)
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn clients_keep_their_servers() {
    let first = setting("REPLICATION_FROM", 0);
    let seeds = setting("REPLICATION_SEEDS", 8);

    let mut failures = Vec::new();
    let mut checked_moves = 0;
    for seed in first..first + seeds {
        let mut run = Run::new(seed, Design::Current);
        run.world.is_traced = seeds == 1;
        let promises = run.finish().promises;
        checked_moves += promises.checked_moves as u64;
        failures.extend(
            promises
                .violations
                .first()
                .map(|text| format!("seed {seed}: {text}")),
        );
    }

    assert!(failures.is_empty(), "{failures:#?}");
    assert!(
        checked_moves > 50 * seeds,
        "only {checked_moves} moves were checked"
    );
}

#[test]
fn unacknowledged_reports_fail() {
    let mut runs = (0..8).map(|seed| Run::new(seed, Design::Unacknowledged).finish());
    assert!(runs.any(|world| !world.promises.violations.is_empty()));
}
