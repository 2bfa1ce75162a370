//! Reloads that add an active/standby service, or turn a service into one. The service begins with
//! slices that it has inherited, and these must make no host active.

use onemac_config::Role::{self, Active, Standby};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, ServiceChange};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation};
use onemac_sim::name::name;
use onemac_sim::scenarios::{advance, config, converged_cluster, node};
use onemac_sim::world::World;

const DATABASE: &str = "database";
const FOLLOWER: &str = "backup";
const CHANGES: [ServiceChange; 2] = [ServiceChange::Added, ServiceChange::MadeSingle];
/// The numbers of the files without and with the change.
const OLD_FILE: u8 = 0;
const NEW_FILE: u8 = 3;

/// Returns a cluster in which ns0 is active for `default`, and a reload gives the database to the
/// last host.
fn cluster(hosts: usize, change: ServiceChange) -> Config {
    let mut config = config(hosts, Partition::Serve);
    config.services[0].mode = Mode::Single { preempt: true };

    let database = Service {
        mode: Mode::Single { preempt: false },
        hosts: vec![(name(hosts - 1), None)],
        ..Service::shared(DATABASE)
    };
    config.services.insert(0, database);
    config.service_change = Some(change);
    config
}

fn reload(world: &mut World, hosts: impl IntoIterator<Item = usize>, file: u8) {
    for host in hosts {
        world.inject_fault(Fault::Stage { host, config: file });
    }
}

fn slow_down_kernels(world: &mut World, slow_ms: u64) {
    for host in 0..world.hosts.len() {
        world.inject_fault(Fault::Kernel {
            host,
            slow_ms,
            refuses: 0,
        });
    }
}

/// Returns each running agent's role in the database.
fn roles(world: &World) -> Vec<Option<Role>> {
    roles_in(world, DATABASE)
}

fn roles_in(world: &World, service: &str) -> Vec<Option<Role>> {
    let agents = world.hosts.iter().filter_map(|host| host.node.as_ref());
    agents.map(|agent| agent.role(service)).collect()
}

/// Lets the cluster settle, and asserts that the last host is active and no other one ever was.
fn assert_only_last_host_becomes_active(world: &mut World) {
    let last = world.hosts.len() - 1;
    let is_other_active = |world: &World| roles(world)[..last].contains(&Some(Active));
    assert_eq!(world.run(world.now + 4000 * MS, is_other_active), Ok(false));

    let mut expected = vec![Some(Standby); last];
    expected.push(Some(Active));
    assert_eq!(roles(world), expected);
}

#[test]
fn new_service_promotes_only_its_own_host() {
    for change in CHANGES {
        for hosts in [1, 2, 4] {
            let mut world = converged_cluster(&cluster(hosts, change));
            reload(&mut world, 0..hosts, NEW_FILE);
            assert_only_last_host_becomes_active(&mut world);
        }
    }
}

/// Its `standby` hooks would stop a server that has clients.
#[test]
fn chosen_host_is_no_standby_while_it_gathers_the_slices() {
    for slow_ms in 1..20 {
        let mut world = converged_cluster(&cluster(4, ServiceChange::MadeSingle));
        slow_down_kernels(&mut world, slow_ms);
        reload(&mut world, 0..4, NEW_FILE);

        let has_role = |world: &World| roles(world)[3].is_some();
        assert_eq!(world.run(world.now + 4000 * MS, has_role), Ok(true));
        assert_eq!(roles(&world)[3], Some(Active), "commits of {slow_ms} ms");
    }
}

#[test]
fn order_of_the_reloads_does_not_matter() {
    for order in [[0, 1], [1, 0]] {
        let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
        reload(&mut world, [order[0]], NEW_FILE);
        advance(&mut world, 1500);
        reload(&mut world, [order[1]], NEW_FILE);
        assert_only_last_host_becomes_active(&mut world);
    }
}

#[test]
fn applied_service_promotes_only_its_own_host() {
    let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
    let (host, config) = (0, NEW_FILE);
    world.inject_fault(Fault::Apply { host, config });
    assert_only_last_host_becomes_active(&mut world);
}

/// ns0 has every slice of the shared service, because the other host is down.
#[test]
fn no_host_is_promoted_while_the_new_owner_is_down() {
    for change in CHANGES {
        let mut world = converged_cluster(&cluster(2, change));
        world.kill(1);
        advance(&mut world, 4000);

        let file = world.file(NEW_FILE);
        let force = true;
        world.reload(0, &file.config, force);
        advance(&mut world, 4000);
        assert_eq!(roles(&world), [Some(Standby)], "{change:?}");
    }
}

