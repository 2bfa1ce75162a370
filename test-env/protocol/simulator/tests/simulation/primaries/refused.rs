//! Starts hosts whose check is refused and has no result, in a service with `all_failed: silent`.

use onemac_config::CheckRole;
use onemac_core::attempt::Attempt;
use onemac_core::attempt::Ending::{Failed, Passed};
use onemac_core::node::Input;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::scenarios::{advance, node};

use super::cluster::{Cluster, DATABASE, SETTLING_MS, STEP_MS, Setup};

/// Long enough for every host to have had its turn, and for a healthy check to be repeated.
const OBSERVATION_MS: u64 = 15_000;

fn setups(hosts: usize) -> impl Iterator<Item = Setup> {
    (1..=4).map(move |seed| Setup {
        seed,
        hosts,
        preempt: seed > 2,
        role: None,
    })
}

/// Returns a cluster that has rebooted, and in which the checks of these hosts are refused.
fn rebooted(setup: Setup, refused: &[usize]) -> Cluster {
    let mut cluster = Cluster::start_silent(setup);
    for host in 0..setup.hosts {
        cluster.world.inject_fault(Fault::PowerCut { host });
        cluster.set_check(host, Passed);
        cluster.world.hosts[host].are_checks_refused = refused.contains(&host);
    }
    cluster.run(SETTLING_MS);

    for host in 0..setup.hosts {
        cluster.world.start(host, Incarnation::Later);
    }
    cluster
}

fn is_healthy(cluster: &Cluster, host: usize) -> bool {
    let member = || node(&cluster.world, host).as_member();
    cluster.is_running(host) && !member().unhealthy.contains(DATABASE)
}

/// Asserts that this host stays active, and that no other one reports itself as healthy.
#[track_caller]
fn assert_stays(cluster: &mut Cluster, active: Option<usize>) {
    for _ in 0..OBSERVATION_MS / STEP_MS {
        cluster.run(STEP_MS);
        assert_eq!(cluster.active(), active);
        for host in 0..cluster.world.hosts.len() {
            assert_eq!(is_healthy(cluster, host), active == Some(host), "ns{host}");
        }
    }
}

#[track_caller]
fn assert_settles(cluster: &mut Cluster, active: Option<usize>) {
    cluster.run(2 * SETTLING_MS);
    assert_stays(cluster, active);
}

#[test]
fn preferred_host_serves_if_the_check_is_refused_everywhere() {
    for setup in setups(2).chain(setups(3)) {
        assert_settles(&mut rebooted(setup, &[0, 1, 2]), Some(0));
    }
}

#[test]
fn refused_host_serves_only_while_the_check_fails_on_its_peer() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0]);
        for _ in 0..SETTLING_MS / STEP_MS {
            cluster.run(STEP_MS);
            assert!(!is_healthy(&cluster, 0), "{setup:?}");
        }
        assert_settles(&mut cluster, Some(1));

        for (ending, active) in [(Failed, 0), (Passed, 1)] {
            cluster.set_check(1, ending);
            assert_settles(&mut cluster, Some(active));
        }
    }
}

#[test]
fn examination_timeouts_end_a_waiver_only_until_the_next_refusal() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0]);
        cluster.set_check(1, Failed);
        assert_settles(&mut cluster, Some(0));

        cluster.world.step(0, |agent, now| {
            for _ in 0..u8::MAX {
                let timeout = Err("the command's files could not be read".into());
                agent.record_unexamined_check(now, now, (DATABASE, 0), timeout, Attempt::default());
            }
        });
        assert!(!is_healthy(&cluster, 0), "{setup:?}");

        assert_settles(&mut cluster, Some(0));
    }
}

#[test]
fn peer_takes_over_once_its_script_is_corrected() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0, 1]);
        assert_settles(&mut cluster, Some(0));

        cluster.world.hosts[1].are_checks_refused = false;
        assert_settles(&mut cluster, Some(1));
    }
}

#[test]
fn refused_host_replaces_one_that_is_down_or_drained() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0, 1]);
        assert_settles(&mut cluster, Some(0));

        cluster.world.inject_fault(Fault::PowerCut { host: 0 });
        assert_settles(&mut cluster, Some(1));

        cluster.world.start(0, Incarnation::Later);
        assert_stays(&mut cluster, Some(1));

        // The command would be refused beside an unhealthy peer, but a stored drain is not.
        let drain = Input::Drain { service: None };
        cluster.world.step(1, |agent, now| agent.handle(now, drain));
        assert_settles(&mut cluster, Some(0));
    }
}

#[test]
fn restart_and_correction_of_the_active_host_change_nothing() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0, 1]);
        assert_settles(&mut cluster, Some(0));

        cluster.world.inject_fault(Fault::Restart { host: 0 });
        cluster.run(STEP_MS);
        assert_stays(&mut cluster, Some(0));

        cluster.world.hosts[0].are_checks_refused = false;
        assert_stays(&mut cluster, Some(0));
    }
}

#[test]
fn paused_host_gives_way_to_the_one_that_has_replaced_it() {
    for setup in setups(2) {
        let mut cluster = rebooted(setup, &[0, 1]);
        assert_settles(&mut cluster, Some(0));

        cluster.world.inject_fault(Fault::Pause {
            host: 0,
            ms: SETTLING_MS,
            kernel_continues: true,
        });
        cluster.run(SETTLING_MS - STEP_MS);
        assert!(
            is_healthy(&cluster, 0) && is_healthy(&cluster, 1),
            "{setup:?}"
        );

        assert_settles(&mut cluster, Some(1));
    }
}

#[test]
fn refused_role_check_lets_no_host_serve() {
    for setup in setups(2) {
        let role = Some(CheckRole::Primary);
        let mut cluster = rebooted(Setup { role, ..setup }, &[0, 1]);

        // The invariants would expect a host with a working server to serve.
        (0..2).for_each(|host| cluster.set_check(host, Failed));
        advance(&mut cluster.world, OBSERVATION_MS);
        assert_eq!(cluster.active(), None, "{setup:?}");
    }
}
