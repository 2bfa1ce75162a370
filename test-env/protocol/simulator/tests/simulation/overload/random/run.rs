//! Plays an incident to simulated agents, request by request.

use std::fmt;

use onemac_core::attempt::{Attempt, Ending};
use onemac_core::node::{Input, Partition};
use onemac_decisions::overload::SocketReading;
use onemac_sim::config::Config;
use onemac_sim::rng::SimRng;
use onemac_sim::scenarios::{advance, config};
use onemac_sim::world::{NoopObserver, World};

use super::checker::{Checker, Retries};
use super::incident::{Incident, START_MS, STEADY_FROM_MS};
use super::server::{Condition, Request, Sender, Server};
use crate::overload::site::{CHECK, SERVICE, SLICES};

const STEP_MS: u64 = 20;
const END_MS: u64 = STEADY_FROM_MS + 120_000;
const CLIENT_PATIENCE_MS: u64 = 5000;

/// The state of one host at the end of a second.
pub struct Sample {
    pub condition: Condition,
    pub serves: bool,
    pub is_healthy: bool,
    pub is_held_down: bool,
    /// See [`Server::response_ms`].
    pub response_ms: Option<u64>,
    pub has_growing_queue: bool,
}

impl Sample {
    pub fn answers_within(&self, limit_ms: u64) -> bool {
        self.response_ms.is_some_and(|ms| ms < limit_ms)
    }
}

/// What has happened during a run.
#[derive(Default)]
pub struct Record {
    /// The samples of all hosts, for each second.
    pub seconds: Vec<Vec<Sample>>,
    sent: u64,
    served: u64,
}

impl Record {
    pub fn lost_percent(&self) -> f64 {
        100.0 * (self.sent - self.served) as f64 / self.sent as f64
    }
}

/// Draws two lines for each host: whether it serves (`#`, or `+` if unhealthy), and its response
/// time in seconds.
impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for host in 0..self.seconds[0].len() {
            let mut states = String::new();
            let mut times = String::new();
            for sample in self.seconds.iter().map(|hosts| &hosts[host]) {
                states.push(match (sample.serves, sample.is_healthy) {
                    (true, true) => '#',
                    (true, false) => '+',
                    (false, _) => '.',
                });
                times.push(match sample.response_ms {
                    Some(ms) => char::from_digit(ms as u32 / 1000, 16).unwrap_or('>'),
                    None => '-',
                });
            }
            writeln!(f, "{states}\n{times}")?;
        }
        write!(f, "{:.1} % lost", self.lost_percent())
    }
}

pub fn run(incident: &Incident, retries: Retries) -> Record {
    let mut run = Run::new(incident, retries);
    let mut changes = incident.changes.iter().peekable();

    while run.now_ms < END_MS {
        while let Some(change) = changes.next_if(|change| change.at_ms <= run.now_ms) {
            run.servers[change.host].condition = change.condition;
        }
        run.step();
    }
    run.record
}

struct Run<'a> {
    incident: &'a Incident,
    world: World,
    servers: Vec<Server>,
    checkers: Vec<Checker>,
    clients: SimRng,
    now_ms: u64,
    next_request_at_us: u64,
    record: Record,
}

impl<'a> Run<'a> {
    fn new(incident: &'a Incident, retries: Retries) -> Self {
        let mut config = Config {
            slices: SLICES,
            probes: false,
            ..config(incident.hosts, Partition::Serve)
        };
        // Probes, heartbeats and safety checks take most of the CPU time, and no host fails here.
        config.timing.heartbeat *= 3;
        config.timing.lease *= 3;

        let mut world = World::new(config, &[], NoopObserver);
        world.edit_first_file(|file| {
            file.services[0].check = vec![CHECK.clone()];
            for host in &mut file.hosts {
                host.weight = 1;
            }
        });

        let rng = |stream| SimRng::new(incident.seed, stream);
        let server = |host| Server::new(incident.queue, incident.workers, rng(100 + host));
        let checker = |host| Checker::new(retries, rng(200 + host));
        Run {
            incident,
            world,
            servers: (0..incident.hosts as u64).map(server).collect(),
            checkers: (0..incident.hosts as u64).map(checker).collect(),
            clients: rng(1),
            now_ms: 0,
            next_request_at_us: (START_MS - 1000) * 1000,
            record: Record::default(),
        }
    }

