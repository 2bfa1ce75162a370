//! Tests for a host's life cycle: when it serves, and what it reports when it does not.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, Mode, PortRange, Protocol, Service};
use onemac_core::node::{HoldReason, Input, Mutation, Partition};
use onemac_core::report::{HostState, ReceivedReport, Report, Stamp};
use onemac_core::view::ConfigId;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Router, RunKind};
use onemac_sim::convergence::is_converged;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation};
use onemac_sim::name::name;
use onemac_sim::scenarios::{
    advance, at, config, converged_cluster, crashed_cluster, node, owned, status, violations,
};
use onemac_sim::world::World;

const SLICES: u32 = 16;

fn serve(hosts: usize) -> Config {
    config(hosts, Partition::Serve)
}

fn start(world: &mut World, host: usize) {
    world.start(host, Incarnation::Later);
}

fn hold(world: &World, host: usize) -> Option<HoldReason> {
    status(world, host).hold
}

#[test]
fn simultaneous_start_serves_once_all_peers_are_heard() {
    let mut world = crashed_cluster(&serve(4));
    // Simulate a reboot of all machines.
    world
        .hosts
        .iter_mut()
        .for_each(|host| host.kernel.installed = Default::default());
    (0..4).for_each(|host| start(&mut world, host));
    assert_eq!(world.run(world.now + 600 * MS, is_converged), Ok(true));
}

/// The agent on a host that is missing from their config may have crashed too, and its kernel may
/// still be accepting traffic.
#[test]
fn agents_wait_one_expiry_after_simultaneous_crash() {
    let mut world = crashed_cluster(&serve(4));
    (0..4).for_each(|host| start(&mut world, host));
    advance(&mut world, 870 - 5);
    assert!((0..4).all(|host| world.accepted_slices(host).is_empty()));
    assert_eq!(world.run(world.now + 400 * MS, is_converged), Ok(true));
}

#[test]
fn lone_host_serves_all_slices_after_two_expiries() {
    let mut world = crashed_cluster(&serve(3));
    start(&mut world, 0);
    advance(&mut world, 2 * 870 - 5);
    assert_eq!(world.accepted_slices(0).len(), 0);
    assert_eq!(
        hold(&world, 0),
        Some(HoldReason::Listening {
            missing: [name(1), name(2)].into()
        })
    );
    advance(&mut world, 400);
    assert_eq!(world.accepted_slices(0).len(), SLICES);
}

#[test]
fn single_host_cluster_serves_without_peers() {
    let mut world = converged_cluster(&serve(1));
    advance(&mut world, 5000);
    assert_eq!(owned(&world), [SLICES]);
}

/// A deadline that stays in the past would make the agent busy-loop instead of sleeping.
#[test]
fn next_deadline_stays_in_the_future_without_frames() {
    let world = converged_cluster(&serve(2));
    let (mut host, report) = (node(&world, 0).clone(), node(&world, 1).report());
    let now = world.hosts[0].clock.read(world.now);
    for ms in (0..700).step_by(10) {
        let at = now + Duration::from_millis(ms);
        if ms % 100 == 0 {
            let stamp = Stamp {
                seq: report.stamp.seq + 1 + ms,
                ..report.stamp
            };
            let report = Arc::new(Report {
                stamp,
                ..report.clone()
            });
            host.handle(
                at,
                Input::ReportsReceived(vec![ReceivedReport::for_receiver(&name(0), report)]),
            );
        }
        host.handle(at, Input::Tick);
        assert!(host.next_deadline() > at, "{ms} ms after the last frame");
        while host.poll_action().is_some() {}
    }
}

