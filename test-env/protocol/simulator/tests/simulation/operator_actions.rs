//! Restarts, reloads, stops and drains, none of which may disrupt a host.

use onemac_core::node::Partition;
use onemac_sim::config::{Config, RunKind};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, PlannedFault};
use onemac_sim::scenarios::{at, config};

use crate::fault_isolation::{BOTH, assert_no_violations};

#[test]
fn restart_preserves_incarnation() {
    for policy in BOTH {
        assert_no_violations(
            50,
            &[at(4000, Fault::Restart { host: 1 })],
            &config(3, policy),
        );
    }
}

#[test]
fn rolling_restart_preserves_all_incarnations() {
    let plan: Vec<PlannedFault> = (0..5)
        .map(|host| at(4000 + 500 * host as u64, Fault::Restart { host }))
        .collect();
    for policy in BOTH {
        assert_no_violations(20, &plan, &config(5, policy));
    }
}

#[test]
fn reload_causes_no_disruption() {
    for gap_ms in [0, 1, 5, 300] {
        let stage = |host: usize| {
            at(
                4000 + gap_ms * host as u64,
                Fault::Stage { host, config: 1 },
            )
        };
        let plan: Vec<PlannedFault> = (0..6).map(stage).collect();
        for policy in BOTH {
            assert_no_violations(30, &plan, &config(6, policy));
        }
    }
}

/// Host ns0 has staged the next configuration and is waiting for the others. Host ns1 receives it
/// right after starting, before any report, so it switches on its own and waits until the others
/// have it too.
#[test]
fn newly_started_host_does_not_trigger_config_switch() {
    let stage = |ms, host| at(ms, Fault::Stage { host, config: 1 });
    let start = Fault::Start {
        host: 1,
        incarnation: Incarnation::Later,
    };
    let mut plan = vec![
        at(3000, Fault::Leave { host: 1 }),
        stage(5000, 0),
        at(5100, start),
        stage(5102, 1),
    ];
    plan.extend((2..6).map(|host| stage(7000, host)));
    for policy in BOTH {
        assert_no_violations(
            50,
            &plan,
            &Config {
                kind: RunKind::Operator,
                ..config(6, policy)
            },
        );
    }
}

/// Cases that would lose quorum are not tested, because the operator is warned beforehand and
/// accepts the outage.
#[test]
fn graceful_leave_does_not_disrupt_peers() {
    for (policy, hosts) in [
        (Partition::Serve, 2),
        (Partition::Serve, 3),
        (Partition::Majority, 3),
    ] {
        for host in 0..hosts {
            assert_no_violations(
                20,
                &[at(4000, Fault::Leave { host })],
                &config(hosts, policy),
            );
        }
    }
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn drains_and_weight_changes_cause_no_disruption() {
    let command = |ms, host, command| at(ms, Fault::Command { host, command });
    let plan = [
        command(4000, 1, AdminCommand::Drain),
        command(4300, 2, AdminCommand::Weight(3)),
        command(5000, 1, AdminCommand::Resume),
        command(5010, 2, AdminCommand::Weight(0)),
        command(6000, 2, AdminCommand::Weight(1)),
    ];
    for policy in BOTH {
        assert_no_violations(50, &plan, &config(4, policy));
    }
}
