//! Runs with a service for each VIP, in which the hosts restart one at a time. Each VIP must be
//! received by the active host of its service.

use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};

use super::{RelayMode, Run, Scenario, VIPS};
use crate::clock::MS;
use crate::config::Config;
use crate::fault::Fault;
use crate::name::name;
use crate::rng::{SimRng, stream};
use crate::scenarios;
use crate::world::{Severity, Violation, World};

/// Executes the run for a seed. In half of the runs, a host is down during the restarts.
pub fn run(seed: u64) -> Result<(), Violation> {
    let mut rng = SimRng::new(seed, stream::RELAY_RUN);
    let hosts = rng.pick(&[2, 2, 3, 4]);
    let services = ["first", "second", "default"];
    let config = Config {
        seed,
        relay: Some(RelayMode {
            has_service_per_vip: true,
            ..RelayMode::default()
        }),
        services: services.map(|it| service(it, hosts, &mut rng)).into(),
        reads_together: rng.chance(800),
        ..scenarios::config(hosts, Partition::Serve)
    };

    let mut rollout = Rollout {
        run: Run::new(config),
        rng,
    };
    rollout.start()?;
    rollout.restart_all_hosts()?;
    rollout.restart_one_agent()
}

/// Returns an active/standby service that prefers a random host.
fn service(service_name: &str, hosts: usize, rng: &mut SimRng) -> Service {
    let preferred = rng.index(hosts);
    let order = (0..hosts).map(|place| (name((preferred + place) % hosts), None));
    Service {
        mode: Mode::Single { preempt: true },
        hosts: order.collect(),
        ..Service::shared(service_name)
    }
}

struct Rollout {
    run: Run,
    rng: SimRng,
}

impl Rollout {
    fn start(&mut self) -> Result<(), Violation> {
        self.run.form_cluster()?;
        self.run.ignore_announcements(0);
        self.check_receivers()
    }

    fn restart_all_hosts(&mut self) -> Result<(), Violation> {
        let mut order: Vec<usize> = (0..self.run.world.hosts.len()).collect();
        let first = self.rng.index(order.len());
        order.rotate_left(first);

        let absent = order.pop_if(|_| self.rng.chance(500));
        if let Some(host) = absent {
            self.run.checker.is_planned = false;
            self.run.world.inject_fault(Fault::PowerCut { host });
            self.check_receivers()?;
        }

        for host in order {
            self.restart(host)?;
        }

        if let Some(host) = absent {
            self.run.world.inject_fault(Fault::boot(host));
            self.check_receivers()?;
            self.restart(host)?;
        }
        Ok(())
    }

    fn restart(&mut self, host: usize) -> Result<(), Violation> {
        self.run.checker.is_planned = true;
        let has_peer = running_hosts(&self.run.world).count() > 1;
        if has_peer && self.rng.chance(300) {
            self.run.play(Scenario::Stop, host)?;
        } else {
            self.run.world.inject_fault(Fault::Restart { host });
        }
        self.check_receivers()
    }

    /// A new agent has not heard its peers yet, which must not move a VIP.
    fn restart_one_agent(&mut self) -> Result<(), Violation> {
        let host = self.rng.index(self.run.world.hosts.len());
        self.run.play(Scenario::Restart, host)?;
        self.check_receivers()?;
        self.run.checker.receivers = None;
        Ok(())
    }

    /// Lets the cluster settle, and checks that only the expected host answers for each VIP.
    fn check_receivers(&mut self) -> Result<(), Violation> {
        self.run.advance(2000 * MS, |_, _| false)?;
        self.run.settle(|_| true)?;
        self.run.advance(1000 * MS, |_, _| false)?;

        let world = &self.run.world;
        for (vip, address) in VIPS.iter().enumerate() {
            let expected = active_host(world, vip);
            let answering = world.answering_hosts(*address);
            let used = world.neighbours.next_hop(*address);

            if answering != expected.as_slice() || used != expected {
                let text = format!(
                    "{address} belongs on {expected:?}, but {answering:?} answer and the router \
                     uses {used:?}"
                );
                return Err(world.violation(Severity::Disruption, "one receiver", text));
            }
        }
        Ok(())
    }
}

fn running_hosts(world: &World) -> impl Iterator<Item = usize> {
    (0..world.hosts.len()).filter(|host| world.hosts[*host].node.is_some())
}

/// Returns the host that serves the service with this index.
fn active_host(world: &World, service: usize) -> Option<usize> {
    let slice = world.config.slices_of(service).start;
    running_hosts(world).find(|host| world.accepted_slices(*host).contains(slice))
}
