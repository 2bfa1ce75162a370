//! Stories of one host's fault, or of an operator at work: the other hosts lose nothing, and take over that host's slices within
//! a stated time.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::{Input, Partition};
use onemac_core::report::{Heard, HostState, Report, Stamp};
use onemac_core::time::Timing;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Kind, Router};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, Planned};
use onemac_sim::name::name;
use onemac_sim::network::Damage;
use onemac_sim::stories::{asleep, at, bits, config, cut, node, owned, passes, two_sides, violations, whole};
use onemac_sim::whole::is_whole;
use onemac_sim::world::{Violation, World};

const BOTH: [Partition; 2] = [Partition::Serve, Partition::Majority];

fn breaks_nothing(seeds: u64, plan: &[Planned], config: &Config) {
    let broken = violations(seeds, None, plan, config);
    let first = broken.first().map(ToString::to_string).unwrap_or_default();
    assert!(broken.is_empty(), "{:?}: {} of {seeds} runs: {first}", config.partition, broken.len());
}

/// Checks only that no slice has two owners, for plans in which nothing more can be promised.
fn never_two_owners(seeds: u64, plan: &[Planned], config: &Config) {
    let mut broken = violations(seeds, None, plan, config);
    broken.retain(|v| v.property == "never two owners");
    let first = broken.first().map(ToString::to_string).unwrap_or_default();
    assert!(broken.is_empty(), "{:?}: {} of {seeds} runs: {first}", config.partition, broken.len());
}

fn is_whole_within(world: &mut World, ms: u64) -> bool {
    world.run(world.now + ms * MS, is_whole) == Ok(true)
}

#[test]
fn a_restart_keeps_its_life() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, Fault::Restart { host: 1 })], &config(3, policy));
    }
}

#[test]
fn restarts_of_all_hosts_one_after_another_keep_all_lives() {
    let plan: Vec<Planned> =
        (0..5).map(|host| at(4000 + 500 * host as u64, Fault::Restart { host })).collect();
    for policy in BOTH {
        breaks_nothing(20, &plan, &config(5, policy));
    }
}

#[test]
fn a_kernel_that_takes_no_renewals_loses_its_share_to_others() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, Fault::NoRenewals { host: 1, ms: 4000 })], &config(4, policy));
    }
}

#[test]
fn a_kernel_that_hangs_loses_its_share_to_others() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, Fault::KernelStuck { host: 1, ms: 4000 })], &config(4, policy));
    }
}

#[test]
fn a_deaf_host_costs_its_own_share() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, Fault::Deaf { host: 0, ms: 4000 })], &config(5, policy));
    }
}

/// The host's definition keeps it from serving, so it joins for ever; then it receives nothing any more.
#[test]
fn a_joining_host_that_goes_deaf_costs_nobody_anything() {
    for (policy, ms) in BOTH.into_iter().flat_map(|policy| [600, 830, 860, 2000].map(|ms| (policy, ms))) {
        let plan = [
            at(500, Fault::Kill { host: 0 }),
            at(600, Fault::Start { host: 0, incarnation: Incarnation::OtherDefinition }),
            at(6000, Fault::Deaf { host: 0, ms }),
        ];
        breaks_nothing(50, &plan, &config(5, policy));
    }
}

/// The next agent knows since when nothing has been received.
#[test]
fn a_host_that_is_restarted_while_it_is_deaf_costs_its_own_share() {
    for ms in (50..800).step_by(50) {
        let plan = [at(4000, Fault::Deaf { host: 1, ms: 2000 }), at(4000 + ms, Fault::Restart { host: 1 })];
        breaks_nothing(10, &plan, &config(4, Partition::Serve));
    }
}

#[test]
fn a_mute_host_costs_its_own_share() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, Fault::Mute { host: 0, ms: 4000 })], &config(5, policy));
    }
}

/// The host's service device receives clients' packets, so it does not know that it is deaf.
#[test]
fn a_host_that_hears_its_clients_alone_costs_its_own_share() {
    for policy in BOTH {
        breaks_nothing(50, &[at(4000, cut(&[1, 2, 3, 4], &[0], 4000))], &config(5, policy));
    }
}

/// Reports of serving hosts are too large for some path, those of a joining host are not.
#[test]
fn a_newcomer_that_no_full_report_reaches_costs_nobody_anything() {
    let plan = [
        at(4000, Fault::Kill { host: 0 }),
        at(5500, Fault::Narrow { from: bits(&[1, 2, 3, 4]), to: bits(&[0]), bytes: 182, ms: 4000 }),
        at(6000, Fault::Start { host: 0, incarnation: Incarnation::Later }),
    ];
    for policy in BOTH {
        breaks_nothing(50, &plan, &Config { trouble_ms: 10_000, ..config(5, policy) });
    }
}

