//! What a host's own measurements do to its share of the clients, and what its peers learn of them.

use onemac_config::{ClusterConfig, LoadSignal};
use onemac_core::node::Partition;
use onemac_core::probe_results::DefaultRouter;
use onemac_decisions::overload::SocketReading;
use onemac_decisions::reachability::default_router::DefaultRoutes;
use onemac_sim::check::Checks;
use onemac_sim::config::Config;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::files;
use onemac_sim::scenarios::{advance, config, converged_cluster, node, owned};
use onemac_sim::world::World;

const SERVICE: &str = "default";

/// Returns a pair that has started with an edited config file.
fn pair_with(edit: impl FnOnce(&mut ClusterConfig)) -> World {
    let config = config(2, Partition::Serve);
    let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
    world.edit_first_file(edit);
    advance(&mut world, 4000);
    world
}

/// `onemac apply` would refuse a file that is not valid, and the run would test less than it seems
/// to.
#[test]
fn files_with_local_features_are_valid() {
    for seed in 0..50 {
        let mut config = Config::admin_from_seed(seed, None)
            .with_random_features()
            .with_local_features();
        config.local.tracks_link = true;
        // The simulator also gives `default` an `all_failed` that no file may.
        for service in &mut config.services {
            service.serve_when_all_unhealthy = true;
        }

        let text = files::file(&config, 0).config.to_yaml();
        assert_eq!(onemac_config::parse("", &text).unwrap().to_yaml(), text);
    }
}

#[test]
fn host_serves_only_while_its_tracked_link_is_up() {
    let mut config = config(2, Partition::Serve);
    config.local.tracks_link = true;
    let mut world = converged_cluster(&config);
    let before = owned(&world);

    world.inject_fault(Fault::TrackedLinkDown { host: 1, ms: 2000 });
    advance(&mut world, 1000);
    assert_eq!(owned(&world), [16, 0]);

    advance(&mut world, 2000);
    assert_eq!(owned(&world), before);
}

#[test]
fn director_serves_only_while_it_can_forward() {
    let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53],
        hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }],
        services: [{ name: web, ports: [80],
                     backends: { method: direct, servers: [{ address: 192.0.2.21 }] } }] }";
    let backends = onemac_config::parse("", text)
        .unwrap()
        .services
        .remove(0)
        .backends;
    let mut world = pair_with(|file| file.services[0].backends = backends);

    for (working, broken) in [(0, 1), (1, 0)] {
        for (host, failure) in [(working, None), (broken, Some("no route".to_owned()))] {
            world.step(host, |agent, now| {
                agent.set_forwarding_failure(now, SERVICE.into(), failure);
            });
        }
        advance(&mut world, 1000);
        assert_eq!(owned(&world)[working], 16);
    }
}

#[test]
fn peers_learn_the_output_of_the_load_command() {
    let mut world = pair_with(|file| {
        file.services[0].load_signal = Some(LoadSignal {
            command: vec!["/load".into()],
            user: None,
            timeout: files::HEALTH_CHECK_INTERVAL,
        });
    });

    world.step(1, |agent, now| {
        agent.record_load_command(SERVICE, Ok(70));
        agent.record_sockets(now, SERVICE, Ok(SocketReading::default()));
    });
    advance(&mut world, 1000);

    let load = node(&world, 0).load_of("ns1", SERVICE);
    assert_eq!(load.overload_per_mille, Some(700));
}

fn through_router() -> DefaultRoutes {
    DefaultRoutes {
        routers: vec![[10, 0, 255, 1].into()],
        has_untested: false,
    }
}

#[test]
fn missing_default_route_is_reported_and_moves_no_clients() {
    let mut world = converged_cluster(&config(2, Partition::Serve));
    let before = owned(&world);

    world.hosts[0].default_routes.v4 = Some(through_router());
    world.hosts[1].default_routes.v4 = Some(DefaultRoutes::default());

    // A host has a minute to configure its network.
    advance(&mut world, 65_000);

    let reported = &node(&world, 0).details_of("ns1").default_routers;
    assert_eq!(reported.v4, DefaultRouter::Missing);
    assert_eq!(owned(&world), before);

    // The next agent does not wait for that minute again.
    world.kill(1);
    world.start(1, Incarnation::Same);
    advance(&mut world, 2000);

    let agent = world.hosts[1].node.as_ref().unwrap();
    let reported = agent.default_routers_of("ns1");
    assert_eq!(reported.v4, DefaultRouter::Missing);
}

/// The second pause outlasts the lease, so that agent cannot resume.
#[test]
fn lost_route_outlasts_crashes_of_the_agent() {
    let mut world = converged_cluster(&config(2, Partition::Serve));
    world.hosts[0].default_routes.v4 = Some(through_router());
    world.inject_fault(Fault::NoReturnPath {
        host: 1,
        ms: 600_000,
    });
    advance(&mut world, 3000);

    for pause_ms in [0, 5000] {
        world.kill(1);
        advance(&mut world, pause_ms);
        world.start(1, Incarnation::Same);

        advance(&mut world, 20_000);
        assert_eq!(owned(&world), [16, 0], "after a pause of {pause_ms} ms");
    }
}
