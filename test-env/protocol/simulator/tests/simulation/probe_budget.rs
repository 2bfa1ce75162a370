//! Tests the extent of two known outages with a short lease. Both arise because a host sends at
//! most four router probes per second, whatever its timing.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Releases};
use onemac_sim::fault::Fault;
use onemac_sim::run::run;
use onemac_sim::scenarios::{advance, at, config, converged_cluster, owned, violations};
use onemac_sim::world::{NoopObserver, Severity, World};

/// The period to which the limit applies.
const BUDGET_PERIOD_MS: u64 = 1000;

fn pair_with_short_lease() -> Config {
    let mut config = config(2, Partition::Serve).with_releases(Releases::Current);
    config.timing.heartbeat = Duration::from_millis(50);
    config.timing.lease = Duration::from_millis(250);
    config.is_dual_stack = false;
    config.fault_phase_ms = 4000;
    config
}

/// Returns whether the hosts send only their regular router probes in the period before `end_ms`.
fn has_spare_probes(config: &Config, end_ms: u64) -> bool {
    let mut world = World::new(config.clone(), &[], NoopObserver);
    advance(&mut world, end_ms - BUDGET_PERIOD_MS);

    let before = world.counts.router_probes;
    advance(&mut world, BUDGET_PERIOD_MS);
    world.counts.router_probes - before <= config.hosts as u64
}

/// A host needs three lost probes to suspect its own link, and may have spent two on starting, or
/// on a late heartbeat.
#[test]
fn short_receive_fault_disrupts_the_peer_only_while_probes_are_spent() {
    const RUNS: u64 = 30;
    let config = pair_with_short_lease();
    let plan = |start_ms| [at(start_ms, Fault::CannotReceive { host: 0, ms: 207 })];

    let just_after_startup_ms = 887;
    assert_ne!(
        violations(RUNS, None, &plan(just_after_startup_ms), &config),
        []
    );

    let later_ms = just_after_startup_ms + BUDGET_PERIOD_MS;
    let configs = (0..RUNS).map(|seed| Config {
        seed,
        ..config.clone()
    });
    let (quiet, busy): (Vec<_>, Vec<_>) =
        configs.partition(|config| has_spare_probes(config, later_ms));
    assert!(quiet.len() > busy.len(), "{} quiet runs", quiet.len());

    for config in busy {
        let violation = run(&config, &plan(later_ms), false).violation;
        let is_at_most_a_disruption = violation
            .as_ref()
            .is_none_or(|it| it.severity == Severity::Disruption);
        assert!(
            is_at_most_a_disruption,
            "seed {}: {violation:?}",
            config.seed
        );
    }

    for config in quiet {
        let violation = run(&config, &plan(later_ms), false).violation;
        assert_eq!(violation, None, "seed {}", config.seed);
    }
}

/// The survivor spends its probes on detecting the failure, and needs more to trust the router
/// again.
#[test]
fn brief_router_outage_delays_a_failover_by_at_most_one_budget_period() {
    for seed in 0..10 {
        let config = Config {
            seed,
            ..pair_with_short_lease()
        };
        let mut world = converged_cluster(&config);
        // The ordinary bound does not cover this, so the test applies its own.
        world.has_unmodelled_machines = true;
        advance(&mut world, seed * 100);

        world.inject_fault(Fault::PowerCut { host: 1 });
        world.inject_fault(Fault::RouterDown { ms: 250 });
        advance(&mut world, 250);

        let deadline = world.now + config.recovery_bound() + BUDGET_PERIOD_MS * MS;
        let has_taken_over = world.run(deadline, |world| owned(world) == [16, 0]);
        assert_eq!(has_taken_over, Ok(true), "seed {seed}");
    }
}