/// The connections remain in the host's state while the kernel does not respond, and they
/// eventually time out.
#[test]
fn unresponsive_kernel_causes_no_extra_wakeups() {
    let mut world = converged_cluster(&Config {
        connections_end: 0,
        ..serve(3)
    });
    world.inject_fault(Fault::Command {
        host: 1,
        command: AdminCommand::Drain,
    });
    advance(&mut world, 1500);
    let mut host = node(&world, 1).clone();
    let mut now = world.hosts[1].clock.read(world.now);
    let end = now + Duration::from_secs(610);
    let mut steps = 0;
    while now < end {
        now = host.next_deadline().max(now + Duration::from_micros(100));
        host.handle(now, Input::Tick);
        while host.poll_action().is_some() {}
        steps += 1;
        assert!(steps < 7000, "{steps} steps, at {now:?}");
    }
}

#[test]
fn host_without_link_reports_reason_and_releases_slices() {
    let mut world = converged_cluster(&serve(3));
    world.inject_fault(Fault::Unplug {
        host: 1,
        ms: 3000,
        gossip_too: false,
    });
    advance(&mut world, 1500);
    assert_eq!(
        (hold(&world, 1), world.accepted_slices(1).len()),
        (Some(HoldReason::NoLink), 0)
    );
    advance(&mut world, 4000);
    assert!(is_converged(&world) && !world.accepted_slices(1).is_empty());
}

#[test]
fn minority_reports_reason_and_releases_slices() {
    let mut world = converged_cluster(&config(3, Partition::Majority));
    for (dies, missing) in [(1, None), (2, Some([name(1), name(2)].into()))] {
        world.kill(dies);
        // The last host loses its lease, is isolated within half a lease, and listens for two
        // expiries from the next client frame on.
        let until_minority_ms = 800 + 400 + 100 + 2 * 870;
        advance(&mut world, if dies == 1 { 2700 } else { until_minority_ms });
        assert_eq!(
            hold(&world, 0),
            missing.map(|missing| HoldReason::Minority { missing })
        );
        assert_eq!(
            owned(&world).iter().sum::<u32>(),
            if dies == 1 { SLICES } else { 0 }
        );
    }
    start(&mut world, 1);
    assert_eq!(world.run(world.now + 2500 * MS, is_converged), Ok(true));
}

#[test]
fn host_with_different_config_reports_reason_and_does_not_serve() {
    let mut world = converged_cluster(&serve(3));
    world.kill(2);
    advance(&mut world, 2000);
    world.start(2, Incarnation::OtherConfig);
    advance(&mut world, 3000);
    assert_eq!(
        hold(&world, 2),
        Some(HoldReason::Config {
            hosts: [name(0), name(1)].into()
        })
    );
    assert_eq!(
        (world.accepted_slices(2).len(), owned(&world).iter().sum()),
        (0, SLICES)
    );
    let seen = &status(&world, 0).hosts[2];
    assert!(seen.alive && seen.report.config != node(&world, 0).config());
}

#[test]
fn host_with_minority_config_waits_on_simultaneous_start() {
    let mut world = crashed_cluster(&serve(4));
    (0..3).for_each(|host| start(&mut world, host));
    world.start(3, Incarnation::OtherConfig);
    advance(&mut world, 3000);
    assert_eq!(
        (world.accepted_slices(3).len(), owned(&world).iter().sum()),
        (0, SLICES)
    );
}

/// A different configuration may divide clients into different slices, so the claims of a host that
/// uses one are meaningless. Such a host is only harmless if it is not serving yet.
#[test]
fn serving_peer_with_different_config_blocks_agreement() {
    for mutation in [None, Some(Mutation::IgnoreOtherConfigs)] {
        let mut world = converged_cluster(&Config {
            mutation,
            ..serve(2)
        });
        let mut other = node(&world, 1).report();
        world.kill(1);
        advance(&mut world, 2000);
        other.config = ConfigId([0; 16]);
        for (state, agrees) in [
            (HostState::Serving, mutation.is_some()),
            (HostState::Joining, true),
        ] {
            other.state = state;
            other.stamp.seq += 1000;
            other.heard.insert(name(0), node(&world, 0).report().stamp);
            world.feed(
                0,
                Input::ReportsReceived(vec![ReceivedReport::for_receiver(
                    &name(0),
                    Arc::new(other.clone()),
                )]),
            );
            assert_eq!(
                node(&world, 0).agreed(),
                agrees,
                "{state:?}, without the rule: {mutation:?}"
            );
        }
    }
}

