//! The receiver repeats its announcements while a host is out of service.

use super::*;

const REFRESH_INTERVAL_MS: u64 = 10_000;

/// Returns the number of announcements in the next minute.
fn announcements_per_minute(world: &mut World) -> u64 {
    let before = world.neighbours.announcements;
    advance(world, 60_000);
    world.neighbours.announcements - before
}

#[test]
fn router_that_missed_a_failover_follows_the_next_refresh() {
    let faults = [
        Fault::PowerCut { host: 0 },
        Fault::Leave { host: 0 },
        // It stays alive on the gossip network.
        Fault::Unplug {
            host: 0,
            gossip_too: false,
            ms: 3_600_000,
        },
    ];

    for fault in faults {
        for hosts in [2, 4] {
            let mut world = converged_cluster(&Config {
                own_network: true,
                ..relay_config(hosts, RelayMode::default())
            });
            world.neighbours.keeps_entries = true;
            world.neighbours.ignores_until = world.now + 25_000 * MS;

            world.inject_fault(fault.clone());
            advance(&mut world, 25_000);
            assert_eq!(world.neighbours.next_hop(VIPS[0]), Some(0));

            let is_served = |world: &World| {
                let has_moved = |vip: &_| world.neighbours.next_hop(*vip) != Some(0);
                world.vips.iter().all(has_moved) && world.slices_reaching(|_| true).len() == 16
            };
            let end = world.now + (REFRESH_INTERVAL_MS + 200) * MS;
            assert_eq!(
                world.run(end, is_served),
                Ok(true),
                "{fault:?}, {hosts} hosts"
            );
        }
    }
}

#[test]
fn vips_are_refreshed_only_while_a_host_is_down() {
    let mut world = converged_cluster(&relay_config(2, RelayMode::default()));
    advance(&mut world, 10_000);
    assert_eq!(announcements_per_minute(&mut world), 0);

    world.inject_fault(Fault::PowerCut { host: 0 });
    advance(&mut world, 12_000);
    let expected = world.vips.len() as u64 * 60_000 / REFRESH_INTERVAL_MS;
    assert_eq!(announcements_per_minute(&mut world), expected);

    world.inject_fault(Fault::boot(0));
    advance(&mut world, 15_000);
    assert_eq!(announcements_per_minute(&mut world), 0);
}

/// Both sides refresh every VIP during the partition, so the router may be using either.
#[test]
fn router_uses_the_only_receiver_after_a_partition() {
    for ms in [19_000, 24_000, 29_000] {
        let config = relay_config(2, RelayMode::default());
        let plan = [at(5000, cut(&[0], &[1], ms)), at(5000, cut(&[1], &[0], ms))];
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        world.neighbours.keeps_entries = true;

        advance(&mut world, 5000 + ms + config.recovery_bound() / MS);
        for vip in VIPS {
            let next_hop = world.neighbours.next_hop(vip);
            assert_eq!(world.answering_hosts(vip), next_hop.as_slice());
        }
    }
}
