//! Runs health checks against servers with a limited capacity. A host's load follows from the
//! slices that it accepts, so a host that drops out overloads the others more.

use onemac_config::{Check, CheckKind};
use onemac_core::attempt::{Activity, Attempt, Ending, SEVERAL};
use onemac_core::node::{Input, Partition};
use onemac_decisions::overload::{SocketReading, WARNING_READINGS};
use onemac_sim::check::Checks;
use onemac_sim::scenarios::{advance, config, owned};
use onemac_sim::world::World;

const CHECK: Check = Check::new(CheckKind::Tcp);
/// Requests per second that each server can answer.
const CAPACITY: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Server {
    Running,
    Hung,
    Stopped,
}

struct Site {
    world: World,
    servers: [Server; 2],
    /// Requests per second in each of the 16 slices.
    slice_rate: u64,
}

impl Site {
    fn start() -> Self {
        let config = config(2, Partition::Serve);
        let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
        world.edit_first_file(|file| file.services[0].check = vec![CHECK]);

        let mut site = Site {
            world,
            servers: [Server::Running; 2],
            slice_rate: 0,
        };
        assert_eq!(site.run(8), [8, 8]);
        site
    }

    /// Sets the load in percent of the total capacity.
    fn set_load(&mut self, percent: u64) {
        self.slice_rate = 2 * CAPACITY * percent / 100 / 16;
    }

    /// Returns the number of slices that each host has in the end.
    fn run(&mut self, seconds: u8) -> Vec<u32> {
        for _ in 0..seconds {
            for host in 0..self.servers.len() {
                self.measure(host);
            }
            advance(&mut self.world, 1000);
        }
        owned(&self.world)
    }

    fn measure(&mut self, host: usize) {
        let requests = u64::from(owned(&self.world)[host]) * self.slice_rate;
        let attempt = attempt(self.servers[host], requests);
        let result = match attempt.ending {
            Ending::Passed => Ok(()),
            ending => Err(format!("{ending:?}")),
        };
        let reading = SocketReading {
            dropped: requests.saturating_sub(CAPACITY),
            accepted: Some(requests),
            has_listen_overflow: false,
        };

        let machine = &mut self.world.hosts[host];
        let now = machine.clock.read(self.world.now);
        if let Some(agent) = &mut machine.node {
            agent.record_sockets(now, "default", Ok(reading));
            agent.record_check(now, now, ("default", 0), result, attempt);
            self.world.feed(host, Input::Tick);
        }
    }

    /// Returns how many hosts the first one shows as overloaded, and as having room.
    fn warning(&self) -> [usize; 2] {
        let agent = self.world.hosts[0].node.as_ref().expect("the agent runs");
        let state = agent.overloads.get("default").expect("the service exists");
        [
            state.overloaded_hosts().len(),
            state.hosts_with_room().len(),
        ]
    }
}

fn attempt(server: Server, requests: u64) -> Attempt {
    let ending = match server {
        Server::Running if requests <= CAPACITY => Ending::Passed,
        Server::Running | Server::Hung => Ending::TimedOut,
        Server::Stopped => Ending::Refused,
    };
    let activity = Activity {
        replies: if server == Server::Running {
            SEVERAL
        } else {
            0
        },
        connections: None,
        has_backlog: ending == Ending::TimedOut,
    };
    Attempt {
        ending,
        activity,
        retry_passed_after: None,
    }
}

#[test]
fn surge_is_reported_and_moves_nothing() {
    let mut site = Site::start();
    let moves = site.world.counts.moves;

    // One host is a check ahead, since `all_failed` would hide two simultaneous failures.
    site.set_load(300);
    site.measure(0);
    site.run(30);
    assert_eq!(site.warning(), [2, 0]);

    site.set_load(60);
    site.run(WARNING_READINGS + 1);
    assert_eq!(site.warning(), [0, 2]);
    assert_eq!(site.world.counts.moves, moves);
}

#[test]
fn hold_down_ends_only_after_timeouts_in_an_overloaded_cluster() {
    for (fault, load, expected) in [
        (Server::Hung, 300, [8, 8]),
        (Server::Hung, 30, [16, 0]),
        (Server::Stopped, 300, [16, 0]),
    ] {
        let mut site = Site::start();
        site.set_load(load);
        site.run(WARNING_READINGS + 1);

        site.servers[1] = fault;
        assert_eq!(site.run(CHECK.fall), [16, 0]);

        site.servers[1] = Server::Running;
        assert_eq!(site.run(CHECK.rise), expected, "at {load} %");
    }
}