/// While one host is deaf another dies: the living take over the dead one's slices.
#[test]
fn a_deaf_host_keeps_nobody_from_taking_over_from_the_dead() {
    for policy in BOTH {
        for seed in 0..20 {
            let config = Config { seed, ..config(5, policy) };
            let mut world = whole(&config);
            world.hosts[0].deaf = 1;
            assert_eq!(world.run(world.now + 3000 * MS, |_| false), Ok(false), "{policy:?}, seed {seed}");
            world.kill(2);
            let all_served = |w: &World| {
                (1..5).map(|h| w.accepts(h).len()).sum::<u32>() == config.slices && w.accepts(0).is_empty()
            };
            let within = world.now + config.healing_bound();
            assert_eq!(world.run(within, all_served), Ok(true), "{policy:?}, seed {seed}");
        }
    }
}

#[test]
fn who_hears_two_sides_votes_for_neither_alone() {
    breaks_nothing(100, &two_sides(), &config(5, Partition::Majority));
}

#[test]
fn a_reload_costs_nobody_anything() {
    for gap_ms in [0, 1, 5, 300] {
        let stage = |host: usize| at(4000 + gap_ms * host as u64, Fault::Stage { host, definition: 1 });
        let plan: Vec<Planned> = (0..6).map(stage).collect();
        for policy in BOTH {
            breaks_nothing(30, &plan, &config(6, policy));
        }
    }
}

/// ns0 waits with the next definition for the others. ns1 gets it right after its start, before any report: it changes alone, and
/// waits until the others have the definition too.
#[test]
fn a_host_that_has_just_started_leads_nobody_to_another_definition() {
    let stage = |ms, host| at(ms, Fault::Stage { host, definition: 1 });
    let start = Fault::Start { host: 1, incarnation: Incarnation::Later };
    let mut plan = vec![at(3000, Fault::Leave { host: 1 }), stage(5000, 0), at(5100, start), stage(5102, 1)];
    plan.extend((2..6).map(|host| stage(7000, host)));
    for policy in BOTH {
        breaks_nothing(50, &plan, &Config { kind: Kind::Operator, ..config(6, policy) });
    }
}

/// Where too few hosts are left for a majority, the operator is warned before the leave begins, and accepts the cost.
#[test]
fn a_leave_silences_nobody() {
    for (policy, hosts) in [(Partition::Serve, 2), (Partition::Serve, 3), (Partition::Majority, 3)] {
        for host in 0..hosts {
            breaks_nothing(20, &[at(4000, Fault::Leave { host })], &config(hosts, policy));
        }
    }
}

#[test]
fn drains_and_weights_cost_nobody_anything() {
    let command = |ms, host, command| at(ms, Fault::Command { host, command });
    let plan = [
        command(4000, 1, AdminCommand::Drain),
        command(4300, 2, AdminCommand::Weight(3)),
        command(5000, 1, AdminCommand::Resume),
        command(5010, 2, AdminCommand::Weight(0)),
        command(6000, 2, AdminCommand::Weight(1)),
    ];
    for policy in BOTH {
        breaks_nothing(50, &plan, &config(4, policy));
    }
}

/// The others stop counting on a host while it is not heard; then it is heard again, deaf, before it takes over.
#[test]
fn a_lease_ends_when_a_host_is_heard_again_that_has_not_heard() {
    let plan = [at(4000, cut(&[0], &[1], 3000)), at(4000, cut(&[1], &[0], 650))];
    breaks_nothing(100, &plan, &config(2, Partition::Serve));
}

fn with_timing(heartbeat_ms: u64, lease_ms: u64, hosts: usize) -> Config {
    let ms = Duration::from_millis;
    let timing = Timing { heartbeat: ms(heartbeat_ms), lease: ms(lease_ms) };
    Config { timing, ..config(hosts, Partition::Serve) }
}

#[test]
fn the_shortest_leases_have_one_owner_when_one_way_is_cut() {
    for (loss, heartbeat_ms, lease_ms) in [(0, 50, 250), (100, 100, 500), (300, 50, 250)] {
        let plan =
            [at(3500, Fault::Weather { loss, doubles: 0, slow_ms: 8 }), at(4000, cut(&[0], &[1], 2000))];
        never_two_owners(200, &plan, &with_timing(heartbeat_ms, lease_ms, 2));
    }
}

