//! Tests for hosts that use different protocol versions.

use std::cmp::Ordering;

use onemac_core::node::{HoldReason, Input, Partition};
use onemac_core::report::{PREVIOUS_PROTOCOL, ServingRole, Stamp};
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Releases};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation};
use onemac_sim::name::name;
use onemac_sim::scenarios::{
    advance, bits, config, converged_cluster, crashed_cluster, node, owned, status,
};
use onemac_sim::world::World;

const SLICES: u32 = 16;

fn serve() -> Config {
    config(3, Partition::Serve)
}

fn start(world: &mut World, hosts: &[usize]) {
    hosts
        .iter()
        .for_each(|host| world.start(*host, Incarnation::Later));
}

/// For `ms` milliseconds, feeds `hosts` reports saying that ns2 uses a different version and has
/// this role.
fn feed_other_version(world: &mut World, hosts: &[usize], part: ServingRole, newer: bool, ms: u64) {
    for _ in 0..ms / 100 {
        let stamp = Stamp {
            incarnation: 1,
            seq: world.now,
        };
        for host in hosts {
            world.feed(
                *host,
                Input::OtherVersion {
                    host: name(2),
                    stamp,
                    part,
                    newer,
                },
            );
        }
        advance(world, 100);
    }
}

/// Returns a host's current role and the number of slices that it accepts.
fn role_and_slice_count(world: &World, host: usize) -> (ServingRole, u32) {
    (
        node(world, host).report().serving_role(),
        world.accepted_slices(host).len(),
    )
}

#[test]
fn joining_host_waits_for_serving_peers_and_newer_candidates() {
    for (part, newer, waits) in [
        (ServingRole::Serving, false, true),
        (ServingRole::Serving, true, true),
        (ServingRole::Candidate, true, true),
        (ServingRole::Candidate, false, false),
        (ServingRole::None, true, false),
    ] {
        let mut world = crashed_cluster(&serve());
        world.has_unmodelled_machines = true;
        start(&mut world, &[0, 1]);
        feed_other_version(&mut world, &[0, 1], part, newer, 3000);
        let expected = waits.then(|| HoldReason::Version {
            hosts: [name(2)].into(),
        });
        for host in 0..2 {
            assert_eq!(
                status(&world, host).hold,
                expected,
                "{part:?}, newer: {newer}"
            );
        }
        assert_eq!(
            owned(&world).iter().sum::<u32>(),
            if waits { 0 } else { SLICES }
        );
        // The hosts with the other version are now down.
        advance(&mut world, 3000);
        assert_eq!(owned(&world).iter().sum::<u32>(), SLICES);
    }
}

#[test]
fn older_version_yields_to_a_newer_one_that_serves_or_is_about_to() {
    for (part, newer, stays) in [
        (ServingRole::Serving, false, true),
        (ServingRole::Candidate, false, true),
        (ServingRole::Candidate, true, false),
        (ServingRole::Serving, true, false),
    ] {
        let mut world = converged_cluster(&serve());
        [1, 2].into_iter().for_each(|host| world.kill(host));
        advance(&mut world, 2000);
        feed_other_version(&mut world, &[0], part, newer, 2000);
        assert_eq!(
            world.accepted_slices(0).is_empty(),
            !stays,
            "{part:?}, newer: {newer}"
        );
        advance(&mut world, 3000);
        assert_eq!(
            world.accepted_slices(0).len(),
            SLICES,
            "{:?}",
            status(&world, 0)
        );
    }
}

/// Hosts with the newer version have been serving without being heard, so there is no host left to
/// hand over to.
#[test]
fn leaving_host_yields_to_newer_version() {
    let mut world = converged_cluster(&serve());
    world.kill(2);
    advance(&mut world, 2000);
    world.kill(1);
    world.leave(0);
    advance(&mut world, 100);
    assert!(!world.accepted_slices(0).is_empty());
    feed_other_version(&mut world, &[0], ServingRole::Serving, true, 100);
    assert_eq!(world.accepted_slices(0).len(), 0);
}

