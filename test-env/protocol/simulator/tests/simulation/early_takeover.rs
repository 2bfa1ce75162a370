//! While a peer is in doubt, the other hosts answer its DNS queries too.

use onemac_core::node::Partition;
use onemac_core::report::PREVIOUS_PROTOCOL;
use onemac_decisions::early_takeover::{EarlyTakeover, EarlyTakeovers, HOLD};
use onemac_sim::check::Checks;
use onemac_sim::check::early_takeover::{describe_remainder, end_bound};
use onemac_sim::clock::{MS, SimTime, nanos};
use onemac_sim::config::{Config, Releases};
use onemac_sim::convergence::is_converged;
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::files::{DNS_CHECK_FALL, HEALTH_CHECK_INTERVAL, NO_EARLY_TAKEOVER};
use onemac_sim::mask::Mask;
use onemac_sim::name::name;
use onemac_sim::relay::RelayMode;
use onemac_sim::run::recover;
use onemac_sim::scenarios::{advance, bits, config};
use onemac_sim::world::World;

const FOREVER: u64 = 3_600_000;
const SERVICE: &str = "default";
const SEEDS: u64 = 4;

fn flooding(hosts: usize) -> impl Iterator<Item = Config> {
    let config = config(hosts, Partition::Serve)
        .with_nameservers()
        .with_releases(Releases::Current);
    (0..SEEDS).map(move |seed| Config {
        seed,
        ..config.clone()
    })
}

fn relaying(hosts: usize) -> impl Iterator<Item = Config> {
    let relay = Some(RelayMode {
        has_one_ipv4_vip: true,
        ..RelayMode::default()
    });
    flooding(hosts).map(move |config| Config {
        relay,
        is_dual_stack: false,
        ..config
    })
}

/// Returns a converged cluster in which every host has the weight 1.
fn start(config: &Config) -> World {
    let mut world = World::new(config.clone(), &[], Checks::new(config, &[]));
    world.edit_first_file(|file| file.hosts.iter_mut().for_each(|host| host.weight = 1));

    settle(&mut world);
    assert!(is_converged(&world));
    world
}

/// Runs until the slices have moved. Each seed ends at another point between two heartbeats.
fn settle(world: &mut World) {
    let ms = world.config.recovery_bound() / MS + world.config.seed * 30;
    advance(world, ms);
}

fn receiver(world: &World) -> Option<usize> {
    world.neighbours.next_hop(world.vips[0])
}

/// Returns a host that has slices, and that no other host's queries pass through.
fn plain_owner(world: &World) -> usize {
    let is_plain =
        |host: &usize| Some(*host) != receiver(world) && !world.accepted_slices(*host).is_empty();
    let owner = (0..world.hosts.len()).find(is_plain);
    owner.expect("two hosts have slices")
}

fn heartbeats(world: &World, count: u32) -> SimTime {
    nanos(world.config.timing.heartbeat * count)
}

/// The fault begins just after an acknowledgement. A late timer and the kernel then take less than
/// a heartbeat.
fn silence_bound(world: &World) -> SimTime {
    nanos(world.config.timing.doubt_timeout()) + heartbeats(world, 1)
}

/// The socket is looked up at the next heartbeat. The report and the kernels take less than another.
fn crash_bound(world: &World) -> SimTime {
    heartbeats(world, 2)
}

fn unanswered(world: &World) -> Vec<u32> {
    let slices = 0..world.config.total_slices();
    let is_unanswered = |slice: &u32| world.hosts_replying_to_query(*slice).is_empty();
    slices.filter(is_unanswered).collect()
}

fn early_slices(world: &World, host: usize) -> Mask {
    let slices = 0..world.config.total_slices();
    let mut early = Mask::default();
    early.extend(slices.filter(|slice| world.answers_early(host, *slice)));
    early
}

fn is_early(world: &World) -> bool {
    (0..world.hosts.len()).any(|host| !early_slices(world, host).is_empty())
}

#[track_caller]
fn assert_never(world: &mut World, time: SimTime, is_wrong: impl Fn(&World) -> bool) {
    let result = world.run(world.now + time, is_wrong);
    let seed = world.config.seed;
    let at_ms = world.now / MS;
    let unanswered = unanswered(world);
    assert_eq!(
        result,
        Ok(false),
        "seed {seed} at {at_ms} ms, with {unanswered:?} unanswered"
    );
}