#[test]
fn host_waits_for_peer_with_different_secret() {
    let mut world = crashed_cluster(&serve(2));
    world.has_unmodelled_machines = true;
    start(&mut world, 1);
    for _ in 0..40 {
        advance(&mut world, 100);
        world.feed(1, Input::Unauthenticated { host: name(0) });
    }
    let secret = HoldReason::Secret {
        hosts: [name(0)].into(),
    };
    assert_eq!(
        (hold(&world, 1), world.accepted_slices(1).len()),
        (Some(secret), 0)
    );
    advance(&mut world, 2000);
    assert_eq!(world.accepted_slices(1).len(), SLICES);
}

/// A new secret is rolled out one host at a time, and the old one is no longer accepted.
#[test]
fn hosts_with_new_secret_wait_for_old_hosts_to_stop_serving() {
    let mut world = crashed_cluster(&serve(4));
    world.has_unmodelled_machines = true;
    (0..2).for_each(|host| start(&mut world, host));
    for _ in 0..50 {
        advance(&mut world, 100);
        for (host, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
            world.feed(host, Input::ServingWithOtherSecret { host: name(other) });
            world.feed(host, Input::VipProbeReply { by: Some([2; 6]) });
        }
    }
    let secret = HoldReason::Secret {
        hosts: [name(2), name(3)].into(),
    };
    assert_eq!(
        (hold(&world, 0), world.accepted_slices(0).len()),
        (Some(secret), 0)
    );
    (0..2).for_each(|host| world.feed(host, Input::VipProbeReply { by: None }));
    advance(&mut world, 3000);
    assert_eq!(
        world.accepted_slices(0).len() + world.accepted_slices(1).len(),
        SLICES
    );
}

/// Another cluster on the same segment uses the same host names but a different secret.
#[test]
fn foreign_hosts_with_same_names_do_not_block_serving() {
    let mut world = crashed_cluster(&serve(2));
    start(&mut world, 0);
    for _ in 0..40 {
        advance(&mut world, 100);
        world.feed(0, Input::ServingWithOtherSecret { host: name(1) });
    }
    assert_eq!(world.accepted_slices(0).len(), SLICES);
}

#[test]
fn foreign_vip_owner_blocks_only_joining_hosts() {
    let mut world = crashed_cluster(&serve(2));
    world.has_unmodelled_machines = true;
    (0..2).for_each(|host| start(&mut world, host));
    let answered = |world: &mut World, by| {
        (0..2).for_each(|host| world.feed(host, Input::VipProbeReply { by }))
    };
    answered(&mut world, Some([2; 6]));
    advance(&mut world, 5000);
    assert_eq!(
        (hold(&world, 0), world.accepted_slices(0).len()),
        (Some(HoldReason::AddressTaken { mac: [2; 6] }), 0)
    );
    answered(&mut world, None);
    advance(&mut world, 3000);
    answered(&mut world, Some([2; 6]));
    advance(&mut world, 3000);
    assert_eq!(
        world.accepted_slices(0).len() + world.accepted_slices(1).len(),
        SLICES
    );
}

#[test]
fn restart_preserves_operator_overrides() {
    let mut world = converged_cluster(&serve(3));
    world.command(1, AdminCommand::Drain);
    world.command(1, AdminCommand::Weight(7));
    advance(&mut world, 3000);
    let incarnation = node(&world, 1).incarnation();
    world.inject_fault(Fault::Restart { host: 1 });
    advance(&mut world, 2000);
    assert_eq!(
        (node(&world, 1).state(), node(&world, 1).incarnation()),
        (HostState::Draining, incarnation)
    );
    assert_eq!(status(&world, 0).hosts[1].report.weight, 7);
}