/// ns0 remains a standby meanwhile, because its kernel is still installing the first config.
#[test]
fn service_that_is_removed_and_added_again_is_new() {
    let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
    reload(&mut world, 0..2, NEW_FILE);
    assert_only_last_host_becomes_active(&mut world);

    world.inject_fault(Fault::KernelStuck { host: 0, ms: 200 });
    reload(&mut world, 0..2, OLD_FILE);
    advance(&mut world, 100);
    reload(&mut world, 0..2, NEW_FILE);
    assert_only_last_host_becomes_active(&mut world);

    // Here the removal completes.
    reload(&mut world, 0..2, OLD_FILE);
    advance(&mut world, 2000);
    reload(&mut world, 0..2, NEW_FILE);
    assert_only_last_host_becomes_active(&mut world);
}

/// The kernel of ns1 is slow, so that ns0 still has the inherited slices when its agent is replaced.
#[test]
fn resumed_agent_is_not_promoted_by_inherited_slices() {
    let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
    world.inject_fault(Fault::KernelStuck { host: 1, ms: 300 });
    reload(&mut world, 0..2, NEW_FILE);
    advance(&mut world, 150);

    let incarnation = node(&world, 0).incarnation();
    world.kill(0);
    world.start(0, Incarnation::Same);
    assert_eq!(node(&world, 0).incarnation(), incarnation);
    assert_eq!(node(&world, 0).own_claims()[DATABASE].len(), 16);

    assert_only_last_host_becomes_active(&mut world);
}

/// The next agent resumes with the old config, and loads the file as a reload would.
#[test]
fn file_that_is_loaded_after_a_crash_promotes_only_its_own_host() {
    let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
    reload(&mut world, [1], NEW_FILE);
    let (host, config) = (0, NEW_FILE);
    world.inject_fault(Fault::Edit { host, config });
    advance(&mut world, 100);

    world.kill(0);
    world.start(0, Incarnation::Same);
    assert_only_last_host_becomes_active(&mut world);
}

/// An agent inherits no role if its predecessor's hooks have failed.
#[test]
fn resumed_agent_without_an_earlier_role_is_active_at_once() {
    let mut world = converged_cluster(&cluster(2, ServiceChange::Added));
    reload(&mut world, 0..2, NEW_FILE);
    assert_only_last_host_becomes_active(&mut world);

    world.kill(1);
    world.hosts[1].roles.clear();
    world.start(1, Incarnation::Same);
    assert!(!node(&world, 1).agreed());
    assert_eq!(roles(&world), [Some(Standby), Some(Active)]);
}

/// The slices come from three hosts, so ns0 gets them in several steps. The drain comes at every stage
/// of that, and ns1 can then take some slices before ns0 has released the others.
#[test]
fn drain_during_the_first_handover_never_makes_two_hosts_active() {
    let mut config = cluster(3, ServiceChange::MadeSingle);
    config.services[0].hosts.clear();
    let follower = Service {
        mode: Mode::Follows(DATABASE.into()),
        ..Service::shared(FOLLOWER)
    };
    config.services.insert(1, follower);

    for slow_ms in [1, 5, 20] {
        for delay_ms in 0..200 {
            let mut world = converged_cluster(&config);
            slow_down_kernels(&mut world, slow_ms);

            reload(&mut world, 0..3, NEW_FILE);
            advance(&mut world, delay_ms);
            let (host, command) = (0, AdminCommand::Drain);
            world.inject_fault(Fault::Command { host, command });

            // The world itself checks the roles in the database.
            let case = format!("drain after {delay_ms} ms, commits of up to {slow_ms} ms");
            let outcome = world.run(world.now + 1000 * MS, has_two_active_followers);
            assert_eq!(outcome, Ok(false), "{case}");

            // Without preemption, the host that still holds slices may keep the service.
            let allowed = [[Standby, Active, Standby], [Standby, Standby, Active]];
            let is_allowed = allowed.iter().any(|it| roles(&world) == it.map(Some));
            assert!(is_allowed, "{case}: {:?}", roles(&world));
            assert_eq!(roles_in(&world, FOLLOWER), roles(&world), "{case}");
        }
    }
}

fn has_two_active_followers(world: &World) -> bool {
    let roles = roles_in(world, FOLLOWER);
    roles.iter().filter(|role| **role == Some(Active)).count() > 1
}
