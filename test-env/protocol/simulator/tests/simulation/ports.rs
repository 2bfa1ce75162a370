//! Tests for reloads that move ports from one service to another.

use onemac_config::{ClusterConfig, PortRange, Track};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_sim::check::handovers::check_new_sessions;
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::scenarios::{advance, config, converged_cluster, node};
use onemac_sim::world::World;

const VPN: usize = 0;
const DEFAULT: usize = 1;

/// Returns a cluster in which one of the two services is active/standby. Its standby hosts acquire
/// nothing after a reload, so they have no other reason to update their kernels.
fn cluster(hosts: usize, active_standby: usize) -> World {
    let mut services = vec![Service::shared("vpn"), Service::shared("default")];
    services[active_standby].mode = Mode::Single { preempt: true };

    let mut world = converged_cluster(&Config {
        services,
        ..config(hosts, Partition::Serve)
    });
    set_vpn_ports(&mut world, &[1]);
    advance(&mut world, 1000);
    world
}

fn set_vpn_ports(world: &mut World, ports: &[u16]) {
    let mut file = ClusterConfig::clone(&world.file(0).config);
    file.services[VPN].ports = ports.iter().copied().map(PortRange::single).collect();
    for service in &mut file.services {
        service.track = Track::Sessions;
    }

    for host in 0..world.hosts.len() {
        world.reload(host, &file, false);
    }
}

#[test]
fn slices_settle_after_a_port_is_added_or_removed() {
    for (hosts, active_standby) in [(2, VPN), (2, DEFAULT), (4, VPN), (4, DEFAULT)] {
        let mut world = cluster(hosts, active_standby);

        for ports in [&[1, 500][..], &[1], &[500]] {
            set_vpn_ports(&mut world, ports);
            advance(&mut world, 500);
            assert_eq!(
                check_new_sessions(&world),
                Ok(()),
                "{hosts} hosts, {ports:?}"
            );

            advance(&mut world, 5000);
            for host in &world.hosts {
                assert!(host.kernel.installed.connections.is_empty());
            }
        }
    }
}

/// A scan from before that time would overlook the connections to the new port.
#[test]
fn draining_starts_over_once_the_kernel_has_the_new_ports() {
    let mut world = cluster(2, DEFAULT);
    world.config.connections_end = 0;
    world.command(0, AdminCommand::Drain);
    advance(&mut world, 1000);
    assert!(!node(&world, 0).moving_slices()["vpn"].is_empty());

    world.inject_fault(Fault::KernelStuck { host: 0, ms: 200 });
    set_vpn_ports(&mut world, &[1, 500]);
    advance(&mut world, 200);
    let stuck_until = world.hosts[0].clock.read(world.now);

    advance(&mut world, 500);
    let draining_since = &node(&world, 0).moving_slices()["vpn"];
    assert!(!draining_since.is_empty());
    assert!(draining_since.values().all(|since| *since > stuck_until));
}