/// A joining host hears no other, and the only other host hears it a tenth of a second late.
#[test]
fn a_newcomer_that_is_heard_late_has_not_taken_over_before() {
    let plan = [
        at(1000, Fault::Kill { host: 1 }),
        at(4900, cut(&[0], &[1], 4000)),
        at(4900, Fault::Link { from: bits(&[1]), to: bits(&[0]), loss: 0, late_ms: 100, ms: 4000 }),
        at(5000, Fault::Start { host: 1, incarnation: Incarnation::Later }),
    ];
    breaks_nothing(50, &plan, &config(2, Partition::Serve));
}

/// A joining host hears no other. The only other host hears its first reports late, and then its kernel hangs, which would have
/// to shorten a lease.
#[test]
fn no_lease_need_be_shortened_for_a_newcomer() {
    let plan = [
        at(1000, Fault::Kill { host: 1 }),
        at(4900, cut(&[0], &[1], 4000)),
        at(4900, Fault::Link { from: bits(&[1]), to: bits(&[0]), loss: 0, late_ms: 300, ms: 250 }),
        at(5000, Fault::Start { host: 1, incarnation: Incarnation::Later }),
        at(5140, Fault::KernelStuck { host: 0, ms: 800 }),
    ];
    breaks_nothing(100, &plan, &config(2, Partition::Serve));
}

/// A checkpoint that cannot be written leaves the former one in place.
#[test]
fn an_old_checkpoint_makes_no_second_owner() {
    let plan = [
        at(4000, Fault::NoCheckpoint { host: 0, ms: 4000, removed: false }),
        at(4100, Fault::Unplug { host: 0, ms: 50, gossip_too: false }),
        at(4500, Fault::Kill { host: 2 }),
        at(6500, Fault::Kill { host: 0 }),
        at(6600, Fault::Start { host: 0, incarnation: Incarnation::Same }),
    ];
    for policy in BOTH {
        breaks_nothing(100, &plan, &config(4, policy));
    }
}

/// ns2 is dead. Its reports arrive again, in the old order, at ns1, which has just started.
#[test]
fn the_words_of_the_dead_said_again_keep_nobody_from_agreeing() {
    for policy in BOTH {
        for seed in 0..20 {
            let config = Config { seed, ..config(3, policy) };
            let plan = [
                at(4000, Fault::Kill { host: 2 }),
                at(6500, Fault::Kill { host: 1 }),
                at(8000, Fault::Start { host: 1, incarnation: Incarnation::Later }),
                at(8001, Fault::Replay { of: 2, to: 1, ms: 9000 }),
            ];
            let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
            assert_eq!(world.run(8100 * MS, |_| false), Ok(false));
            let within = (config.healing_bound() / MS) as u64;
            assert!(is_whole_within(&mut world, within), "{policy:?}, seed {seed}");
        }
    }
}

/// ns2 dies while its datagrams do not get out; its last reports arrive seconds later, when all others have gone on without it.
#[test]
fn late_words_of_the_dead_cost_nobody_anything() {
    let plan = [
        at(4000, Fault::Mute { host: 2, ms: 1000 }),
        at(4700, Fault::Kill { host: 2 }),
        at(7000, Fault::Replay { of: 2, to: 0, ms: 500 }),
    ];
    for policy in BOTH {
        breaks_nothing(50, &plan, &config(4, policy));
    }
}

/// ns3 leaves, and waits for its connections. It is cut off while the others change to another definition, so it has the old one
/// when ns4 dies, or when all others are restarted. It holds no slices, so no host waits for it.
#[test]
fn a_host_that_waits_for_its_connections_keeps_nobody_from_agreeing() {
    for all_anew in [false, true] {
        // With the other policy ns3 serves the clients on its side meanwhile.
        let mut world = whole(&Config { connections_end: 0, ..config(5, Partition::Majority) });
        world.befall(Fault::Leave { host: 3 });
        passes(&mut world, 1000);
        world.befall(cut(&[3], &[0, 1, 2, 4], 2000));
        world.befall(cut(&[0, 1, 2, 4], &[3], 2000));
        passes(&mut world, 1500);
        [0, 1, 2, 4].into_iter().for_each(|host| world.befall(Fault::Stage { host, definition: 1 }));
        passes(&mut world, 2000);
        world.kill(4);
        if all_anew {
            (0..3).for_each(|host| world.kill(host));
            (0..3).for_each(|host| world.start(host, Incarnation::Later));
        }
        passes(&mut world, 4000);
        assert_eq!(owned(&world).iter().sum::<u32>(), 16, "all anew: {all_anew}");
    }
}

