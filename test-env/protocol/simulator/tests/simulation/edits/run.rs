//! Plays a [`Case`], and stands in for the health checks and the real servers.

use onemac_config::{ClusterConfig, Role};
use onemac_core::attempt::{Attempt, Ending};
use onemac_core::report::Claims;
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;
use onemac_decisions::agent::Agent;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, RunKind};
use onemac_sim::scenarios::{at, node};
use onemac_sim::world::World;

use super::case::{Case, Edit, MAX_RESULT_DELAY_MS, NEW};

const STEP_MS: u64 = 10;
const CHECK_INTERVAL_MS: u64 = 200;
/// How long the cluster runs before the reloads, and after the last first result.
const SETTLING_MS: u64 = 3000;

/// What has happened since the first reload.
pub struct Run<'a> {
    case: &'a Case,
    world: World,
    claims_before: Vec<Claims>,
    /// When each host switched configs.
    switched_at_ms: Vec<Option<u64>>,
    hooks: Vec<Hook>,
    /// A host that acquired slices of the new service before its first result.
    pub early_gain: Option<usize>,
    /// When a slice of the new service was first unserved.
    pub outage_at_ms: Option<u64>,
    /// For how long a slice of `db` has been unserved.
    pub database_outage_ms: u64,
}

/// A change of role.
struct Hook {
    host: usize,
    service: String,
    role: Role,
    had_result: bool,
}

impl<'a> Run<'a> {
    /// Plays the case, and asserts that the world's invariants hold.
    pub fn complete(case: &'a Case) -> Self {
        let mut run = Run::start(case);
        let mut file = ClusterConfig::clone(&run.world.file(0).config);
        file.services = case.services_after();

        for ms in (0..MAX_RESULT_DELAY_MS + SETTLING_MS).step_by(STEP_MS as usize) {
            for (at_ms, fault) in &case.faults {
                if (ms..ms + STEP_MS).contains(at_ms) {
                    run.world.inject_fault(fault.clone());
                }
            }
            for host in (0..case.hosts).filter(|host| case.reload_at_ms[*host] == ms) {
                run.world.reload(host, &file, true);
            }

            run.advance();
            for host in 0..case.hosts {
                run.observe_host(host, ms, &file);
                run.report_results(host, ms);
            }
            run.observe_clients(ms);
            run.observe_database();
        }
        run
    }

    /// Returns the roles that a host has taken on in a service.
    pub fn roles(&self, host: usize, service: &str) -> Vec<Role> {
        let hooks = self.hooks.iter();
        hooks
            .filter(|hook| hook.host == host && hook.service == service)
            .map(|hook| hook.role)
            .collect()
    }

    /// Returns the hosts that have become active, each with whether it had a result by then.
    pub fn activations(&self, service: &str) -> impl Iterator<Item = (usize, bool)> {
        let hooks = self.hooks.iter();
        hooks
            .filter(move |hook| hook.service == service && hook.role == Role::Active)
            .map(|hook| (hook.host, hook.had_result))
    }

    fn start(case: &'a Case) -> Self {
        let config = case.config();
        let plan = Vec::from_iter(case.faults.iter().map(|(ms, it)| at(*ms, it.clone())));
        // These reloads may cost requests, as those of an admin run do.
        let with_edits = Config {
            kind: RunKind::Admin,
            ..config.clone()
        };
        let mut world = World::new(config, &[], Checks::new(&with_edits, &plan));
        world.edit_first_file(|file| file.services = case.services_before());
        for (host, machine) in world.hosts.iter_mut().enumerate() {
            machine.kernel.slow_ms = case.commit_ms[host];
            // These are the indexes of the services that have checks.
            machine.health_failures[..2].fill((!case.passes(host)).into());
        }

        let mut run = Run {
            case,
            world,
            claims_before: Vec::new(),
            switched_at_ms: vec![None; case.hosts],
            hooks: Vec::new(),
            early_gain: None,
            outage_at_ms: None,
            database_outage_ms: 0,
        };
        for ms in (0..2 * SETTLING_MS).step_by(STEP_MS as usize) {
            run.advance();
            (0..case.hosts).for_each(|host| run.report_results(host, ms));
        }

        for host in 0..case.hosts {
            run.world.hosts[host].role_changes.clear();
            run.claims_before.push(node(&run.world, host).own_claims());
        }
        run
    }

    fn advance(&mut self) {
        let outcome = self.world.run(self.world.now + STEP_MS * MS, |_| false);
        assert_eq!(outcome, Ok(false), "{:?}", self.case);
    }

    /// Returns the time at which a host gets the first results of its new config.
    fn first_result_ms(&self, host: usize) -> Option<u64> {
        Some(self.switched_at_ms[host]? + self.case.result_delay_ms[host])
    }

    fn observe_host(&mut self, host: usize, ms: u64, file: &ClusterConfig) {
        let inherits_result = self.case.edit == Edit::Rename;
        let had_result = inherits_result || self.first_result_ms(host).is_some_and(|at| at < ms);

        let machine = &mut self.world.hosts[host];
        for (service, role) in machine.role_changes.drain(..) {
            self.hooks.push(Hook {
                host,
                service,
                role,
                had_result,
            });
        }

        let Some(agent) = &machine.node else { return };
        if agent.configs().active().services == file.services {
            self.switched_at_ms[host].get_or_insert(ms);
        }

        if !had_result && let Some(source) = self.case.source() {
            let inherited = &self.claims_before[host][source];
            let claimed = agent.own_claims().remove(NEW).unwrap_or_default();
            if !claimed.difference(inherited).is_empty() {
                self.early_gain = Some(host);
            }
        }
    }

    fn observe_clients(&mut self, ms: u64) {
        let has_new_rules = |host: usize| {
            self.switched_at_ms[host].is_some()
                && !self.world.hosts[host].kernel.is_installing_config()
        };
        if self.case.source().is_none() || !(0..self.case.hosts).all(has_new_rules) {
            return;
        }

        let slices = self.world.config.slices_where(|service| service == NEW);
        let served = self.world.slices_served_by(|_| true);
        if !slices.minus(&served).is_empty() {
            self.outage_at_ms.get_or_insert(ms);
        }
    }

    fn observe_database(&mut self) {
        let slices = self.world.config.slices_where(|service| service == "db");
        let served = self.world.slices_served_by(|_| true);
        if !slices.minus(&served).is_empty() {
            self.database_outage_ms += STEP_MS;
        }
    }

    fn report_results(&mut self, host: usize, ms: u64) {
        if self.world.hosts[host].is_paused(self.world.now) {
            return;
        }

        let first_ms = self.first_result_ms(host).unwrap_or(0);
        let is_pending = ms < first_ms;
        if !is_pending && !(ms - first_ms).is_multiple_of(CHECK_INTERVAL_MS) {
            return;
        }

        let passes = self.case.passes(host);
        self.world.step(host, |agent, now| {
            for service in agent.configs().active().services.clone() {
                if service.backends.is_some() {
                    let failure = is_pending.then(|| Unhealthy::Pending.encode());
                    agent.set_forwarding_failure(now, service.name, failure);
                } else if !service.check.is_empty() && !is_pending {
                    record_check(agent, now, &service.name, passes);
                }
            }
        });
    }
}

fn record_check(agent: &mut Agent, now: Time, service: &str, passes: bool) {
    let (result, ending) = if passes {
        (Ok(()), Ending::Passed)
    } else {
        (Err("refused".into()), Ending::Failed)
    };
    let attempt = Attempt {
        ending,
        ..Attempt::default()
    };
    agent.record_check(now, now, (service, 0), result, attempt);
}
