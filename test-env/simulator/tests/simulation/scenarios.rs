//! Stories that random faults produce too rarely.

use onemac_core::node::{Mutation, Partition};
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, Planned};
use onemac_sim::run::run;
use onemac_sim::stories::{at, bits, config, cut, no_datagrams, violations};
use onemac_sim::whole::is_whole;
use onemac_sim::world::World;

/// Two definitions. ns1 listens with the other one and is cut off; ns2, which was joining when ns1 last heard it, serves again
/// with ns0. When ns1 gives up ns0 and begins to serve, the reports that ns2 sent while joining are no answer to that.
#[test]
fn what_was_answered_before_a_view_was_entered_again_does_not_count() {
    let plan = [
        at(142, Fault::Kill { host: 1 }),
        at(156, Fault::Start { host: 1, incarnation: Incarnation::OtherDefinition }),
        at(311, cut(&[1, 2], &[0], 878)),
        at(831, Fault::Kill { host: 0 }),
        at(1299, cut(&[0, 2], &[1], 775)),
        at(1299, cut(&[1], &[0, 2], 775)),
        at(1384, Fault::Start { host: 0, incarnation: Incarnation::Later }),
    ];
    let broken = |rule: Option<Mutation>| violations(40, rule, &plan, &config(3, Partition::Serve));
    assert_eq!(broken(None), []);
    assert!(broken(Some(Mutation::OldAnswers)).iter().any(|v| v.property == "never two owners"));
}

/// ns1 begins a new incarnation, and hears ns0 while its own kernel is not ready yet. It begins to listen only then, and no
/// longer hears ns0; ns0, which hears ns1, counts on being missed no sooner than an expiry after that. When ns2 comes, ns1 need
/// not listen any longer.
#[test]
fn who_was_heard_before_the_listening_began_is_not_given_up_sooner_than_the_others() {
    let plan = [
        at(100, Fault::Kill { host: 2 }),
        at(5000, Fault::Unplug { host: 1, ms: 50, gossip_too: false }),
        at(5000, Fault::KernelStuck { host: 1, ms: 285 }),
        at(5215, cut(&[0], &[1, 2], 3000)),
        at(5800, Fault::Start { host: 2, incarnation: Incarnation::Later }),
    ];
    assert_eq!(violations(100, None, &plan, &config(3, Partition::Serve)), []);
}

/// Five hosts, ns0 and ns4 cut from the rest: ns3 loses them half a second later than ns1 and ns2 do, and ns2
/// finds them again after it has agreed to go on without them, while ns1 still counts on that.
#[test]
fn an_answer_counts_for_a_majority_only_when_nobody_can_rely_on_an_older_one() {
    let mut plan = no_datagrams(5);
    for (one, other) in [(&[0, 4][..], &[1][..]), (&[1], &[0, 4])] {
        plan.push(at(4000, cut(one, other, 3000)));
    }
    for (one, other) in [(&[0, 4][..], &[2][..]), (&[2], &[0, 4])] {
        plan.push(at(4000, cut(one, other, 1030)));
    }
    for (one, other) in [(&[0, 4][..], &[3][..]), (&[3], &[0, 4])] {
        plan.push(at(4500, cut(one, other, 3000)));
    }
    plan.push(at(5020, cut(&[2], &[1, 3], 1000)));
    let outcome = |rule: Option<Mutation>| {
        run(&Config { mutation: rule, ..config(5, Partition::Majority) }, &plan, false).violation
    };
    assert_eq!(outcome(None), None);
    assert_eq!(outcome(Some(Mutation::NoProbation)).map(|v| v.property), Some("never two owners"));
}

/// The same faults, both policies: a slice has two owners where each side serves, and never with a majority.
#[test]
fn a_total_partition_has_an_owner_on_either_side_or_only_on_the_larger_one() {
    let plan = [at(4000, cut(&[0], &[1, 2], 3000)), at(4000, cut(&[1, 2], &[0], 3000))];
    let serve = run(&config(3, Partition::Serve), &plan, false);
    assert_eq!((serve.violation, serve.excused.times), (None, 1));
    let majority = run(&config(3, Partition::Majority), &plan, false);
    assert_eq!((majority.violation, majority.excused.times), (None, 0));
}