#[test]
fn drain_timeout_closes_slices_with_open_connections() {
    let mut world = converged_cluster(&Config {
        connections_end: 0,
        ..serve(2)
    });
    world.command(1, AdminCommand::Drain);
    for (ms, are_open) in [(590_000, true), (15_000, false)] {
        advance(&mut world, ms);
        assert_eq!(status(&world, 1).services[0].moving > 0, are_open);
    }
}

#[test]
fn config_takes_effect_once_all_hosts_have_it() {
    let mut world = converged_cluster(&serve(3));
    let first = node(&world, 0).config();
    for host in 0..3 {
        assert_eq!(node(&world, 0).config(), first);
        world.inject_fault(Fault::Stage { host, config: 1 });
        advance(&mut world, 1000);
        let missing: BTreeSet<String> = (host + 1..3).map(name).collect();
        let waits_for = node(&world, host).staged().map(|(_, hosts)| hosts);
        assert_eq!(
            waits_for,
            Some(missing).filter(|missing| !missing.is_empty())
        );
    }
    assert!((0..3).all(|host| node(&world, host).config() != first && node(&world, host).agreed()));
}

/// Only one host has loaded the new configuration, and its agent is then paused for longer than a
/// lease.
#[test]
fn new_incarnation_does_not_activate_staged_config() {
    let mut world = converged_cluster(&serve(3));
    let first = node(&world, 0).config();
    let incarnation = node(&world, 0).incarnation();
    world.inject_fault(Fault::Stage { host: 0, config: 1 });
    advance(&mut world, 500);
    world.inject_fault(Fault::Pause {
        host: 0,
        ms: 1500,
        kernel_continues: true,
    });
    advance(&mut world, 1600);
    assert_eq!(
        world.run(world.now + 6000 * MS, is_converged),
        Ok(true),
        "{:?}",
        hold(&world, 0)
    );
    assert!(node(&world, 0).incarnation() > incarnation && node(&world, 0).config() == first);
}

/// The kernel rejects every change for the active configuration, so the incarnation never starts
/// listening.
#[test]
fn config_rejected_by_kernel_can_be_replaced() {
    let mut world = converged_cluster(&serve(1));
    let first = node(&world, 0).config();
    world.inject_fault(Fault::Kernel {
        host: 0,
        slow_ms: 1,
        refuses: 1000,
    });
    world.inject_fault(Fault::Pause {
        host: 0,
        ms: 1500,
        kernel_continues: true,
    });
    advance(&mut world, 3000);
    world.inject_fault(Fault::Stage { host: 0, config: 1 });
    advance(&mut world, 1000);
    assert_ne!(node(&world, 0).config(), first);
}

/// Reloads all hosts with the initial configuration, modified by `change`.
fn reload(world: &mut World, change: impl Fn(&mut ClusterConfig)) {
    let mut config = ClusterConfig::clone(&world.file(0).config);
    change(&mut config);
    (0..world.hosts.len()).for_each(|host| world.reload(host, &config, false));
}

/// Adds a service that takes over a port from `default`.
fn add_extra_service(config: &mut ClusterConfig) {
    let (ports, protocols) = (vec![PortRange::single(25)], vec![Protocol::Tcp]);
    config.services.push(Service {
        name: "more".into(),
        ports,
        protocols,
        ..Service::default()
    });
}

#[test]
fn host_removed_from_config_hands_over_and_exits() {
    let mut world = converged_cluster(&serve(3));
    reload(&mut world, |config| drop(config.hosts.remove(1)));
    let has_ended = |world: &World| world.hosts[1].node.is_none();
    assert_eq!(world.run(world.now + 20_000 * MS, has_ended), Ok(true));
    assert!(node(&world, 0).agreed());
    assert_eq!(owned(&world).iter().sum::<u32>(), SLICES);
}