/// Asserts that queries are lost only for `bound` after a fault, until well after the failover.
#[track_caller]
fn assert_short_outage(world: &mut World, fault: Fault, bound: SimTime) {
    world.inject_fault(fault);
    assert!(!unanswered(world).is_empty(), "the fault has no effect");
    advance(world, bound / MS);

    let time = world.config.recovery_bound();
    assert_never(world, time, |world| !unanswered(world).is_empty());
    assert!(world.counts.early_takeovers > 0);
}

fn crash(host: usize, ms: u64) -> Fault {
    let service = 0;
    Fault::ServerCrash { host, service, ms }
}

/// Returns how long a crashed server's check still counts as passing, at least.
fn time_until_unhealthy() -> SimTime {
    nanos(HEALTH_CHECK_INTERVAL * u32::from(DNS_CHECK_FALL - 1))
}

fn hides_closed_port(world: &World, host: usize) -> bool {
    let takeover = world.hosts[host].kernel.early_takeovers.get(SERVICE);
    takeover.is_some_and(|it| !it.covered.is_empty())
}

#[test]
fn power_cut_leaves_no_gap_until_the_failover() {
    for hosts in [2, 4] {
        for config in flooding(hosts).chain(relaying(hosts)) {
            let mut world = start(&config);
            let host = plain_owner(&world);

            let bound = silence_bound(&world);
            assert_short_outage(&mut world, Fault::PowerCut { host }, bound);
            assert!(is_converged(&world));
            assert_eq!(describe_remainder(&world), None);
        }
    }
}

#[test]
fn host_that_receives_nothing_is_doubted() {
    for config in [2, 4].into_iter().flat_map(flooding) {
        let mut world = start(&config);
        let host = plain_owner(&world);

        // It acknowledges the last report that it has received with its next heartbeat.
        let bound = silence_bound(&world) + heartbeats(&world, 1);
        let fault = Fault::CannotReceive { host, ms: FOREVER };
        assert_short_outage(&mut world, fault, bound);
    }
}

#[test]
fn blip_moves_no_slice_and_the_doubt_is_held() {
    for config in flooding(2) {
        let mut world = start(&config);
        let moves = world.counts.moves;
        let ms = silence_bound(&world) / MS;

        world.inject_fault(Fault::CannotSend { host: 1, ms });
        advance(&mut world, ms);
        assert_eq!(early_slices(&world, 0), world.accepted_slices(1));

        assert_never(&mut world, nanos(HOLD), |world| !is_early(world));
        advance(&mut world, (end_bound(&config) - nanos(HOLD)) / MS);
        assert_eq!(describe_remainder(&world), None);
        assert_eq!(world.counts.moves, moves);
    }
}

#[test]
fn closed_port_leaves_no_gap_until_the_check_fails() {
    for hosts in [2, 4] {
        for config in flooding(hosts).chain(relaying(hosts)) {
            // In relay mode, one of them is the receiver.
            for pick in [plain_owner, |world: &World| receiver(world).unwrap_or(1)] {
                let mut world = start(&config);
                let host = pick(&world);

                let bound = crash_bound(&world);
                assert_short_outage(&mut world, crash(host, FOREVER), bound);
                assert_eq!(describe_remainder(&world), None);
            }
        }
    }
}

#[test]
fn passed_check_ends_the_report_of_a_closed_port() {
    for config in flooding(2) {
        let mut world = start(&config);
        let ms = crash_bound(&world) / MS;

        world.inject_fault(crash(1, ms + 1));
        advance(&mut world, ms);
        assert!(hides_closed_port(&world, 1) && is_early(&world));

        let time = nanos(HEALTH_CHECK_INTERVAL) + heartbeats(&world, 1);
        advance(&mut world, time / MS);
        assert_eq!(describe_remainder(&world), None);
    }
}

#[test]
fn closed_port_is_not_hidden_unless_a_peer_can_answer() {
    for config in flooding(2) {
        let with_old_peer = Releases::Hosts(bits(&[0]), PREVIOUS_PROTOCOL);
        let mut mixed = start(&config.clone().with_releases(with_old_peer));
        mixed.inject_fault(crash(1, FOREVER));
        assert_never(&mut mixed, time_until_unhealthy(), |world| {
            hides_closed_port(world, 1)
        });

        let mut world = start(&config);
        world.inject_fault(crash(0, FOREVER));
        world.inject_fault(crash(1, FOREVER));
        let ms = crash_bound(&world) / MS;
        advance(&mut world, ms);
        assert_eq!(describe_remainder(&world), None);
    }
}