/// ns1 and ns2 do not hear each other, and half of the hosts are enough with ns0: both have a lease by the acknowledgements of
/// ns0. ns0 starts anew, or leaves. It acknowledges no host any more, so neither may take any slice for as long as its lease
/// still runs.
#[test]
fn a_lease_that_no_majority_proves_any_more_acquires_nothing() {
    let apart =
        [at(3000, Fault::Kill { host: 3 }), at(5000, cut(&[1], &[2], 4000)), at(5000, cut(&[2], &[1], 4000))];
    let anew = [
        at(7000, Fault::Kill { host: 0 }),
        at(7050, Fault::Start { host: 0, incarnation: Incarnation::Later }),
    ];
    let leaves = [
        at(4000, Fault::Command { host: 0, command: AdminCommand::Drain }),
        at(7000, Fault::Leave { host: 0 }),
    ];
    for goes in [&anew[..], &leaves] {
        let plan = [&apart, goes].concat();
        assert_eq!(violations(20, None, &plan, &config(4, Partition::Majority)), []);
    }
}

/// The agents stop for a moment just before. They do not notice a heartbeat's time of that, and each side serves that much
/// earlier.
#[test]
fn a_total_partition_is_one_whenever_the_agents_were_last_stopped() {
    let stop = |host| at(3970, Fault::Pause { host, ms: 300, kernel_goes_on: host == 0 });
    let parted = [at(4000, cut(&[0, 3], &[1, 2], 2100)), at(4000, cut(&[1, 2], &[0, 3], 2100))];
    let plan = [&parted[..], &[stop(0), stop(2), stop(3)]].concat();
    assert_eq!(violations(100, None, &plan, &config(4, Partition::Serve)), []);
}

/// ns2 is cut off, and its lease leaves the silent hosts out. Then it hears them again; they do not hear it and take over.
/// Its lease must end earlier now, but its kernel hangs.
#[test]
fn a_host_that_was_cut_off_and_whose_kernel_hangs_may_serve_for_the_rest_of_a_lease() {
    let cuts = [at(4000, cut(&[0, 1], &[2], 640)), at(4170, cut(&[2], &[0, 1], 2500))];
    let hangs = |ms| [&cuts[..], &[at(ms, Fault::KernelStuck { host: 2, ms: 1300 })]].concat();
    let broken = |plan: &[_]| violations(50, None, plan, &config(3, Partition::Serve));
    assert_eq!(broken(&cuts), []);
    assert_eq!(broken(&hangs(4470)), []);
    // If the kernel hangs before the host can have given up waiting for the others, the lease ends in time.
    assert_eq!(broken(&hangs(4300)), []);
}

/// ns2 is cut off from the others for less than an expiry, and its agent dies and is continued meanwhile. It still hears no other
/// host, and takes over when the last agent would have. The others hear it, and their leases end by that one's acknowledgements.
#[test]
fn an_agent_that_goes_on_without_hearing_anybody_takes_over_after_the_others_leases() {
    let plan = [
        at(4000, cut(&[0, 1], &[2], 3000)),
        at(4040, cut(&[2], &[0, 1], 660)),
        at(4550, Fault::Kill { host: 2 }),
        at(4580, Fault::Start { host: 2, incarnation: Incarnation::Same }),
    ];
    assert_eq!(violations(100, None, &plan, &config(3, Partition::Serve)), []);
}

/// ns3 hears no other for ten seconds, in which ns1 starts a new incarnation, hears ns3 late, and then no more. When ns3 hears
/// ns1 again, the acknowledgement is older than a lease: ns1 is not a joining host that has yet to listen, but one that takes
/// over soon.
#[test]
fn an_answer_to_this_incarnation_may_be_older_than_the_lease() {
    let late = Fault::Link { from: bits(&[3]), to: bits(&[0, 1, 2]), loss: 100, late_ms: 1000, ms: 6916 };
    let plan =
        [at(13_060, cut(&[0, 1, 2], &[3], 9972)), at(15_380, late), at(19_844, cut(&[0, 2, 3], &[1], 8136))];
    assert_eq!(violations(200, None, &plan, &Config::of_faults(270_198, None, None)), []);
}

