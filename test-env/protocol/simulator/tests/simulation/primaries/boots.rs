//! Boots hosts of a database, of which only the last active one may resume by itself.

use onemac_config::{CheckRole, ClusterConfig};
use onemac_core::attempt::Ending::{Failed, Passed};
use onemac_core::report::{HostState, PREVIOUS_PROTOCOL};
use onemac_sim::config::Releases;
use onemac_sim::fault::{Fault, Incarnation};

use super::cluster::{Cluster, DATABASE, SETTLING_MS, STEP_MS, Setup, lift_bar};
use super::{BAR_MS, PAIR};
use crate::links::seeds;

/// Returns a pair that is off. ns0 has failed first, ns1 has replaced it, and both servers will start
/// as primaries.
fn blackout_after_failover(setup: Setup) -> Cluster {
    let mut cluster = Cluster::start(setup);
    cluster.cut_power(0);
    cluster.set_check(1, Passed);
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(1));

    cluster.cut_power(1);
    cluster.run(SETTLING_MS);
    cluster
}

fn boot(cluster: &mut Cluster, host: usize) {
    cluster.world.start(host, Incarnation::Later);
    cluster.run(SETTLING_MS);
}

fn reload(cluster: &mut Cluster, host: usize, edit: impl Fn(&mut ClusterConfig)) {
    let mut file = ClusterConfig::clone(&cluster.world.file(0).config);
    edit(&mut file);

    let force = true;
    cluster.world.reload(host, &file, force);
}

fn rename(file: &mut ClusterConfig) {
    file.services[0].name = "renamed".into();
    file.services[1].follows = Some("renamed".into());
}

#[test]
fn promoted_host_resumes_in_either_order_of_booting() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut cluster = blackout_after_failover(PAIR);
        boot(&mut cluster, first);
        assert_eq!(cluster.active(), None);
        assert!(!cluster.serves_follower(first));

        boot(&mut cluster, second);
        assert_eq!(cluster.active(), Some(1), "ns{first} booted first");
    }
}

#[test]
fn slow_recovery_of_the_last_active_host_releases_no_other() {
    let mut cluster = blackout_after_failover(PAIR);
    cluster.set_check(1, Failed);
    boot(&mut cluster, 0);
    boot(&mut cluster, 1);
    cluster.run(BAR_MS);
    assert_eq!(cluster.active(), None);

    cluster.set_check(1, Passed);
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(1));
}

#[test]
fn wait_outlasts_the_agent_and_so_does_its_end() {
    let mut cluster = blackout_after_failover(PAIR);
    boot(&mut cluster, 0);

    for expected in [None, Some(0)] {
        for incarnation in [Incarnation::Same, Incarnation::Later] {
            cluster.world.kill(0);
            cluster.world.start(0, incarnation);
            cluster.run(SETTLING_MS);
            assert_eq!(cluster.active(), expected, "{incarnation:?}");
        }

        cluster.command(0, lift_bar());
        cluster.run(SETTLING_MS);
    }
}

#[test]
fn primary_reboots_beside_its_running_replica() {
    let mut cluster = Cluster::start(PAIR);
    cluster.cut_power(0);
    cluster.run(SETTLING_MS);

    boot(&mut cluster, 0);
    assert_eq!(cluster.active(), Some(0));
}

#[test]
fn peers_can_tell_a_wait_from_a_bar() {
    let mut cluster = blackout_after_failover(PAIR);
    boot(&mut cluster, 1);
    boot(&mut cluster, 0);

    for host in 0..2 {
        let agent = cluster.agent(host);
        assert_eq!(agent.awaited_hosts_of("ns0", DATABASE), ["ns1"]);
        assert!(agent.second_primaries("ns0").is_empty());
    }

    cluster.run(BAR_MS);
    for host in 0..2 {
        assert_eq!(cluster.agent(host).second_primaries("ns0"), [DATABASE]);
    }
}

#[test]
fn managed_host_does_not_wait() {
    let role = Some(CheckRole::Managed);
    let mut cluster = blackout_after_failover(Setup { role, ..PAIR });
    boot(&mut cluster, 0);
    assert_eq!(cluster.active(), Some(0));
}

#[test]
fn reload_to_a_managed_role_ends_the_wait() {
    let mut cluster = blackout_after_failover(PAIR);
    boot(&mut cluster, 0);

    reload(&mut cluster, 0, |file| {
        file.services[0].check[0].role = Some(CheckRole::Managed);
    });
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(0));
}

#[test]
fn record_and_wait_follow_a_renamed_service() {
    let mut cluster = blackout_after_failover(PAIR);
    boot(&mut cluster, 0);

    reload(&mut cluster, 0, rename);
    cluster.run(SETTLING_MS / 4);
    let agent = cluster.agent(0);
    assert_eq!(agent.awaited_hosts_of("ns0", "renamed"), ["ns1"]);
    assert!(agent.own_claims().values().all(|slices| slices.is_empty()));
}

#[test]
fn record_follows_a_service_that_was_renamed_while_the_host_was_off() {
    let mut cluster = blackout_after_failover(PAIR);
    let records = &mut cluster.world.hosts[0].last_active;
    let record = records.remove(DATABASE).unwrap();
    records.insert("former".into(), record);

    boot(&mut cluster, 0);
    assert_eq!(cluster.active(), None);
}

#[test]
fn stopped_primary_does_not_outbid_its_successor() {
    // The seed chooses the link mode. In relay mode, the agent of a host that has left runs on.
    for seed in seeds(2) {
        let setup = Setup { seed, ..PAIR };
        let mut cluster = Cluster::start_with_releases(setup, Releases::Current);
        cluster.world.inject_fault(Fault::Leave { host: 0 });
        while cluster.is_running(0) && cluster.agent(0).state() != HostState::Left {
            cluster.run(STEP_MS);
        }
        cluster.set_check(1, Passed);
        cluster.run(SETTLING_MS);

        (0..2).for_each(|host| cluster.cut_power(host));
        cluster.run(SETTLING_MS);
        (0..2).for_each(|host| boot(&mut cluster, host));
        assert_eq!(cluster.active(), Some(1), "{setup:?}");
    }
}

#[test]
fn host_waits_only_while_no_host_of_the_previous_release_runs() {
    let releases = Releases::Hosts(1 << 1, PREVIOUS_PROTOCOL);
    let mut cluster = Cluster::start_with_releases(PAIR, releases);
    (0..2).for_each(|host| cluster.cut_power(host));
    cluster.run(SETTLING_MS);

    boot(&mut cluster, 0);
    assert_eq!(cluster.active(), None);

    boot(&mut cluster, 1);
    assert_eq!(cluster.active(), Some(0));

    cluster.world.inject_fault(Fault::Restart { host: 0 });
    cluster.cut_power(1);
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(0));
}
