//! A cluster with a database, whose health checks the test controls.

use onemac_config::{AllFailed, CheckRole};
use onemac_core::attempt::{Attempt, Ending};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_decisions::agent::Agent;
use onemac_decisions::commands::AdminCommand;
use onemac_sim::check::Checks;
use onemac_sim::config::Releases;
use onemac_sim::fault::Fault;
use onemac_sim::files::HEALTH_CHECK_INTERVAL;
use onemac_sim::name::name;
use onemac_sim::scenarios::{advance, config};
use onemac_sim::world::World;

use crate::links::with_link_of_seed;

pub const DATABASE: &str = "database";
pub const FOLLOWER: &str = "default";
/// Long enough for any change to take effect.
pub const SETTLING_MS: u64 = 4000;
pub const STEP_MS: u64 = HEALTH_CHECK_INTERVAL.as_millis() as u64;

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub seed: u64,
    pub hosts: usize,
    pub preempt: bool,
    pub role: Option<CheckRole>,
}

pub struct Cluster {
    pub world: World,
}

impl Cluster {
    /// Starts a cluster in which ns0 is preferred, and only its check passes.
    pub fn start(setup: Setup) -> Self {
        let all_failed = match setup.role {
            Some(_) => AllFailed::Silent,
            None => AllFailed::Serve,
        };
        Self::start_with(setup, all_failed, None)
    }

    /// Like [`Self::start`], but the database has `all_failed: silent` even without a role check.
    pub fn start_silent(setup: Setup) -> Self {
        Self::start_with(setup, AllFailed::Silent, None)
    }

    /// Like [`Self::start_silent`], but the seed does not choose the releases.
    pub fn start_with_releases(setup: Setup, releases: Releases) -> Self {
        Self::start_with(setup, AllFailed::Silent, Some(releases))
    }

    fn start_with(setup: Setup, all_failed: AllFailed, releases: Option<Releases>) -> Self {
        let mut config = config(setup.hosts, Partition::Serve);
        config.seed = setup.seed;
        config.variants.releases = releases;
        config.local.has_checks = true;
        config.services[0].mode = Mode::Follows(DATABASE.into());
        let database = Service {
            name: DATABASE.into(),
            mode: Mode::Single {
                preempt: setup.preempt,
            },
            hosts: (0..setup.hosts).map(|host| (name(host), None)).collect(),
            serve_when_all_unhealthy: all_failed == AllFailed::Serve,
        };
        config.services.insert(0, database);

        let config = with_link_of_seed(config);
        let checks = Checks::new(&config, &[]);
        let mut world = World::new(config, &[], checks);
        world.edit_first_file(|file| {
            file.services[0].check[0].role = setup.role;
            file.hosts.iter_mut().for_each(|host| host.weight = 1);
        });

        let mut cluster = Cluster { world };
        (1..setup.hosts).for_each(|host| cluster.set_check(host, Ending::Failed));
        cluster.run(SETTLING_MS);
        assert_eq!(cluster.active(), Some(0), "{setup:?}");
        cluster
    }

    pub fn set_check(&mut self, host: usize, ending: Ending) {
        self.world.hosts[host].health_failures[0] = (ending != Ending::Passed).into();
    }

    pub fn passes(&self, host: usize) -> bool {
        self.world.hosts[host].health_failures[0] == 0
    }

    pub fn is_running(&self, host: usize) -> bool {
        self.world.hosts[host].node.is_some()
    }

    pub fn agent(&self, host: usize) -> &Agent {
        self.world.hosts[host]
            .node
            .as_ref()
            .expect("its agent runs")
    }

    pub fn cut_power(&mut self, host: usize) {
        self.world.inject_fault(Fault::PowerCut { host });
    }

    pub fn is_drained(&self, host: usize) -> bool {
        let agent = self.world.hosts[host].node.as_ref();
        agent.is_some_and(|agent| agent.as_member().drained.contains(DATABASE))
    }

    /// Returns the running host whose kernel accepts the database's clients.
    pub fn active(&self) -> Option<usize> {
        (0..self.world.hosts.len())
            .find(|&host| self.is_running(host) && self.world.accepted_slices(host).contains(0))
    }

    /// Returns whether a host claims clients of the service that follows the database.
    pub fn serves_follower(&self, host: usize) -> bool {
        let agent = self.world.hosts[host].node.as_ref();
        let claims = agent.map(|agent| agent.own_claims()).unwrap_or_default();
        claims
            .get(FOLLOWER)
            .is_some_and(|slices| !slices.is_empty())
    }

    pub fn command(&mut self, host: usize, command: AdminCommand) {
        if self.is_running(host) {
            self.world
                .step(host, |agent, now| agent.submit_command(now, None, command));
        }
    }

    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(STEP_MS) {
            (0..self.world.hosts.len()).for_each(|host| self.report_failure(host));
            advance(&mut self.world, STEP_MS);
        }
    }

    /// The world checks a healthy service only now and then, which would delay every failover.
    fn report_failure(&mut self, host: usize) {
        if self.passes(host) || !self.is_running(host) {
            return;
        }

        let attempt = Attempt {
            ending: Ending::Failed,
            ..Attempt::default()
        };
        self.world.step(host, |agent, now| {
            agent.record_check(now, now, (DATABASE, 0), Err("refused".into()), attempt);
        });
    }
}

pub fn lift_bar() -> AdminCommand {
    AdminCommand::LiftBar {
        service: DATABASE.into(),
    }
}