/// A host that is not in the configuration must not trigger a new incarnation.
#[test]
fn ignores_other_version_from_unconfigured_host() {
    let mut world = converged_cluster(&config(2, Partition::Serve));
    let incarnation = node(&world, 0).incarnation();
    let stamp = Stamp {
        incarnation: 1,
        seq: 1,
    };
    for host in ["nobody".into(), name(0)] {
        world.feed(
            0,
            Input::OtherVersion {
                host,
                stamp,
                part: ServingRole::Serving,
                newer: true,
            },
        );
    }
    advance(&mut world, 2000);
    assert_eq!(node(&world, 0).incarnation(), incarnation);
}

/// Another host with that version may also be about to serve.
#[test]
fn waiting_host_announces_candidacy_for_one_expiry() {
    for newer in [true, false] {
        let mut world = crashed_cluster(&serve());
        start(&mut world, &[0]);
        feed_other_version(&mut world, &[0], ServingRole::Serving, newer, 3000);
        assert_eq!(role_and_slice_count(&world, 0), (ServingRole::None, 0));
        for _ in 0..8 {
            feed_other_version(&mut world, &[0], ServingRole::None, newer, 100);
            assert_eq!(role_and_slice_count(&world, 0), (ServingRole::Candidate, 0));
        }
        feed_other_version(&mut world, &[0], ServingRole::None, newer, 400);
        assert_eq!(
            role_and_slice_count(&world, 0),
            (ServingRole::Serving, SLICES)
        );
    }
}

/// A joining host with a different version is waiting. Its process is paused for less than the
/// stall threshold, and its timer fires while the serving hosts' reports are still queued in its
/// socket.
#[test]
fn short_pause_does_not_expire_peers_of_other_version() {
    for offset in (0..100).step_by(20) {
        for ms in [700, 750, 780, 795] {
            let mut world = crashed_cluster(&serve());
            world.has_unmodelled_machines = true;
            start(&mut world, &[0]);
            advance(&mut world, offset);
            feed_other_version(&mut world, &[0], ServingRole::Serving, false, 5000);
            world.inject_fault(Fault::Pause {
                host: 0,
                ms,
                kernel_continues: true,
            });
            advance(&mut world, ms);
            for _ in 0..3 {
                advance(&mut world, 5);
                feed_other_version(&mut world, &[0], ServingRole::Serving, false, 100);
            }
            assert_eq!(
                world.accepted_slices(0).len(),
                0,
                "offset {offset}, nap {ms}: serves beside another version"
            );
        }
    }
}

/// Returns a world in which ns0 and ns1 use the old protocol version, and ns2 uses the new one.
fn two_versions(partition: Partition) -> World {
    let mut world = crashed_cluster(&config(3, partition));
    world.hosts[2].version = 2;
    world
}

/// Runs both versions for `ms` milliseconds, asserting that they never serve at the same time.
/// Returns the number of slices that each version accepts at the end.
fn run_both_versions(world: &mut World, ms: u64) -> (u32, u32) {
    let mut accepted = (0, 0);
    for _ in 0..ms / 20 {
        advance(world, 20);
        let owned = owned(world);
        accepted = (owned[0] + owned[1], owned[2]);
        assert!(
            accepted.0 == 0 || accepted.1 == 0,
            "both versions serve: {owned:?}"
        );
    }
    accepted
}

/// Exactly one version serves, regardless of which starts first and by how much.
#[test]
fn different_versions_never_serve_simultaneously() {
    for later in (0..3000).step_by(100) {
        for (first, second) in [(&[0, 1][..], &[2][..]), (&[2], &[0, 1])] {
            let mut world = two_versions(Partition::Serve);
            start(&mut world, first);
            run_both_versions(&mut world, later);
            start(&mut world, second);
            let (old, new) = run_both_versions(&mut world, 4000);
            assert_eq!(
                old + new,
                SLICES,
                "{second:?} start {later} ms later: nobody serves"
            );
        }
    }
}

/// Two of three hosts have the old version and one has the new one. All start at the same time, as
/// after a power failure.
#[test]
fn majority_does_not_wait_forever_for_newer_minority() {
    let mut world = two_versions(Partition::Majority);
    start(&mut world, &[0, 1, 2]);
    assert_eq!(run_both_versions(&mut world, 10_000), (SLICES, 0));
}

