//! Tests the extent of two known outages with a short lease. Both arise because a host sends at
//! most four router probes per second, whatever its timing.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Releases};
use onemac_sim::fault::Fault;
use onemac_sim::scenarios::{advance, at, config, converged_cluster, owned, violations};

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

/// A host needs three lost probes to suspect its own link, and may have spent two on starting.
#[test]
fn short_receive_fault_disrupts_the_peer_only_just_after_startup() {
    let config = pair_with_short_lease();
    let failed_runs = |start_ms| {
        let plan = [at(start_ms, Fault::CannotReceive { host: 0, ms: 207 })];
        violations(30, None, &plan, &config).len()
    };

    let just_after_startup = failed_runs(887);
    let later = failed_runs(887 + BUDGET_PERIOD_MS);
    assert!(
        just_after_startup > 0 && later == 0,
        "{just_after_startup} and {later} runs"
    );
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
