//! Connects model servers to simulated agents. A host's load follows from the slices that it
//! accepts, so a host that drops out adds to the load of the others.

use std::collections::BTreeMap;

use onemac_config::{Check, CheckKind, Service};
use onemac_core::attempt::Ending;
use onemac_core::node::{Input, Partition};
use onemac_decisions::overload::HostLoads;
use onemac_sim::check::Checks;
use onemac_sim::config::Config;
use onemac_sim::name::name;
use onemac_sim::rng::SimRng;
use onemac_sim::scenarios::{advance, config, owned};
use onemac_sim::world::World;

use super::server::{CAPACITY, Excess, Second, Server};

pub const CHECK: &Check = &Check::new(CheckKind::Tcp);
pub const FALL: u64 = CHECK.fall as u64;
pub const RISE: u64 = CHECK.rise as u64;

pub const SERVICE: &str = "default";
pub const SLICES: u32 = 64;
/// The agents publish their packet rates this often.
const TRAFFIC_SECONDS: u64 = 10;

pub struct Site {
    pub world: World,
    pub servers: Vec<Server>,
    /// Requests per second in each slice.
    pub demand: Vec<u64>,
    second: u64,
    /// Each host's requests in the current interval, and in the previous one.
    traffic: BTreeMap<String, u64>,
    published_traffic: BTreeMap<String, u64>,
}

/// What has happened during a run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub failed_percent: f64,
    /// The seconds of the run in which a host has lost all of its slices.
    pub departures: Vec<u64>,
    /// For how long the hosts had no slices, in total.
    pub seconds_out: u64,
}

impl Site {
    pub fn start(hosts: usize, excess: Excess) -> Self {
        Self::with_service(hosts, excess, |_| {})
    }

    pub fn with_service(hosts: usize, excess: Excess, edit: impl FnOnce(&mut Service)) -> Self {
        Self::with_config(Self::config(hosts), excess, edit)
    }

    pub fn config(hosts: usize) -> Config {
        Config {
            slices: SLICES,
            ..config(hosts, Partition::Serve)
        }
    }

    pub fn with_config(config: Config, excess: Excess, edit: impl FnOnce(&mut Service)) -> Self {
        let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
        world.edit_first_file(|file| {
            file.services[0].check = vec![CHECK.clone()];
            edit(&mut file.services[0]);
        });

        let server = |host| Server::new(excess, SimRng::new(config.seed, host));
        let mut site = Site {
            world,
            servers: (0..config.hosts as u64).map(server).collect(),
            demand: vec![0; SLICES as usize],
            second: 0,
            traffic: BTreeMap::new(),
            published_traffic: BTreeMap::new(),
        };
        site.run(8);
        assert!(site.all_serve());
        site
    }

    /// Sets the load in percent of the normal capacity.
    pub fn set_load(&mut self, percent: u64) {
        let all: Vec<u32> = (0..SLICES).collect();
        self.set_load_of(&all, percent);
    }

    pub fn set_load_of(&mut self, slices: &[u32], percent: u64) {
        let total = self.servers.len() as u64 * CAPACITY * percent / 100;
        for &slice in slices {
            self.demand[slice as usize] = total / u64::from(SLICES);
        }
    }

    pub fn slices_of(&self, host: usize) -> Vec<u32> {
        let accepted = self.world.accepted_slices(host);
        (0..SLICES)
            .filter(|slice| accepted.contains(*slice))
            .collect()
    }

    pub fn serves(&self, host: usize) -> bool {
        owned(&self.world)[host] > 0
    }

    pub fn is_healthy(&self, host: usize) -> bool {
        let agent = self.world.hosts[host]
            .node
            .as_ref()
            .expect("the agent runs");
        agent.healths().unhealthy_reason(SERVICE).is_none()
    }

    pub fn all_serve(&self) -> bool {
        !owned(&self.world).contains(&0)
    }

    /// Returns what the first host's status is made from.
    pub fn loads(&self) -> &HostLoads {
        let agent = self.world.hosts[0].node.as_ref().expect("the agent runs");
        &agent
            .overloads()
            .get(SERVICE)
            .expect("the service exists")
            .hosts
    }

    pub fn run(&mut self, seconds: u64) -> Outcome {
        let mut outcome = Outcome::default();
        let mut failed = 0;
        for second in 0..seconds {
            let before = owned(&self.world);
            failed += self.run_one_second();

            for (had, has) in before.into_iter().zip(owned(&self.world)) {
                outcome.seconds_out += u64::from(has == 0);
                if had > 0 && has == 0 {
                    outcome.departures.push(second);
                }
            }
        }

        let sent = self.demand.iter().sum::<u64>() * seconds;
        outcome.failed_percent = 100.0 * failed as f64 / sent.max(1) as f64;
        println!(
            "after {} s: {:?}, {outcome:.1?}",
            self.second,
            owned(&self.world)
        );
        outcome
    }

    /// Returns the number of failed requests. The hosts measure at different moments, since
    /// `all_failed` would hide simultaneous failures.
    fn run_one_second(&mut self) -> u64 {
        self.second += 1;
        if self.second.is_multiple_of(TRAFFIC_SECONDS) {
            self.published_traffic = std::mem::take(&mut self.traffic);
        }

        let hosts = self.servers.len();
        let offered: Vec<u64> = (0..hosts).map(|host| self.requests_of(host)).collect();
        let mut failed = 0;
        for (host, requests) in offered.into_iter().enumerate() {
            *self.traffic.entry(name(host)).or_default() += requests;

            let second = self.servers[host].serve(requests);
            failed += second.failed;
            self.report(host, &second);
            advance(&mut self.world, 1000_u64.div_ceil(hosts as u64));
        }
        failed
    }

    fn requests_of(&self, host: usize) -> u64 {
        let slices = self.slices_of(host).into_iter();
        slices.map(|slice| self.demand[slice as usize]).sum()
    }

    fn report(&mut self, host: usize, second: &Second) {
        let result = match second.attempt.ending {
            Ending::Passed => Ok(()),
            ending => Err(format!("{ending:?}")),
        };

        let machine = &mut self.world.hosts[host];
        let now = machine.clock.read(self.world.now);
        let Some(agent) = &mut machine.node else {
            return;
        };
        agent.record_sockets(now, SERVICE, Ok(second.sockets));
        agent.record_traffic(|host, _| {
            Some((self.published_traffic.get(host)? / TRAFFIC_SECONDS) as f64)
        });
        agent.record_check(now, now, (SERVICE, 0), result, second.attempt);
        self.world.feed(host, Input::Tick);
    }
}