/// Like the previous test, but with the `serve` policy, and the upgraded host temporarily has no
/// carrier.
#[test]
fn does_not_wait_for_newer_version_that_cannot_serve() {
    let mut world = two_versions(Partition::Serve);
    start(&mut world, &[0, 1, 2]);
    world.inject_fault(Fault::Unplug {
        host: 2,
        ms: 10_000,
        gossip_too: false,
    });
    assert_eq!(run_both_versions(&mut world, 9500), (SLICES, 0));
    assert_eq!(run_both_versions(&mut world, 4000), (SLICES, 0));
}

/// The last host of a version is asked to leave while it has connections, and is then resumed.
#[test]
fn last_host_of_a_version_hands_over_when_stopped() {
    for (leaver, other) in [(0, 2), (2, 0)] {
        let mut world = two_versions(Partition::Serve);
        start(&mut world, &[leaver]);
        run_both_versions(&mut world, 3000);
        assert_eq!(world.accepted_slices(leaver).len(), SLICES);
        world.leave(leaver);
        start(&mut world, &[other]);
        run_both_versions(&mut world, 300);
        world.command(leaver, AdminCommand::Resume);
        run_both_versions(&mut world, 6000);
        assert_eq!(
            owned(&world).iter().sum::<u32>(),
            SLICES,
            "ns{leaver} leaves"
        );
    }
}

#[test]
fn faults_reach_the_peers_and_end_with_the_fault() {
    let mut world = converged_cluster(&config(2, Partition::Serve));
    for count in [1, 0] {
        let agent = world.hosts[0].node.as_mut().expect("ns0 is running");
        agent.set_faults(vec![vec![5]; count]);
        advance(&mut world, 2000);

        let received = node(&world, 1).details_of(&name(0));
        assert_eq!(received.faults.len(), count);
    }
}

/// How long the hosts get to come to rest in the scenarios below. It covers the listening period of
/// two expiries several times.
const REST_MS: u64 = 8000;

/// Which hosts of a cluster are older than the previous release. The others refuse their reports,
/// but not the other way round.
#[derive(Clone, Copy, Debug)]
struct OneSidedRefusal {
    old: &'static [usize],
    new: &'static [usize],
    partition: Partition,
    seed: u64,
}

impl OneSidedRefusal {
    /// Returns the cases in which either side has the quorum.
    fn all() -> Vec<Self> {
        let sides: [(&[usize], &[usize]); 4] =
            [(&[0], &[1]), (&[1], &[0]), (&[0, 1], &[2]), (&[0], &[1, 2])];

        let mut cases = Vec::new();
        for (old, new) in sides {
            for partition in [Partition::Serve, Partition::Majority] {
                cases.extend((0..3).map(|seed| OneSidedRefusal {
                    old,
                    new,
                    partition,
                    seed,
                }));
            }
        }
        cases
    }

    fn config(self) -> Config {
        let config = Config {
            seed: self.seed,
            ..config(self.old.len() + self.new.len(), self.partition)
        };
        config.with_releases(Releases::Current)
    }

    /// Makes the next agents of these hosts too old.
    fn install_old_release(world: &mut World, hosts: &[usize]) {
        let releases = Releases::Hosts(bits(hosts), PREVIOUS_PROTOCOL - 1);
        world.config.variants.releases = Some(releases);
        // The liveness checks expect hosts with one wire format to serve together.
        world.has_unmodelled_machines = true;
    }

    fn stopped_cluster(self) -> World {
        let mut world = crashed_cluster(&self.config());
        Self::install_old_release(&mut world, self.old);
        world
    }

    fn slices_of(world: &World, side: &[usize]) -> u32 {
        let owned = owned(world);
        side.iter().map(|host| owned[*host]).sum()
    }

    fn both_serve(self, world: &World) -> bool {
        Self::slices_of(world, self.old) > 0 && Self::slices_of(world, self.new) > 0
    }

    /// Runs for `ms` milliseconds, and asserts that the two sides never serve at the same time.
    fn run(self, world: &mut World, ms: u64) {
        let overlap = world.run(world.now + ms * MS, |world| self.both_serve(world));
        assert_eq!(overlap, Ok(false), "{self:?}: {:?}", owned(world));
    }

