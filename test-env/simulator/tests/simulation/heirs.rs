//! Stories of owners that die while others have connections of their slices.

use onemac_core::node::{Input, Mutation, Partition};
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, Planned};
use onemac_sim::mask::Mask;
use onemac_sim::run::answering_bound;
use onemac_sim::stories::{at, config, cut, node, passes, violations, whole};
use onemac_sim::world::{Violation, World};

/// Returns a cluster whose connections stay until their host dies.
fn faithful(hosts: usize) -> Config {
    Config { connections_end: 0, ..config(hosts, Partition::Serve) }
}

fn command(ms: u64, host: usize, command: AdminCommand) -> Planned {
    at(ms, Fault::Command { host, command })
}

fn resets(violations: &[Violation]) -> usize {
    violations.iter().filter(|v| v.property == "no living connection is reset").count()
}

/// Returns the slices whose present owners reset the connections that lived on `dead`.
fn answered(world: &World, dead: usize) -> Mask {
    let mut all = Mask::default();
    for host in world.hosts.iter().filter(|h| h.node.is_some()) {
        let holds = &host.kernel.holds;
        let unlisted = holds.heir.iter().filter(|&slice| !holds.elsewhere.contains_key(&(dead, slice)));
        holds.resets.iter().chain(unlisted).for_each(|slice| all.insert(slice));
    }
    all
}

/// Returns a world in which a host serves no new connections but keeps its old ones, and an owner of its slices has died; and the
/// slices with connections on the dead host.
fn after_a_death(seed: u64, drained: usize, dies: usize) -> (World, Mask) {
    let config = Config { seed, ..faithful(4) };
    let mut world = whole(&config);
    world.feed(drained, Input::Drain { service: None });
    passes(&mut world, 3000);
    let lived = world.hosts[dies].kernel.alive;
    world.kill(dies);
    passes(&mut world, 3000);
    (world, lived)
}

#[test]
fn an_owner_is_heir_while_others_have_connections_of_a_dead_hosts_slices() {
    let mut heirs = 0;
    for seed in 0..20 {
        let (mut world, lived) = after_a_death(seed, 1, 2);
        assert_eq!(world.unanswered(answering_bound(&world.config)), vec![]);
        assert_eq!(lived.minus(&answered(&world, 2)), Mask::default(), "seed {seed}");
        // Each heir is silent for the sake of a host with connections: mostly the one that was drained.
        for (i, host) in world.hosts.iter().enumerate() {
            let others = world.hosts.iter().enumerate().filter(|&(o, h)| o != i && h.node.is_some());
            let elsewhere = others.fold(Mask::default(), |all, (_, h)| all.or(&h.kernel.alive));
            assert_eq!(host.kernel.holds.heir.minus(&elsewhere), Mask::default(), "seed {seed}");
            heirs += host.kernel.holds.heir.len();
        }

        world.config.connections_end = 1000;
        passes(&mut world, 2000);
        for host in [0, 3] {
            let holds = &world.hosts[host].kernel.holds;
            assert_eq!((holds.resets, holds.heir), (holds.accepted, Mask::default()), "seed {seed}");
        }
    }
    assert!(heirs > 10, "{heirs}");
}

/// Returns the owner in a cluster with a single slice.
fn owner(world: &World) -> usize {
    (0..world.hosts.len()).find(|&h| world.accepts(h).contains(0)).expect("somebody owns it")
}

/// Two hosts have connections of the dead host's slice, and then one of them dies too: nothing else changes for the
/// heir.
#[test]
fn what_a_host_has_listed_dies_with_it() {
    let config = Config { slices: 1, ..faithful(4) };
    let mut world = whole(&config);
    (0..4).for_each(|host| world.feed(host, Input::Weight(1)));
    passes(&mut world, 2000);
    let (mut drained, slice) = (Vec::new(), world.accepts(owner(&world)));
    for _ in 0..2 {
        drained.push(owner(&world));
        world.feed(owner(&world), Input::Drain { service: None });
        passes(&mut world, 3000);
    }
    let dead = owner(&world);
    world.kill(dead);
    passes(&mut world, 3000);
    let heir = owner(&world);
    assert_eq!(world.hosts[heir].kernel.holds.heir, slice);
    assert_eq!(answered(&world, dead), slice);
    world.kill(drained[0]);
    passes(&mut world, 3000);
    assert_eq!(world.hosts[heir].kernel.holds.heir, slice);
    assert_eq!(answered(&world, drained[0]), slice);
    assert_eq!(answered(&world, drained[1]), Mask::default());
}

/// A list requested before a slice was given up is no answer after it has returned: ns0 is heir of slices of which ns1 has
/// connections, gives them back to ns1 and gets them again. Every datagram comes twice, some seconds late.
#[test]
fn a_list_from_before_a_slice_was_given_up_is_none() {
    let plan = [
        command(3000, 1, AdminCommand::Drain),
        at(3900, Fault::Weather { loss: 0, doubles: 1000, slow_ms: 8 }),
        at(4000, Fault::Kill { host: 2 }),
        command(5200, 1, AdminCommand::Resume),
        command(5700, 1, AdminCommand::Drain),
        at(6500, Fault::Start { host: 2, incarnation: Incarnation::Later }),
    ];
    let broken = |rule: Option<Mutation>| violations(300, rule, &plan, &faithful(3));
    assert_eq!(broken(None), []);
    assert!(resets(&broken(Some(Mutation::StaleLists))) > 0);
}

