//! The order of two hosts' role hooks when a service moves.

use onemac_config::ClusterConfig;
use onemac_config::Role::{self, Active, Standby, Stopped};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_decisions::agent::HOOK_WAIT_MARGIN;
use onemac_decisions::defect::Defect;
use onemac_sim::clock::{MS, SimTime, nanos};
use onemac_sim::config::{Config, Releases, RunKind, ServiceChange};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, plan};
use onemac_sim::files::hook_timeout;
use onemac_sim::run::run;
use onemac_sim::scenarios::{advance, config, converged_cluster, crashed_cluster, node};
use onemac_sim::world::{HookJob, World};

const DB: &str = "default";
const HOOK_MS: u64 = 2000;
/// The time for a report to arrive, and for the simulator to notice that a hook has ended.
const SLACK: SimTime = 80 * MS;

fn single(name: &str, hosts: [&str; 2]) -> Service {
    Service {
        mode: Mode::Single { preempt: true },
        hosts: hosts.map(|host| (host.into(), None)).into(),
        ..Service::shared(name)
    }
}

/// Returns a pair in which ns0 is active whenever it can be.
fn pair() -> Config {
    let mut config = config(2, Partition::Serve).with_releases(Releases::Current);
    config.services = vec![single(DB, ["ns0", "ns1"])];
    config.local.has_checks = true;
    config.local.has_slow_hooks = true;
    config
}

/// Starts a cluster whose further hooks take [`HOOK_MS`] on ns0, and no time on ns1.
fn start(config: &Config) -> World {
    let mut world = converged_cluster(config);
    advance(&mut world, 15_000);
    for (host, duration) in [(0, HOOK_MS * MS), (1, 0)] {
        assert!(world.hosts[host].hooks.queue.is_empty());
        world.hosts[host].hooks.finished.clear();
        world.hosts[host].hooks.duration = Some(duration);
    }
    world
}

fn command(host: usize, command: AdminCommand) -> Fault {
    Fault::Command { host, command }
}

fn failed_check(host: usize) -> Fault {
    let (service, ms) = (0, 60_000);
    Fault::Unhealthy { host, service, ms }
}

fn job<'a>(world: &'a World, host: usize, service: &str, role: Role) -> &'a HookJob {
    let mut jobs = world.hosts[host].hooks.finished.iter();
    jobs.find(|job| job.service == service && job.role == role)
        .unwrap_or_else(|| panic!("ns{host} has not run its {role} hooks for {service}"))
}

/// Runs until ns1 is active, and returns the time.
fn until_moved(world: &mut World) -> SimTime {
    let has_moved = |world: &World| world.hosts[1].roles[DB] == Active;
    assert_eq!(world.run(world.now + 5000 * MS, has_moved), Ok(true));
    world.now
}

fn assert_promotion_follows(world: &World, old_role: Role) {
    assert_follows(job(world, 0, DB, old_role), job(world, 1, DB, Active));
}

fn assert_follows(demotion: &HookJob, promotion: &HookJob) {
    let ended_at = demotion.ends_at;
    let started_at = promotion.queued_at;
    assert!(
        (ended_at..ended_at + SLACK).contains(&started_at),
        "the old host's hooks ended at {ended_at}, and the next host's started at {started_at}"
    );
}

#[test]
fn planned_move_runs_the_old_hosts_hooks_first() {
    let moves = [
        (command(0, AdminCommand::Drain), Standby),
        (Fault::Leave { host: 0 }, Stopped),
    ];
    for (fault, old_role) in moves {
        for config in [pair(), pair().in_relay_mode()] {
            let mut world = start(&config);
            let began_at = world.now;
            world.inject_fault(fault.clone());
            assert!(until_moved(&mut world) < began_at + HOOK_MS * MS / 2);

            advance(&mut world, HOOK_MS * 2);
            assert_promotion_follows(&world, old_role);
        }
    }
}

/// Starts an agent that does not resume, and whose hooks take this long.
fn start_agent(world: &mut World, host: usize, duration: SimTime) {
    world.hosts[host].hooks.finished.clear();
    world.hosts[host].hooks.duration = Some(duration);

    let incarnation = Incarnation::Later;
    world.inject_fault(Fault::Start { host, incarnation });
}

