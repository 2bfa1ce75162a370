//! Takeovers while the hosts have different configs. A host with another config holds no slices, but
//! its acknowledgements may support the lease of a host that the successor does not hear.

use onemac_core::node::{Mutation, Partition};
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault, PlannedFault};
use onemac_sim::scenarios::{at, config, cut, no_datagrams, violations};
use onemac_sim::world::Severity;

const SEEDS: u64 = 20;

/// Adds the faults to a three-host cluster in which ns2 is drained but keeps its connections, and no
/// host relays reports. Asserts that this is safe, but only because of the rule.
fn assert_needs_voting_quorum(partition: Partition, faults: &[PlannedFault]) {
    let config = Config {
        connections_end: 0,
        ..config(3, partition)
    };

    let command = AdminCommand::Drain;
    let mut plan = vec![at(3000, Fault::Command { host: 2, command })];
    plan.extend(no_datagrams(3));
    plan.extend_from_slice(faults);

    assert_eq!(violations(SEEDS, None, &plan, &config), []);

    let without_rule = violations(SEEDS, Some(Mutation::OtherConfigsCount), &plan, &config);
    let is_unsafe = without_rule
        .iter()
        .any(|it| it.severity == Severity::Safety);
    assert!(is_unsafe, "the scenario is safe without the rule");
}

/// ns0 hears no peer, declares both down, and switches to a config that only it has. ns2 yields to
/// it, and is heard again before the kernel of ns1 has released its slices.
#[test]
fn host_with_another_config_does_not_shorten_the_notice_of_a_takeover() {
    let faults = [
        at(4000, cut(&[1], &[0], 3000)),
        at(4000, cut(&[2], &[0], 820)),
        at(4100, Fault::Stage { host: 0, config: 2 }),
        at(4700, Fault::KernelStuck { host: 1, ms: 600 }),
    ];
    assert_needs_voting_quorum(Partition::Serve, &faults);
}

/// ns0 and ns1 cannot hear each other, and each has its lease from ns2. ns0 switches to a config that
/// ns2 has replaced by the time it learns of that. Then ns2 begins to leave.
#[test]
fn host_with_another_config_completes_no_quorum() {
    let faults = [
        at(4000, cut(&[0], &[1], 4000)),
        at(4000, cut(&[1], &[0], 4000)),
        at(5400, Fault::Stage { host: 0, config: 2 }),
        at(5500, cut(&[0], &[2], 150)),
        at(5510, Fault::Stage { host: 2, config: 2 }),
        at(5620, Fault::Stage { host: 2, config: 1 }),
        at(6000, Fault::Leave { host: 2 }),
    ];
    assert_needs_voting_quorum(Partition::Majority, &faults);
}