/// The last report of ns2 is late, so it acknowledges nothing new: it bounds the others' leases until ns2 has been silent for
/// half a lease, and that is shortly before these end.
#[test]
fn the_last_word_of_the_dead_may_be_late() {
    let config = config(4, Partition::Serve);
    for late_ms in (200..290).step_by(10) {
        let mut world = whole(&config);
        world.befall(Fault::Link { from: bits(&[2]), to: bits(&[0, 1, 3]), loss: 0, late_ms, ms: 3000 });
        passes(&mut world, 1000);
        world.kill(2);
        passes(&mut world, 2000);
        let incarnations = [0, 1, 3].map(|host| node(&world, host).incarnation());
        assert_eq!(incarnations, [1000; 3], "{late_ms} ms late");
    }
}

/// A host is away for any time, in any way: the others notice neither that nor its return.
#[test]
fn a_host_that_comes_back_costs_nobody_anything() {
    type Away = fn(u64) -> Vec<Planned>;
    let ways: [(&str, Away); 7] = [
        ("mute", |ms| vec![at(4000, Fault::Mute { host: 1, ms })]),
        ("deaf", |ms| vec![at(4000, Fault::Deaf { host: 1, ms })]),
        ("unplugged", |ms| vec![at(4000, Fault::Unplug { host: 1, ms, gossip_too: true })]),
        ("unplugged but for gossip", |ms| vec![at(4000, Fault::Unplug { host: 1, ms, gossip_too: false })]),
        ("stopped", |ms| vec![at(4000, Fault::Pause { host: 1, ms, kernel_goes_on: true })]),
        ("killed", |ms| {
            let start = Fault::Start { host: 1, incarnation: Incarnation::Same };
            vec![at(4000, Fault::Kill { host: 1 }), at(4000 + ms, start)]
        }),
        ("deaf, then heard again", |ms| {
            vec![at(4000, Fault::Deaf { host: 1, ms: 4000 }), at(4100, Fault::Mute { host: 1, ms })]
        }),
    ];
    let mut broken = Vec::new();
    for policy in BOTH {
        for (way, faults) in ways {
            for ms in (50..1500).step_by(40) {
                let found =
                    violations(4, None, &faults(ms), &Config { trouble_ms: 6500, ..config(3, policy) });
                let told = |first: &Violation| format!("{policy:?}, {way} for {ms} ms: {first}");
                broken.extend(found.first().map(told));
            }
        }
    }
    assert!(broken.is_empty(), "{} times:\n{}", broken.len(), broken.join("\n"));
}

/// All others have died, and clients are few: the host must not take itself for deaf.
#[test]
fn the_last_host_serves_however_few_its_clients_are() {
    for frames_every_ms in [100, 500, 2000] {
        let config = Config { frames_every_ms, ..config(2, Partition::Serve) };
        breaks_nothing(20, &[at(4000, Fault::Kill { host: 0 })], &config);
    }
}

/// A machine with the secret sends reports under a name that no definition has.
#[test]
fn names_outside_the_definition_count_for_nothing() {
    let mut world = whole(&config(3, Partition::Serve));
    let definition = world.cluster.definition;
    for seq in 1..100 {
        let stamp = Stamp { incarnation: 5, seq };
        let report = Arc::new(Report::plain("stranger".into(), stamp, definition, HostState::Serving));
        (0..3).for_each(|host| {
            world.feed(host, Input::Heard(vec![Heard::by(&name(host), Arc::clone(&report))]))
        });
        assert!(is_whole(&world));
        assert_eq!(world.run(world.now + 50 * MS, |_| false), Ok(false));
    }
}

#[test]
fn the_last_incarnation_of_all_is_no_end() {
    let mut world = whole(&config(3, Partition::Serve));
    let stamp = Stamp { incarnation: u64::MAX, seq: 1 };
    let definition = world.cluster.definition;
    let report = Arc::new(Report::plain("ns0".into(), stamp, definition, HostState::Serving));
    world.feed(0, Input::Heard(vec![Heard::by(&name(0), report)]));
    let others_serve = |w: &World| w.accepts(1).len() + w.accepts(2).len() == 16 || is_whole(w);
    assert_eq!(world.run(world.now + 4000 * MS, others_serve), Ok(true));
}