#[test]
fn closed_port_is_hidden_only_in_the_slices_that_a_peer_answers() {
    for config in flooding(3) {
        let with_old_peer = Releases::Hosts(bits(&[0]), PREVIOUS_PROTOCOL);
        let mut world = start(&config.with_releases(with_old_peer));
        world.inject_fault(crash(1, FOREVER));
        let ms = crash_bound(&world) / MS;
        advance(&mut world, ms);

        let takeover = |host: usize| &world.hosts[host].kernel.early_takeovers[SERVICE];
        assert_eq!(takeover(1).covered, takeover(2).slices);
        assert!(!unanswered(&world).is_empty());
    }
}

#[test]
fn host_of_the_previous_release_is_doubted() {
    for config in flooding(2) {
        let releases = Releases::Hosts(bits(&[1]), PREVIOUS_PROTOCOL);
        let mut world = start(&config.with_releases(releases));

        let bound = silence_bound(&world);
        assert_short_outage(&mut world, Fault::PowerCut { host: 1 }, bound);
    }
}

#[test]
fn host_that_doubts_several_peers_answers_for_none() {
    for config in flooding(4) {
        let mut world = start(&config);
        world.inject_fault(Fault::PowerCut { host: 0 });
        world.inject_fault(Fault::PowerCut { host: 1 });

        // Their last acknowledgements were up to a heartbeat apart.
        let ms = silence_bound(&world) / MS;
        advance(&mut world, ms);
        assert_never(&mut world, config.recovery_bound(), is_early);
    }
}

#[test]
fn last_resort_does_not_answer_early() {
    for command in [AdminCommand::Drain, AdminCommand::Weight(0)] {
        for config in flooding(2) {
            let mut world = start(&config);
            world.inject_fault(Fault::Command { host: 0, command });
            settle(&mut world);

            world.inject_fault(Fault::PowerCut { host: 1 });
            assert_never(&mut world, config.recovery_bound(), is_early);
            assert!(unanswered(&world).is_empty(), "ns0 is the last resort");
        }
    }
}

#[test]
fn reload_switches_early_takeover_off() {
    for config in flooding(2) {
        let mut world = start(&config);
        world.inject_fault(Fault::Apply {
            host: 0,
            config: NO_EARLY_TAKEOVER,
        });
        settle(&mut world);
        world.command(1, AdminCommand::Weight(1));
        settle(&mut world);

        world.inject_fault(Fault::PowerCut { host: 1 });
        assert!(!unanswered(&world).is_empty());
        assert_never(&mut world, config.recovery_bound(), is_early);
    }
}

/// Returns a cluster in which ns0 has wrongly decided to answer all queries for ns1.
fn with_wrong_takeover(mut world: World) -> World {
    let takeover = EarlyTakeover {
        peer: Some(name(1)),
        slices: (0..world.config.slices).collect(),
        ..EarlyTakeover::default()
    };
    world.request_early_takeovers(0, EarlyTakeovers::from([(SERVICE.into(), takeover)]));
    world
}

fn violated_property(mut world: World) -> Option<&'static str> {
    let end = world.now + world.config.recovery_bound();
    Some(world.run(end, |_| false).err()?.property)
}

#[test]
fn check_finds_an_early_answer_without_a_fault() {
    for config in flooding(2) {
        let world = with_wrong_takeover(start(&config));
        let expected = "no early answer without a fault";
        assert_eq!(violated_property(world), Some(expected));
    }
}

#[test]
fn check_finds_an_early_answer_without_a_lease() {
    for config in flooding(2) {
        let mut world = with_wrong_takeover(start(&config));
        let ms = FOREVER;
        world.inject_fault(Fault::NoRenewals { host: 0, ms });

        let expected = "no early answer without a lease";
        assert_eq!(violated_property(world), Some(expected));
    }
}

#[test]
fn check_finds_two_early_answers() {
    for config in flooding(3) {
        let mut world = start(&config);
        world.inject_fault(Fault::PowerCut { host: 1 });
        let ms = silence_bound(&world) / MS;
        advance(&mut world, ms);

        let expected = "one early answer for a slice";
        assert_eq!(
            violated_property(with_wrong_takeover(world)),
            Some(expected)
        );
    }
}

#[test]
fn check_finds_an_early_takeover_that_never_ends() {
    let config = flooding(2).next().unwrap();
    let mut world = with_wrong_takeover(start(&config));
    world.inject_fault(Fault::RouterDown { ms: 1 });

    assert_eq!(recover(world).unwrap_err().property, "early takeover ends");
}