/// The agent that crashes is either on the old owner or on one of the new owners.
#[test]
fn handover_survives_agent_crash_at_any_point() {
    let drain = Fault::Command {
        host: 1,
        command: AdminCommand::Drain,
    };
    for host in [1, 2] {
        for ms in (0..300).step_by(6) {
            let dies = [at(4000, drain.clone()), at(4000 + ms, Fault::Kill { host })];
            let starts = at(
                4000 + ms + ms * 13 % 90,
                Fault::Start {
                    host,
                    incarnation: Incarnation::Same,
                },
            );
            let returns = [&dies[..], &[starts]].concat();
            let config = Config {
                kind: RunKind::Operator,
                ..serve(4)
            };
            for plan in [&dies[..], &returns] {
                assert_eq!(
                    violations(1, None, plan, &config),
                    [],
                    "ns{host} dies after {ms} ms: {plan:?}"
                );
            }
        }
    }
}

#[test]
fn fully_drained_host_also_drains_new_services() {
    let mut world = converged_cluster(&serve(3));
    world.command(1, AdminCommand::Drain);
    advance(&mut world, 500);
    reload(&mut world, add_extra_service);
    advance(&mut world, 500);
    assert_eq!(node(&world, 1).as_member().drained.len(), 2);
    assert_eq!(
        status(&world, 1)
            .services
            .iter()
            .map(|s| s.owned)
            .sum::<u32>(),
        0
    );
}

#[test]
fn reload_does_not_drain_other_services() {
    let mut world = converged_cluster(&serve(1));
    reload(&mut world, add_extra_service);
    world.feed(
        0,
        Input::Drain {
            service: Some("more".into()),
        },
    );
    assert!(node(&world, 0).as_member().drained.contains("more"));
    // The other service takes over the traffic of `more`.
    reload(&mut world, |_| {});
    assert_eq!(node(&world, 0).as_member().drained, BTreeSet::new());
}

/// The host's clock was set back, so its new reports would appear older than its previous ones.
#[test]
fn incarnation_increases_after_clock_is_set_back() {
    let mut world = converged_cluster(&serve(3));
    let last = node(&world, 1).incarnation();
    world.kill(1);
    advance(&mut world, 100);
    world.start(1, Incarnation::Earlier);
    assert!(node(&world, 1).incarnation() < last);
    assert_eq!(world.run(world.now + 4000 * MS, is_converged), Ok(true));
    assert_eq!(node(&world, 1).incarnation(), last + 1);
}

/// Another machine temporarily uses the host's name. Either of the two may send the last report.
#[test]
fn host_rejoins_after_name_conflict_ends() {
    for words in [9, 50] {
        let mut world = converged_cluster(&serve(3));
        world.has_unmodelled_machines = true;
        for seq in 0..words {
            let mut report = node(&world, 1).report();
            report.stamp = Stamp {
                incarnation: node(&world, 1).incarnation() + 1,
                seq,
            };
            let stamp = report.stamp;
            let heard = ReceivedReport {
                report: Arc::new(report),
                stamp,
                acknowledged: None,
            };
            (0..3).for_each(|host| world.feed(host, Input::ReportsReceived(vec![heard.clone()])));
            advance(&mut world, 100);
        }
        assert_eq!(hold(&world, 1), Some(HoldReason::NameTaken));
        assert_eq!(
            world.run(world.now + 6000 * MS, is_converged),
            Ok(true),
            "{words}: {:?}",
            hold(&world, 1)
        );
    }
}

