//! The numbered config files that a run installs on its hosts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use onemac_config::{
    self as file, AllFailed, ClusterConfig, Host, PortRange, Protocol, ServiceHost, Track,
};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_decisions::configs::HashedConfig;

use crate::config::{Config, ShareChanges};
use crate::name::name;
use crate::rng::SimRng;
use crate::world::VIPS;

/// The cluster secret, which is also the key used to derive configuration IDs.
pub const SECRET: [u8; 32] = [7; 32];
/// The secret on a host that has missed a secret rotation.
pub const OLD_SECRET: [u8; 32] = [6; 32];
/// Number of the first file that omits hosts. Earlier files differ only in their weights.
pub const FEWER_HOSTS: u8 = 4;
/// Number of a file that differs from the first one only in a setting that has no effect.
pub const NO_OP_CHANGE: u8 = 7;
/// The second VIP of dual-stack runs.
const IPV6_VIP: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x53));

static PLAIN: LazyLock<ClusterConfig> = LazyLock::new(|| {
    let text = "cluster: sim\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{ name: a, gossip: '192.0.2.1:1', interface: eth0 }]";
    onemac_config::parse("", text).expect("the definition is valid")
});

/// Returns the file with the given number. The run starts with file 0.
pub fn file(config: &Config, number: u8) -> HashedConfig {
    let mut rng = SimRng::new(config.seed, 10);
    let mut other = SimRng::new(config.seed, 100 + u64::from(number));
    let host = |i: usize| {
        let first = if rng.chance(800) {
            1
        } else {
            rng.below(4) as u8
        };
        let differs = ![0, NO_OP_CHANGE].contains(&number) && other.chance(500);
        let weight = if i == 0 {
            first.max(1)
        } else if differs {
            other.below(4) as u8
        } else {
            first
        };
        let gossip = SocketAddr::from(([10, 0, (i / 200) as u8, (i % 200 + 1) as u8], 7946));
        Host {
            name: name(i),
            gossip,
            weight,
            ..PLAIN.hosts[0].clone()
        }
    };
    let mut hosts: Vec<Host> = (0..config.hosts).map(host).collect();
    if (FEWER_HOSTS..NO_OP_CHANGE).contains(&number) {
        let stays = name(other.below(config.hosts as u64) as usize);
        let left_out = other.pick(&[200, 400, 800]);
        hosts.retain(|host| host.name == stays || !other.chance(left_out));
        hosts[0].weight = hosts[0].weight.max(1);
    }
    let mut cluster_config = ClusterConfig {
        slices: config.slices,
        partition: match config.partition {
            Partition::Serve => file::Partition::Serve,
            Partition::Majority => file::Partition::Majority,
        },
        timing: file::Timing {
            heartbeat: config.timing.heartbeat,
            lease: config.timing.lease,
            // Longer than any run, and different in each file.
            drain_timeout: Duration::from_secs(600 + u64::from(number)),
            reset_after: config.reset_after(),
            ..file::Timing::default()
        },
        hosts,
        services: config
            .services
            .iter()
            .zip(1..)
            .map(|(it, port)| service(config, it, port))
            .collect(),
        ..PLAIN.clone()
    };
    if config.relay.is_some() {
        (cluster_config.link, cluster_config.vips) = (file::Link::Relay, VIPS.into());
    }
    cluster_config
        .vips
        .extend(config.is_dual_stack.then_some(IPV6_VIP));
    HashedConfig::new(cluster_config, &SECRET)
}

/// Returns the config of a single-host cluster, copied from the first file but with a different
/// cluster name.
pub fn foreign_cluster_file(config: &Config, host: usize) -> HashedConfig {
    let mut cluster_config = ClusterConfig::clone(&file(config, 0).config);
    cluster_config.cluster = "copy".into();
    cluster_config.hosts.retain(|it| it.name == name(host));
    HashedConfig::new(cluster_config, &SECRET)
}

/// Converts a service to its config file representation. Every third run has a service with session
/// tracking.
fn service(config: &Config, service: &Service, port: u16) -> file::Service {
    let (mode, preempt) = match service.mode {
        Mode::Single { preempt } => (file::Mode::Single, preempt),
        _ => (file::Mode::Shared, false),
    };
    let follows = match &service.mode {
        Mode::Follows(leader) => Some(leader.clone()),
        _ => None,
    };
    let slow_start = match config.shares {
        _ if service.mode != Mode::Shared => None,
        ShareChanges::None => None,
        ShareChanges::Random => Some(Duration::from_secs(1)),
        ShareChanges::Scripted { slow_start } => Some(slow_start),
    };
    let balance = if slow_start.is_some() {
        file::Balance::Load
    } else {
        file::Balance::Fixed
    };

    let has_ports = service.name != "default";
    file::Service {
        name: service.name.clone(),
        ports: has_ports
            .then_some(PortRange::single(port))
            .into_iter()
            .collect(),
        protocols: [Protocol::Tcp, Protocol::Udp]
            .into_iter()
            .filter(|_| has_ports)
            .collect(),
        mode,
        preempt,
        follows,
        slow_start,
        balance,
        hosts: service
            .hosts
            .iter()
            .cloned()
            .map(|(name, weight)| ServiceHost { name, weight })
            .collect(),
        track: if has_ports && config.seed.is_multiple_of(3) {
            Track::Sessions
        } else {
            Track::Auto
        },
        all_failed: if service.serve_when_all_unhealthy {
            AllFailed::Serve
        } else {
            AllFailed::Silent
        },
        ..file::Service::default()
    }
}