/// ns0 is heir of slices of which ns1 has connections. ns1 is to have them again, but its kernel refuses, so ns0 gives them up
/// after its patience; its kernel is slow, which leaves time for a request about them.
#[test]
fn what_is_about_to_be_given_up_is_not_asked_for() {
    let plan = [
        command(3000, 1, AdminCommand::Drain),
        at(4000, Fault::Kill { host: 2 }),
        at(6000, Fault::Kernel { host: 1, slow_ms: 3, refuses: 1000 }),
        command(6010, 1, AdminCommand::Resume),
        at(7000, Fault::Kernel { host: 0, slow_ms: 80, refuses: 0 }),
        at(7340, Fault::Kernel { host: 1, slow_ms: 3, refuses: 0 }),
        command(8500, 1, AdminCommand::Drain),
    ];
    assert_eq!(violations(200, None, &plan, &Config { trouble_ms: 10_000, ..faithful(3) }), []);
}

/// A new agent continues the incarnation of the last one, and does not know that one's requests.
#[test]
fn what_an_earlier_agent_of_the_same_life_has_asked_is_not_answered_to_the_next() {
    let plan = [
        command(3500, 3, AdminCommand::Drain),
        command(4500, 1, AdminCommand::Drain),
        at(4900, Fault::Weather { loss: 0, doubles: 1000, slow_ms: 8 }),
        at(5000, Fault::Kill { host: 2 }),
        command(6000, 1, AdminCommand::Resume),
        command(6300, 1, AdminCommand::Drain),
        at(6600, Fault::Kill { host: 0 }),
        at(6610, Fault::Start { host: 0, incarnation: Incarnation::Same }),
        at(6800, Fault::Kill { host: 3 }),
    ];
    let config = Config { trouble_ms: 10_000, ..faithful(4) };
    assert_eq!(violations(400, None, &plan, &config), []);
}

/// ns1 has connections alone, and dies when the others change to another definition: it is in no view of theirs when they
/// notice. The agent of ns0 dies right after that.
#[test]
fn a_death_outside_the_view_is_known_to_the_next_agent() {
    let mut plan = vec![
        command(3000, 3, AdminCommand::Drain),
        command(4500, 1, AdminCommand::Drain),
        at(6000, Fault::Stage { host: 1, definition: 1 }),
        at(6010, Fault::Kill { host: 1 }),
        at(6890, Fault::Kill { host: 0 }),
        at(6900, Fault::Start { host: 0, incarnation: Incarnation::Same }),
    ];
    plan.extend([0, 2, 3].map(|host| at(6020, Fault::Stage { host, definition: 1 })));
    let config = Config { trouble_ms: 10_000, ..faithful(4) };
    assert_eq!(violations(200, None, &plan, &config), []);
}

/// ns0 receives nothing more from the owner that dies: its own lease runs out at the same time, and its next incarnation receives
/// no news of a dead host.
#[test]
fn a_new_incarnation_remembers_whom_it_has_not_heard_since() {
    for seed in 0..20 {
        let mut world = whole(&Config { seed, ..faithful(3) });
        world.feed(1, Input::Drain { service: None });
        passes(&mut world, 3000);
        let lived = world.hosts[2].kernel.alive;
        world.kill(2);
        world.befall(Fault::Pause { host: 0, ms: 900, kernel_goes_on: true });
        passes(&mut world, 6000);
        assert_eq!(lived.minus(&answered(&world, 2)), Mask::default(), "seed {seed}");
    }
}

/// A list that was made by other ports is invalid.
#[test]
fn a_list_does_not_outlive_the_definition_that_it_was_made_by() {
    let (mut world, _) = after_a_death(1, 1, 2);
    let rounds = |world: &World| [0, 3].map(|host| node(world, host).list_round());
    let before = rounds(&world);
    [0, 1, 3].into_iter().for_each(|host| world.befall(Fault::Stage { host, definition: 1 }));
    passes(&mut world, 3000);
    let after = rounds(&world);
    assert!(before[0] != after[0] && before[1] != after[1], "{before:?} {after:?}");
}

#[test]
fn the_dead_are_forgotten_in_time() {
    let (mut world, _) = after_a_death(1, 1, 2);
    let remembers =
        |world: &World| !node(world, 0).saved_checkpoint().expect("it serves").orphaned.is_empty();
    assert!(remembers(&world));
    passes(&mut world, 600_000);
    assert!(!remembers(&world));
}

/// No host hears ns2 for most of an expiry, and then all but ns4 do: ns4 takes it for dead, and its connections live.
#[test]
fn who_alone_takes_a_host_for_dead_resets_none_of_its_connections() {
    let plan = [
        command(3000, 2, AdminCommand::Drain),
        at(4500, Fault::Kill { host: 0 }),
        at(8000, Fault::Mute { host: 2, ms: 760 }),
        at(8000, cut(&[2], &[4], 1800)),
    ];
    let config = Config { trouble_ms: 11_000, ..config(7, Partition::Majority) };
    assert_eq!(violations(200, None, &plan, &Config { connections_end: 0, ..config }), []);
}