/// ns0 and ns1 speak two versions and wait for ns2, which speaks a third one and dies. Of the newer one's reports from then on,
/// half are lost and the rest come almost an expiry late: the older one waits for it that long, and no longer.
#[test]
fn two_versions_are_apart_where_words_take_longer_than_an_expiry() {
    let upgrade = |ms, host| [at(ms, Fault::Leave { host }), at(ms + 1000, Fault::Upgrade { host })];
    let mut plan = [upgrade(3000, 0), upgrade(3000, 1), upgrade(4500, 1)].concat();
    plan.push(at(6000, Fault::Link { from: bits(&[1]), to: bits(&[0]), loss: 500, late_ms: 800, ms: 6000 }));
    plan.push(at(7000, Fault::Kill { host: 2 }));
    let config = Config { trouble_ms: 12_000, ..config(3, Partition::Serve) };
    assert_eq!(violations(100, None, &plan, &config), []);
}

/// ns0 speaks a newer version and waits for the others. When it hears no other for an expiry it does not serve at once, for they
/// still do; and when it is heard again, ns3 is not told.
#[test]
fn who_waited_for_another_version_says_that_it_is_about_to_serve() {
    let plan = [
        at(7406, Fault::Upgrade { host: 0 }),
        at(14_475, cut(&[1, 2, 3, 4], &[0], 3260)),
        at(17_073, cut(&[0, 1, 2, 4], &[3], 7773)),
    ];
    assert_eq!(run(&Config::of_faults(62_652, None, None), &plan, false).violation, None);
}

/// ns3 is alone when its disk fails; then the others come. Its next agent finds the former checkpoint, and cannot write either:
/// it does not continue from that.
#[test]
fn what_an_agent_cannot_write_it_does_not_believe() {
    let leave = |host| at(3000, Fault::Leave { host });
    let come = |host| at(9000, Fault::Start { host, incarnation: Incarnation::Later });
    let mut plan = vec![leave(0), leave(1), leave(2), come(0), come(1), come(2)];
    plan.push(at(8000, Fault::NoCheckpoint { host: 3, ms: 8000, removed: false }));
    plan.push(at(13_000, Fault::Kill { host: 3 }));
    plan.push(at(13_100, Fault::Start { host: 3, incarnation: Incarnation::Same }));
    let config = Config { trouble_ms: 16_000, ..config(4, Partition::Serve) };
    assert_eq!(violations(20, None, &plan, &config), []);
}

/// ns1 changes to another definition, and has heard no other host with that when its agent dies. The next agent does not take it
/// for alone.
#[test]
fn an_agent_that_dies_right_after_a_reload_leaves_no_view_without_the_others() {
    for us in (0..4000).step_by(500) {
        let mut plan: Vec<_> = (0..3).map(|host| at(4000, Fault::Stage { host, definition: 1 })).collect();
        plan.push(Planned { at: 4000 * MS + us * 1000, fault: Fault::Kill { host: 1 } });
        plan.push(at(4050, Fault::Start { host: 1, incarnation: Incarnation::Same }));
        assert_eq!(violations(40, None, &plan, &config(3, Partition::Serve)), []);
    }
}

/// At a start and at a death every host sends reports to every other one at once.
#[test]
fn two_hundred_and_fifty_six_hosts_agree_within_three_seconds_of_a_death() {
    let config =
        Config { hosts: 256, slices: 256, reads_every_ms: 5, probes: false, ..config(256, Partition::Serve) };
    let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
    assert_eq!(world.run(6000 * MS, is_whole), Ok(true), "the cluster never came to be");
    assert!(world.hosts.iter().all(|host| host.node.is_some()));
    let died = world.now;
    world.kill(100);
    assert!(!is_whole(&world));
    assert_eq!(world.run(died + 3000 * MS, is_whole), Ok(true), "no agreement in time");
    println!("agreed {} ms after the death", (world.now - died) / MS);
}