/// The agent must read its queued datagrams before concluding that its peers are down or that it is
/// isolated.
#[test]
fn half_second_stall_causes_no_disruption() {
    for ms in (50..=500).step_by(50) {
        for seed in 0..20 {
            let mut world = converged_cluster(&Config { seed, ..serve(3) });
            let incarnations = |w: &World| [0, 1, 2].map(|host| node(w, host).incarnation());
            let before = (incarnations(&world), owned(&world));
            world.inject_fault(Fault::Pause {
                host: 1,
                ms,
                kernel_continues: true,
            });
            advance(&mut world, 2000);
            assert_eq!((incarnations(&world), owned(&world)), before, "{ms} ms");
        }
    }
}

/// Without `preempt`, a service with `mode: single` stays on its current host. The reload only
/// changes the service to that mode.
#[test]
fn single_mode_service_fails_back_only_with_preempt() {
    for preempt in [false, true] {
        let mut world = converged_cluster(&serve(3));
        reload(&mut world, |it| {
            (it.services[0].mode, it.services[0].preempt) = (Mode::Single, preempt)
        });
        advance(&mut world, 3000);
        assert_eq!(owned(&world), [SLICES, 0, 0]);
        world.command(0, AdminCommand::Drain);
        advance(&mut world, 3000);
        let second = owned(&world);
        assert_eq!((second[0], second.iter().max()), (0, Some(&SLICES)));
        world.command(0, AdminCommand::Resume);
        advance(&mut world, 3000);
        assert_eq!(
            owned(&world),
            if preempt { vec![SLICES, 0, 0] } else { second }
        );
    }
}

/// The delay is measured from the host's return, whatever caused its absence. It never leaves
/// clients unserved.
#[test]
fn preempt_delay_applies_only_while_another_host_serves() {
    let pause = Fault::Pause {
        host: 0,
        ms: 7000,
        kernel_continues: true,
    };
    let unreached = Fault::NoDelivery {
        host: 0,
        ms: 7000,
        peer_frames_too: false,
    };
    for fault in [
        Fault::Unplug {
            host: 0,
            ms: 7000,
            gossip_too: true,
        },
        pause,
        unreached,
    ] {
        let mut world = converged_cluster(&serve(3));
        reload(&mut world, |it| {
            let service = &mut it.services[0];
            (service.mode, service.preempt, service.preempt_delay) =
                (Mode::Single, true, Some(Duration::from_secs(5)));
        });
        for others_die in [false, true] {
            advance(&mut world, 30_000);
            assert_eq!(owned(&world), [SLICES, 0, 0], "{fault:?}");
            world.inject_fault(fault.clone());
            advance(&mut world, 7000 + if others_die { 2000 } else { 4900 });
            assert_eq!(owned(&world), [0, SLICES, 0], "{fault:?}");
        }
        (1..3).for_each(|host| world.kill(host));
        assert_eq!(
            world.run(world.now + 2500 * MS, |world| owned(world)[0] == SLICES),
            Ok(true),
            "{fault:?}"
        );
    }
}

/// The new configuration has only one host, but the others must still hand over instead of exiting
/// as a lone host would.
#[test]
fn hosts_hand_over_when_config_shrinks_to_one_host() {
    let mut world = converged_cluster(&Config {
        connections_end: 0,
        ..serve(3)
    });
    reload(&mut world, |config| config.hosts.truncate(1));
    advance(&mut world, 300);
    assert_eq!(owned(&world), [SLICES, 0, 0]);
    assert!(
        (1..3).all(|host| status(&world, host).services[0].moving > 0),
        "their connections stay"
    );
}

/// The agent learns about its peer from the checkpoint but never hears from it. There is no router
/// to confirm that the agent can receive.
#[test]
fn no_hold_down_when_peer_failed_before_agent_start() {
    let mut world = converged_cluster(&Config {
        router: Router::None,
        ..serve(2)
    });
    (0..2).for_each(|host| world.kill(host));
    advance(&mut world, 400);
    world.start(1, Incarnation::Same);
    assert_eq!(
        world.run(world.now + 4000 * MS, |world| owned(world) == [0, SLICES]),
        Ok(true)
    );
}