/// Damages of one port that real networks have, for several leases. No other host loses its lease, and no slice of another one is
/// unserved for longer than a move takes.
#[test]
fn a_damaged_port_costs_its_own_host_alone() {
    let none = Damage::default();
    let damages = [
        ("receives 3 % of its frames", Damage { loss: 970, ..none }, none),
        (
            "is 300 ms late in each direction",
            Damage { late_ms: 300, ..none },
            Damage { late_ms: 300, ..none },
        ),
        ("answers 600 ms late", none, Damage { late_ms: 600, ..none }),
        ("hears 600 ms late", Damage { late_ms: 600, ..none }, none),
        ("gets its frames in one burst a second", Damage { burst_ms: 1000, ..none }, none),
        ("is late by 0 to 400 ms", Damage { jitter_ms: 400, ..none }, Damage { jitter_ms: 400, ..none }),
        ("gets no large frames", Damage { largest: 450, ..none }, none),
        ("gets no datagrams", Damage { no_datagrams: true, ..none }, none),
        ("receives nothing", Damage { loss: 1000, ..none }, none),
        ("sends nothing", none, Damage { loss: 1000, ..none }),
    ];
    let config = Config { kind: Kind::Lone(1), ..config(4, Partition::Serve) };
    let mut broken = Vec::new();
    for (what, into, out) in damages {
        let plan = [at(4000, Fault::Port { host: 1, into, out, ms: 12_000 })];
        let found = violations(50, None, &plan, &Config { trouble_ms: 18_000, ..config.clone() });
        broken.extend(found.first().map(|first| format!("{what}: {} of 50: {first:?}", found.len())));
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// A host hears and answers late, by about a lease in all. For a moment it hears no majority and reports that; the report comes
/// when the lease that it ends has almost run out.
#[test]
fn a_host_that_is_late_by_a_lease_costs_the_majority_nothing() {
    let config = Config { kind: Kind::Lone(1), trouble_ms: 9000, ..config(4, Partition::Serve) };
    let late = |late_ms| Damage { late_ms, ..Damage::default() };
    let mut broken = Vec::new();
    for into in [250, 330, 360, 390, 1000] {
        for out in [250, 425, 450, 475] {
            let plan = [at(4000, Fault::Port { host: 1, into: late(into), out: late(out), ms: 4000 })];
            let found = violations(7, None, &plan, &config);
            broken.extend(found.first().map(|first| format!("{into} and {out} ms: {first:?}")));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// Its host has the name of one of ours, and a later incarnation. Another host of ours dies and returns meanwhile.
#[test]
fn a_stranger_with_the_secret_or_without_costs_nothing() {
    for has_secret in [true, false] {
        let mut world = whole(&config(3, Partition::Serve));
        let incarnation = node(&world, 0).incarnation();
        world.befall(Fault::Stranger { named: 0, has_secret });
        world.kill(1);
        passes(&mut world, 3000);
        world.start(1, Incarnation::Later);
        assert_eq!(world.run(world.now + 3000 * MS, is_whole), Ok(true));
        assert_eq!(node(&world, 0).incarnation(), incarnation);
        assert_eq!(world.hosts[2].node.as_mut().map(|agent| agent.frames.is_copied()), Some(has_secret));
    }
}

#[test]
fn a_cluster_waits_for_a_foreign_owner_and_a_host_whose_answers_vanish_yields() {
    let mut world = asleep(&config(3, Partition::Serve));
    world.befall(Fault::ForeignOwner { ms: 5000 });
    (0..3).for_each(|host| world.start(host, Incarnation::Later));
    passes(&mut world, 4900);
    assert_eq!(owned(&world), [0; 3]);
    assert_eq!(world.run(world.now + 3000 * MS, is_whole), Ok(true));
    world.befall(Fault::AnswersVanish { host: 0, ms: 8000 });
    passes(&mut world, 5500);
    assert_eq!((owned(&world)[0], owned(&world).iter().sum()), (0, 16));
}

/// The host's word that it stays aside comes late, so the others may lose their slices, but not for good. Where no router tells
/// it of its trouble, it may be the one that serves afterwards.
#[test]
fn after_a_host_has_become_late_both_ways_all_slices_are_served_again() {
    let bursts = |burst_ms| Damage { burst_ms, ..Damage::default() };
    let plan = [at(4000, Fault::Port { host: 1, into: bursts(687), out: bursts(535), ms: 60_000 })];
    for seed in 60..100 {
        let router = if seed % 2 == 1 { Router::Plain } else { Router::RateLimited };
        let config = Config { seed, router, ..config(4, Partition::Serve) };
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        passes(&mut world, 12_000);
        for _ in 0..20 {
            passes(&mut world, 200);
            let owned = owned(&world);
            assert!(
                owned.iter().sum::<u32>() == 16 && (owned[1] == 0 || router != Router::Plain),
                "{seed}: {owned:?}"
            );
        }
    }
}
