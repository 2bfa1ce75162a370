//! Draws edits of the services, reloads them into a running cluster, and checks that no hook runs
//! without cause. The first results of the new checks arrive late, and in any order.

mod case;
mod run;

use onemac_config::Role::{Active, Stopped};
use onemac_sim::fault::{AdminCommand, Fault};

use self::case::{Case, Edit, NEW};
use self::run::Run;
use crate::links::seeds;

const CALM_SEEDS: u64 = 40;
const DISTURBED_SEEDS: u64 = 60;

#[test]
fn added_port_runs_no_hook() {
    check_edit(Edit::AddPort);
}

#[test]
fn removed_service_runs_only_its_stopped_hooks() {
    check_edit(Edit::Remove);
}

#[test]
fn added_service_waits_for_its_checks() {
    check_edit(Edit::Add);
}

#[test]
fn renamed_service_keeps_its_results() {
    check_edit(Edit::Rename);
}

#[test]
fn split_off_ports_stay_served() {
    check_edit(Edit::Split);
}

#[test]
fn added_real_servers_make_one_director_active() {
    check_edit(Edit::AddDirector);
}

#[test]
fn active_host_stays_when_its_service_gains_real_servers() {
    check_edit(Edit::AddRealServers);
}

/// The world's own invariants apply, and above all that two hosts are never active.
#[test]
fn fault_during_a_reload_promotes_no_second_host_and_no_replica() {
    for edit in Edit::ALL {
        for seed in seeds(DISTURBED_SEEDS) {
            let case = Case::draw(edit, seed).with_fault();
            let run = Run::complete(&case);

            for (host, _) in run.activations(NEW) {
                assert!(
                    case.passes(host) || !case.has_role_check,
                    "ns{host} was promoted although it is a replica: {case:?}"
                );
            }
        }
    }
}

/// The active host has no slices that could keep a peer out, so it must step down by itself.
#[test]
fn host_that_waits_for_its_slices_steps_down_before_its_successor_is_active() {
    let (host, ms) = (0, 3000);
    for fault in [
        Fault::Command {
            host,
            command: AdminCommand::Drain,
        },
        Fault::Leave { host },
        Fault::Unplug {
            host,
            ms,
            gossip_too: true,
        },
        Fault::NoRenewals { host, ms },
    ] {
        for (busy_host, at_ms) in [(0, 0), (1, 0), (1, 150)] {
            let case = Case::fault_before_agreement(busy_host, at_ms, fault.clone());
            let run = Run::complete(&case);

            let successor = run.activations("db").find(|(host, _)| *host == 1);
            assert!(successor.is_some(), "ns1 did not take over: {case:?}");
        }
    }
}

fn check_edit(edit: Edit) {
    for seed in seeds(CALM_SEEDS) {
        let case = Case::draw(edit, seed);
        let run = Run::complete(&case);

        check_old_services(&case, &run);
        if case.adds_active_standby_service() {
            check_new_active_host(&case, &run, NEW);
        }
        if case.adds_active_standby_service() && case.has_follower {
            check_new_active_host(&case, &run, case::FOLLOWER);
        }

        assert_eq!(run.early_gain, None, "clients before a result: {case:?}");
        if edit == Edit::AddPort && case.failing.is_empty() {
            // The active host waits for the other hosts, but not for a follower's slow check.
            assert!(
                run.database_outage_ms < case::MAX_RESULT_DELAY_MS / 2,
                "{case:?}"
            );
        }

        let is_last_resort = case.failing.len() == case.hosts && !case.has_role_check;
        if case.failing.is_empty() || is_last_resort {
            assert_eq!(run.outage_at_ms, None, "unserved clients: {case:?}");
        }
    }
}

fn check_old_services(case: &Case, run: &Run) {
    let is_database_removed = matches!(case.edit, Edit::Remove | Edit::Rename);
    let in_database = Vec::from_iter(is_database_removed.then_some(Stopped));

    for host in 0..case.hosts {
        assert_eq!(run.roles(host, "db"), in_database, "ns{host}: {case:?}");
        assert_eq!(run.roles(host, "default"), [], "ns{host}: {case:?}");
    }
}

fn check_new_active_host(case: &Case, run: &Run, service: &str) {
    let activations = Vec::from_iter(run.activations(service));
    let first_healthy = (0..case.hosts).find(|host| case.passes(*host));
    // A follower has no role check, so it is served as a last resort.
    if first_healthy.is_none() && case.has_role_check && service == NEW {
        assert_eq!(activations, [], "every host is a replica: {case:?}");
        return;
    }

    let [(host, had_result)] = activations[..] else {
        panic!("{service} has had the active hosts {activations:?}: {case:?}");
    };
    assert!(had_result, "ns{host} had no result yet: {case:?}");
    assert_eq!(run.roles(host, service).last(), Some(&Active), "{case:?}");
    if first_healthy.is_some() {
        assert_eq!(Some(host), first_healthy, "{case:?}");
    }
}