    /// Asserts that one side has all slices. An old host that hears a new one loses its lease, unless
    /// only the old side has the quorum.
    fn assert_one_side_serves(self, world: &World) {
        let old_side_has_quorum = match self.old.len().cmp(&self.new.len()) {
            Ordering::Equal => self.old.contains(&0),
            order => order.is_gt(),
        };
        let expected = match self.partition {
            Partition::Majority if old_side_has_quorum => [SLICES, 0],
            _ => [0, SLICES],
        };

        let slices = [self.old, self.new].map(|side| Self::slices_of(world, side));
        assert_eq!(slices, expected, "{self:?}");
    }

    /// Stops the old hosts, and asserts that the cluster serves again once they are upgraded.
    fn upgrade(self, world: &mut World) {
        self.old.iter().for_each(|host| world.kill(*host));
        world.config.variants.releases = Some(Releases::Current);
        start(world, self.old);

        advance(world, REST_MS);
        assert_eq!(owned(world).iter().sum::<u32>(), SLICES, "{self:?}");
    }
}

#[test]
fn joining_host_never_serves_beside_a_host_that_it_refuses() {
    for case in OneSidedRefusal::all() {
        let mut world = case.stopped_cluster();
        start(&mut world, case.old);
        case.run(&mut world, REST_MS);

        start(&mut world, case.new);
        case.run(&mut world, REST_MS);
        case.assert_one_side_serves(&world);
        for host in case.new {
            let old_names = Vec::from_iter(case.old.iter().copied().map(name));
            assert_eq!(status(&world, *host).other_version, old_names, "{case:?}");
        }

        case.upgrade(&mut world);
    }
}

#[test]
fn refused_host_that_joins_never_serves_beside_the_others() {
    for case in OneSidedRefusal::all() {
        let mut world = case.stopped_cluster();
        start(&mut world, case.new);
        case.run(&mut world, REST_MS);

        start(&mut world, case.old);
        case.run(&mut world, REST_MS);
        case.assert_one_side_serves(&world);

        case.upgrade(&mut world);
    }
}

/// Either side starts first, and the other one at any point of its listening period.
#[test]
fn hosts_that_start_together_never_serve_beside_a_refused_one() {
    for case in OneSidedRefusal::all() {
        for later in (0..3000).step_by(300) {
            for (first, second) in [(case.old, case.new), (case.new, case.old)] {
                let mut world = case.stopped_cluster();
                start(&mut world, first);
                case.run(&mut world, later + case.seed * 100);
                start(&mut world, second);
                case.run(&mut world, REST_MS);
                case.assert_one_side_serves(&world);
            }
        }
    }
}

/// All hosts serve, and then some agents are replaced in place by ones that are too old. Those keep
/// their incarnations and their slices, so one side's leases must end before the other takes over.
#[test]
fn serving_hosts_share_no_slice_when_one_side_starts_to_refuse() {
    for case in OneSidedRefusal::all() {
        let mut world = converged_cluster(&case.config());
        OneSidedRefusal::install_old_release(&mut world, case.old);
        for &host in case.old {
            world.inject_fault(Fault::Restart { host });
        }

        // The world's own checks fail if two hosts accept a slice.
        advance(&mut world, REST_MS);
        case.assert_one_side_serves(&world);

        case.upgrade(&mut world);
    }
}

/// All hosts serve with a release that is too old, and then some of them skip a release in place.
/// Those resume their slices before they have heard a peer.
#[test]
fn host_that_skips_a_release_in_place_shares_no_slice() {
    for case in OneSidedRefusal::all() {
        for config in [case.config(), case.config().in_relay_mode()] {
            let all_hosts = bits(case.old) | bits(case.new);
            let config = config.with_releases(Releases::Hosts(all_hosts, PREVIOUS_PROTOCOL - 1));
            let mut world = converged_cluster(&config);

            OneSidedRefusal::install_old_release(&mut world, case.old);
            for &host in case.new {
                world.inject_fault(Fault::Restart { host });
            }

            advance(&mut world, REST_MS);
            case.assert_one_side_serves(&world);

            case.upgrade(&mut world);
        }
    }
}
