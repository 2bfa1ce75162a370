//! Step-by-step tests for planned slice handovers.

use onemac_core::node::Partition;
use onemac_core::service::Mode;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::scenarios::{advance, at, config, converged_cluster, cut, node, owned};
use onemac_sim::world::World;

const SLICES: u32 = 16;

fn drain(world: &mut World, host: usize) {
    world.command(host, AdminCommand::Drain);
}

fn relays(world: &World, host: usize) -> bool {
    world.hosts[host]
        .kernel
        .installed
        .relaying
        .iter()
        .any(|(_, slices)| !slices.is_empty())
}

/// The same packet may be in flight to both hosts.
#[test]
fn old_owner_relays_briefly_after_handover() {
    let mut world = converged_cluster(&config(3, Partition::Serve));
    drain(&mut world, 0);
    let taken = |w: &World| w.accepted_slices(1).len() + w.accepted_slices(2).len() == SLICES;
    assert_eq!(world.run(world.now + 1000 * MS, taken), Ok(true));
    assert!(relays(&world, 0));
    let since = world.now;
    assert_eq!(world.run(since + 1000 * MS, |w| !relays(w, 0)), Ok(true));
    let lasted = (world.now - since) / MS;
    assert!((90..=130).contains(&lasted), "{lasted} ms");
}

/// The next owner is also drained, at any point during the move. The remaining host gets all
/// slices, and no host keeps relaying.
#[test]
fn moving_slice_is_redirected_when_next_owner_changes() {
    for ms in 0..60 {
        let mut world = converged_cluster(&config(3, Partition::Serve));
        drain(&mut world, 0);
        advance(&mut world, ms);
        drain(&mut world, 1);
        advance(&mut world, 1500);
        assert_eq!(
            owned(&world),
            [0, 0, SLICES],
            "{ms} ms after the first drain"
        );
        assert!(
            (0..3).all(|host| !relays(&world, host)),
            "{ms} ms after the first drain"
        );
    }
}

/// A host reports that it holds a `mode: single` service until exactly when it has released the
/// last slice.
#[test]
fn host_reports_single_mode_service_until_released() {
    let mut config: Config = config(3, Partition::Serve);
    config.services[0].mode = Mode::Single { preempt: false };
    let mut world = converged_cluster(&config);
    let holds = |w: &World, host: usize| !node(w, host).as_member().holds.is_empty();
    assert_eq!(
        ([0, 1, 2].map(|host| holds(&world, host)), owned(&world)),
        ([true, false, false], vec![SLICES, 0, 0])
    );
    drain(&mut world, 0);
    let gave_up_early = |w: &World| !w.accepted_slices(0).is_empty() && !holds(w, 0);
    assert_eq!(world.run(world.now + 1500 * MS, gave_up_early), Ok(false));
    let second = owned(&world).iter().position(|&owned| owned == SLICES);
    assert_eq!(
        [0, 1, 2].map(|host| holds(&world, host)),
        [0, 1, 2].map(|host| Some(host) == second)
    );
}

/// On one side of a partition, ns1 relays slices to ns2, which requests them from its kernel,
/// reports that to ns1, and is paused. Then the partition heals. Host ns0, which serves the same
/// slices on the other side, releases them because of the report from ns1.
#[test]
fn relayed_slice_counts_as_claimed_by_its_receiver() {
    let config = config(3, Partition::Serve);
    let plan = [
        at(3000, cut(&[0], &[1, 2], 9999)),
        at(3000, cut(&[1, 2], &[0], 9999)),
    ];
    let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
    assert_eq!(world.run(5000 * MS, |_| false), Ok(false));
    world.inject_fault(Fault::Kernel {
        host: 2,
        slow_ms: 150,
        refuses: 0,
    });
    drain(&mut world, 1);
    assert_eq!(world.run(6000 * MS, |w| relays(w, 1)), Ok(true));
    advance(&mut world, 120);
    world.inject_fault(Fault::Pause {
        host: 2,
        ms: 700,
        kernel_continues: true,
    });
    world.network.clear_faults();
    advance(&mut world, 200);
    assert!(owned(&world)[0] <= SLICES / 2);
}