#[test]
fn returning_host_waits_for_its_lasting_hook_for_at_most_a_lease() {
    for mut config in [pair(), pair().in_relay_mode()] {
        config.local.has_lasting_hooks = true;
        let lease = nanos(config.timing.lease);

        // The bounds leave room for joining, and for the clocks' drift.
        let cases = [
            (0, 0..lease),
            (lease * 3 / 4, lease * 2 / 3..lease * 2),
            (lease * 3, lease * 9 / 10..lease * 2),
        ];
        for (duration, expected) in cases {
            let mut world = start(&config);
            world.inject_fault(Fault::Leave { host: 0 });
            advance(&mut world, HOOK_MS * 4);

            let started_at = world.now;
            start_agent(&mut world, 0, duration);
            let has_joined = |world: &World| {
                let agent = world.hosts[0].node.as_ref();
                agent.is_some_and(|agent| agent.state().is_serving())
            };
            assert_eq!(world.run(world.now + 5000 * MS, has_joined), Ok(true));

            let waited = world.now - started_at;
            assert!(
                expected.contains(&waited),
                "with a hook of {duration} ns, the host joined after {waited} ns"
            );
        }
    }
}

#[test]
fn peer_with_quicker_hooks_does_not_win_a_cold_start() {
    let mut config = pair();
    config.local.has_lasting_hooks = true;
    let mut world = crashed_cluster(&config);

    start_agent(&mut world, 0, nanos(hook_timeout(&config)));
    start_agent(&mut world, 1, 0);
    advance(&mut world, 15_000);

    assert_eq!(world.hosts[0].roles[DB], Active);
    let mut jobs = world.hosts[1].hooks.finished.iter();
    assert!(jobs.all(|job| job.role != Active));
}

#[test]
fn preemption_runs_the_old_hosts_hooks_first() {
    let mut config = pair();
    config.services = vec![single(DB, ["ns1", "ns0"])];
    let mut world = start(&config);
    world.inject_fault(command(1, AdminCommand::Drain));
    advance(&mut world, HOOK_MS * 2);

    world.inject_fault(command(1, AdminCommand::Resume));
    advance(&mut world, HOOK_MS * 2);
    assert_promotion_follows(&world, Standby);
}

/// Reloads a pair in which ns0 is active for the first service, `db`.
fn reloaded(edit: impl FnOnce(&mut ClusterConfig)) -> World {
    let mut config = pair();
    config.kind = RunKind::Admin;
    config.service_change = Some(ServiceChange::Added);
    config.services = vec![
        single("renamed", ["ns1", "ns0"]),
        single("db", ["ns0", "ns1"]),
        Service::shared("default"),
    ];
    let mut world = start(&config);

    let mut file = ClusterConfig::clone(&world.file(0).config);
    edit(&mut file);
    for host in [0, 1] {
        world.reload(host, &file, true);
    }
    advance(&mut world, HOOK_MS * 2);
    world
}

#[test]
fn reload_that_prefers_another_host_runs_the_old_hosts_hooks_first() {
    let world = reloaded(|file| file.services[0].hosts.reverse());
    assert_follows(job(&world, 0, "db", Standby), job(&world, 1, "db", Active));
}

#[test]
fn reload_that_removes_the_old_host_runs_its_hooks_first() {
    let world = reloaded(|file| {
        file.hosts.remove(0);
        file.services[0].hosts.remove(0);
    });
    assert_follows(job(&world, 0, "db", Stopped), job(&world, 1, "db", Active));
}

#[test]
fn renamed_service_waits_for_the_hooks_of_its_old_name() {
    let world = reloaded(|file| {
        file.services[0].name = "renamed".into();
        file.services[0].hosts.reverse();
    });

    let promotion = job(&world, 1, "renamed", Active);
    assert_follows(job(&world, 0, "db", Stopped), promotion);
}

/// A hook that stops a server makes its check fail.
#[test]
fn check_that_fails_during_the_hooks_does_not_end_the_wait() {
    let mut world = start(&pair());
    world.inject_fault(command(0, AdminCommand::Drain));
    until_moved(&mut world);
    world.inject_fault(failed_check(0));

    advance(&mut world, HOOK_MS * 2);
    assert_promotion_follows(&world, Standby);
}

#[test]
fn move_is_planned_if_the_check_fails_on_both_hosts() {
    let mut world = start(&pair());
    world.inject_fault(failed_check(1));
    advance(&mut world, 1000);
    world.inject_fault(failed_check(0));
    advance(&mut world, 1000);

    world.inject_fault(command(0, AdminCommand::Drain));
    advance(&mut world, HOOK_MS * 2);
    assert_promotion_follows(&world, Role::Fault);
}

#[test]
fn failover_does_not_wait() {
    let unplug = Fault::Unplug {
        host: 0,
        ms: 9000,
        gossip_too: false,
    };
    for fault in [failed_check(0), unplug, Fault::PowerCut { host: 0 }] {
        let mut world = start(&pair());
        world.inject_fault(fault.clone());
        let moved_at = until_moved(&mut world);

        advance(&mut world, HOOK_MS * 2);
        assert!(
            job(&world, 1, DB, Active).queued_at <= moved_at,
            "{fault:?}"
        );
    }
}

