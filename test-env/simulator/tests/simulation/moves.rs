//! Planned moves, step by step.

use onemac_core::node::{Input, Partition};
use onemac_core::service::Mode;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::fault::Fault;
use onemac_sim::stories::{at, config, cut, node, owned, passes, whole};
use onemac_sim::world::World;

const SLICES: u32 = 16;

fn drain(world: &mut World, host: usize) {
    world.feed(host, Input::Drain { service: None });
}

fn relays(world: &World, host: usize) -> bool {
    world.hosts[host].kernel.holds.relaying.iter().any(|(_, slices)| !slices.is_empty())
}

/// The same packet may be on its way to both hosts.
#[test]
fn the_old_owner_relays_for_a_little_after_the_new_one_has_taken_over() {
    let mut world = whole(&config(3, Partition::Serve));
    drain(&mut world, 0);
    let taken = |w: &World| w.accepts(1).len() + w.accepts(2).len() == SLICES;
    assert_eq!(world.run(world.now + 1000 * MS, taken), Ok(true));
    assert!(relays(&world, 0));
    let since = world.now;
    assert_eq!(world.run(since + 1000 * MS, |w| !relays(w, 0)), Ok(true));
    let lasted = (world.now - since) / MS;
    assert!((90..=130).contains(&lasted), "{lasted} ms");
}

/// The next owner is drained too, at any moment of the move: the last host gets all slices, and no host goes on relaying.
#[test]
fn a_slice_on_its_way_goes_to_another_host_if_its_next_owner_changes() {
    for ms in 0..60 {
        let mut world = whole(&config(3, Partition::Serve));
        drain(&mut world, 0);
        passes(&mut world, ms);
        drain(&mut world, 1);
        passes(&mut world, 1500);
        assert_eq!(owned(&world), [0, 0, SLICES], "{ms} ms after the first drain");
        assert!((0..3).all(|host| !relays(&world, host)), "{ms} ms after the first drain");
    }
}

/// A host with a service of `mode: single` reports it until it has released the last slice, and not longer.
#[test]
fn a_host_holds_a_service_for_as_long_as_it_accepts_it() {
    let mut config: Config = config(3, Partition::Serve);
    config.services[0].mode = Mode::Single { preempt: false };
    let mut world = whole(&config);
    let holds = |w: &World, host: usize| !node(w, host).as_member().holds.is_empty();
    assert_eq!(
        ([0, 1, 2].map(|host| holds(&world, host)), owned(&world)),
        ([true, false, false], vec![SLICES, 0, 0])
    );
    drain(&mut world, 0);
    let gave_up_early = |w: &World| !w.accepts(0).is_empty() && !holds(w, 0);
    assert_eq!(world.run(world.now + 1500 * MS, gave_up_early), Ok(false));
    let second = owned(&world).iter().position(|&owned| owned == SLICES);
    assert_eq!([0, 1, 2].map(|host| holds(&world, host)), [0, 1, 2].map(|host| Some(host) == second));
}

/// On one side of a partition ns1 relays slices to ns2, which requests them from its kernel, reports that to ns1 and stops. Then
/// the partition ends. ns0 serves the same slices for the other side, and gives them up because of ns1's report.
#[test]
fn a_slice_that_is_relayed_to_another_host_belongs_to_that_one() {
    let config = config(3, Partition::Serve);
    let plan = [at(3000, cut(&[0], &[1, 2], 9999)), at(3000, cut(&[1, 2], &[0], 9999))];
    let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
    assert_eq!(world.run(5000 * MS, |_| false), Ok(false));
    world.befall(Fault::Kernel { host: 2, slow_ms: 150, refuses: 0 });
    drain(&mut world, 1);
    assert_eq!(world.run(6000 * MS, |w| relays(w, 1)), Ok(true));
    passes(&mut world, 120);
    world.befall(Fault::Pause { host: 2, ms: 700, kernel_goes_on: true });
    world.network.mend();
    passes(&mut world, 200);
    assert!(owned(&world)[0] <= SLICES / 2);
}