    fn step(&mut self) {
        advance(&mut self.world, STEP_MS);
        self.now_ms += STEP_MS;
        self.send_requests();

        let hosts = 0..self.incident.hosts;
        for host in hosts.clone() {
            let server = &mut self.servers[host];
            let responses = server.step(self.now_ms);
            let pages = responses
                .iter()
                .filter(|it| **it == (Sender::Client, Ending::Passed));
            self.record.served += pages.count() as u64;

            if let Some(attempt) = self.checkers[host].step(self.now_ms, server, &responses) {
                self.report_attempt(host, attempt);
            }
            // The hosts read their sockets at different moments.
            if self.now_ms % 1000 == host as u64 * 200 {
                self.report_sockets(host);
            }
        }

        if self.now_ms.is_multiple_of(1000) && self.now_ms <= END_MS - CLIENT_PATIENCE_MS {
            let samples = hosts.map(|host| self.sample(host)).collect();
            self.record.seconds.push(samples);
        }
    }

    fn send_requests(&mut self) {
        // The last clients must have time to get their replies.
        let until_us = self.now_ms.min(END_MS - CLIENT_PATIENCE_MS) * 1000;
        let mean_gap_us = 60_000_000 / self.incident.requests_per_minute(self.now_ms);
        let hosts = 0..self.incident.hosts;
        let accepted = Vec::from_iter(hosts.map(|host| self.world.accepted_slices(host)));

        while self.next_request_at_us < until_us {
            self.next_request_at_us += self.clients.below(2 * mean_gap_us);
            self.record.sent += 1;

            let slice = self.clients.below(SLICES.into()) as u32;
            if let Some(owner) = accepted.iter().position(|slices| slices.contains(slice)) {
                self.servers[owner].receive(Request {
                    sender: Sender::Client,
                    deadline_ms: self.now_ms + CLIENT_PATIENCE_MS,
                });
            }
        }
    }

    fn report_attempt(&mut self, host: usize, attempt: Attempt) {
        let result = match attempt.ending {
            Ending::Passed => Ok(()),
            ending => Err(format!("{ending:?}")),
        };

        let machine = &mut self.world.hosts[host];
        let now = machine.clock.read(self.world.now);
        if let Some(agent) = &mut machine.node {
            agent.record_check(now, now, (SERVICE, 0), result, attempt);
            self.world.feed(host, Input::Tick);
        }
    }

    fn report_sockets(&mut self, host: usize) {
        let machine = &mut self.world.hosts[host];
        let now = machine.clock.read(self.world.now);
        if let Some(agent) = &mut machine.node {
            agent.record_sockets(now, SERVICE, Ok(SocketReading::default()));
            self.world.feed(host, Input::Tick);
        }
    }

    fn sample(&self, host: usize) -> Sample {
        let machine = &self.world.hosts[host];
        let now = machine.clock.read(self.world.now);
        let healths = machine.node.as_ref().map(|agent| agent.healths());

        let server = &self.servers[host];
        let slices = u64::from(self.world.accepted_slices(host).len());
        let per_minute =
            self.incident.requests_per_minute(self.now_ms) * slices / u64::from(SLICES);
        Sample {
            condition: server.condition,
            serves: slices > 0,
            is_healthy: healths.is_some_and(|it| it.unhealthy_reason(SERVICE).is_none()),
            is_held_down: healths.is_some_and(|it| it.held_down_until(SERVICE) > Some(now)),
            response_ms: server.response_ms(self.now_ms),
            has_growing_queue: server.falls_behind(per_minute),
        }
    }
}
