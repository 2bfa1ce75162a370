//! The roles of an active/standby service, and the checks on them.

use onemac_config::Role::{self, Active, Standby, Stopped};
use onemac_core::node::Partition;
use onemac_core::service::Mode;
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::files::NO_OP_CHANGE;
use onemac_sim::run::recover;
use onemac_sim::scenarios::{advance, at, config, converged_cluster, cut, violations};
use onemac_sim::world::World;

const SERVICE: &str = "default";

/// Returns a pair in which ns0 is active whenever it can be.
fn pair(partition: Partition) -> Config {
    let mut config = config(2, partition);
    config.services[0].mode = Mode::Single { preempt: true };
    config.services[0].hosts = vec![("ns0".into(), None), ("ns1".into(), None)];
    config.local.has_checks = true;
    config.local.tracks_link = true;
    config
}

fn roles(world: &World) -> Vec<Role> {
    world.hosts.iter().map(|host| host.roles[SERVICE]).collect()
}

#[test]
fn role_says_why_a_host_has_stepped_down() {
    let (host, ms) = (0, 5000);
    let command = AdminCommand::Drain;
    let cases = [
        (Fault::Command { host, command }, Standby),
        (Fault::Leave { host }, Stopped),
        (
            Fault::Unhealthy {
                host,
                service: 0,
                ms,
            },
            Role::Fault,
        ),
        (Fault::TrackedLinkDown { host, ms }, Role::Fault),
        (
            Fault::Unplug {
                host,
                ms,
                gossip_too: false,
            },
            Role::Fault,
        ),
    ];

    for (fault, expected) in cases {
        let mut world = converged_cluster(&pair(Partition::Serve));
        assert_eq!(roles(&world), [Active, Standby]);

        world.inject_fault(fault.clone());
        advance(&mut world, 4000);
        assert_eq!(roles(&world), [expected, Active], "{fault:?}");
        assert_eq!(recover(world).err(), None, "{fault:?}");
    }
}

#[test]
fn last_host_gives_up_its_role_when_it_exits() {
    let mut world = converged_cluster(&pair(Partition::Serve));
    for host in [1, 0] {
        world.leave(host);
        advance(&mut world, 4000);
    }
    assert_eq!(roles(&world), [Stopped, Stopped]);
}

#[test]
fn active_host_steps_down_when_its_kernel_hangs() {
    let mut world = converged_cluster(&pair(Partition::Serve));
    world.inject_fault(Fault::KernelStuck { host: 0, ms: 9000 });
    advance(&mut world, 5000);
    assert_eq!(roles(&world), [Standby, Active]);
}

/// This is the price of running hooks only for a config that the kernel has.
#[test]
fn role_stays_while_the_kernel_installs_a_config() {
    let mut world = converged_cluster(&pair(Partition::Serve));
    world.inject_fault(Fault::KernelStuck { host: 0, ms: 5000 });
    for host in [0, 1] {
        let config = NO_OP_CHANGE;
        world.inject_fault(Fault::Stage { host, config });
    }

    advance(&mut world, 4900);
    assert_eq!(roles(&world), [Active, Active]);

    let steps_down = world.run(world.now + 200 * MS, |world| roles(world)[0] == Standby);
    assert_eq!(steps_down, Ok(true));
}

#[test]
fn check_finds_two_active_hosts_unless_the_run_excuses_them() {
    let partition = [cut(&[0], &[1], 4000), cut(&[1], &[0], 4000)];
    let plan = partition.clone().map(|fault| at(4000, fault));
    assert_eq!(violations(3, None, &plan, &pair(Partition::Serve)), []);
    assert_eq!(violations(3, None, &plan, &pair(Partition::Majority)), []);

    // The checkers of this world have not been told of the partition.
    let mut world = converged_cluster(&pair(Partition::Serve));
    for fault in partition {
        world.inject_fault(fault);
    }
    let violation = world.run(world.now + 4000 * MS, |_| false).unwrap_err();
    assert_eq!(violation.property, "never two active hosts");
}

#[test]
fn check_finds_a_host_that_has_missed_its_step_down() {
    let mut world = converged_cluster(&pair(Partition::Serve));
    world.hosts[1].roles.insert(SERVICE.into(), Active);

    let violation = world.run(world.now + 100 * MS, |_| false).unwrap_err();
    assert_eq!(violation.property, "never two active hosts");
}

#[test]
fn check_finds_a_service_without_an_active_host() {
    let mut world = converged_cluster(&pair(Partition::Serve));
    world.hosts[0].roles.insert(SERVICE.into(), Standby);
    assert_eq!(
        recover(world).unwrap_err().property,
        "one host becomes active"
    );
}