#[test]
fn failure_of_the_old_host_ends_the_wait() {
    let mut world = start(&pair());
    world.hosts[0].hooks.duration = Some(60_000 * MS);
    world.inject_fault(command(0, AdminCommand::Drain));
    until_moved(&mut world);
    world.inject_fault(Fault::PowerCut { host: 0 });

    let is_down = |world: &World| !node(world, 1).is_peer_alive("ns0");
    assert_eq!(world.run(world.now + 3000 * MS, is_down), Ok(true));
    let noticed_at = world.now;

    advance(&mut world, 1000);
    assert!(job(&world, 1, DB, Active).queued_at <= noticed_at);
}

#[test]
fn wait_ends_if_the_old_host_ignores_its_timeout() {
    let config = pair();
    let mut world = start(&config);
    world.hosts[0].hooks.duration = Some(600_000 * MS);
    world.inject_fault(command(0, AdminCommand::Drain));
    let moved_at = until_moved(&mut world);

    // The timeout is reported in whole seconds.
    let limit = nanos(hook_timeout(&config) + HOOK_WAIT_MARGIN);
    advance(&mut world, limit / MS + 2000);
    assert!(job(&world, 1, DB, Active).queued_at > moved_at + limit - SLACK);
}

#[test]
fn crossed_moves_do_not_block_each_other() {
    let mut config = pair();
    config.services.insert(0, single("web", ["ns0", "ns1"]));
    config.services[1] = single(DB, ["ns1", "ns0"]);
    let mut world = start(&config);
    world.hosts[1].hooks.duration = Some(HOOK_MS * MS);

    for (host, service) in [(0, "web"), (1, DB)] {
        let service = Some(service.into());
        world.feed(host, onemac_core::node::Input::Drain { service });
    }
    advance(&mut world, HOOK_MS * 2 + 1000);

    for (old, next, service) in [(0, 1, "web"), (1, 0, DB)] {
        let ended_at = job(&world, old, service, Standby).ends_at;
        assert!(job(&world, next, service, Active).queued_at >= ended_at);
    }
}

#[test]
fn follower_starts_after_its_leader() {
    let mut config = pair();
    let follower = Service {
        mode: Mode::Follows("db".into()),
        ..Service::shared(DB)
    };
    config.services = vec![single("db", ["ns0", "ns1"]), follower];
    let mut world = start(&config);

    world.inject_fault(command(0, AdminCommand::Drain));
    advance(&mut world, HOOK_MS * 3);
    let started = world.hosts[1].hooks.finished.iter();
    let services: Vec<&str> = started.map(|job| job.service.as_str()).collect();
    assert_eq!(services, ["db", DB]);
}

#[test]
fn host_that_loses_the_service_while_it_waits_is_not_promoted() {
    let mut world = start(&pair());
    world.inject_fault(command(0, AdminCommand::Drain));
    until_moved(&mut world);
    world.inject_fault(command(0, AdminCommand::Resume));

    advance(&mut world, HOOK_MS * 3);
    let roles = |host: usize| -> Vec<Role> {
        let jobs = world.hosts[host].hooks.finished.iter();
        jobs.map(|job| job.role).collect()
    };
    assert_eq!(roles(0), [Standby, Active]);
    assert_eq!(roles(1), [Standby]);
}

/// Returns the random runs that have slow hooks.
fn random_configs() -> impl Iterator<Item = Config> {
    let configs = (0..10_000).map(|seed| {
        let config = Config::from_seed(seed, None, None);
        config.with_random_features().with_local_features()
    });
    configs.filter(|config| {
        let mut modes = config.services.iter().map(|service| &service.mode);
        config.local.has_slow_hooks && modes.any(|mode| matches!(mode, Mode::Single { .. }))
    })
}

#[test]
fn invariants_hold_with_slow_hooks() {
    for config in random_configs().take(60) {
        for config in [config.clone().in_relay_mode(), config] {
            let violation = run(&config, &plan(&config), false).violation;
            assert_eq!(violation, None, "seed {}", config.seed);
        }
    }
}

#[test]
fn random_runs_find_a_host_that_does_not_wait() {
    let found = random_configs().take(200).find(|config| {
        let defective = Config {
            defect: Some(Defect::IgnoresPendingHooks),
            ..config.clone()
        };
        let violation = run(&defective, &plan(&defective), false).violation;
        violation.is_some_and(|it| it.property == "the old host's hooks end first")
    });

    let control = found.expect("the defect goes unnoticed");
    assert_eq!(run(&control, &plan(&control), false).violation, None);
}
