//! The numbered config files that a run installs on its hosts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use onemac_config::{
    self as file, AllFailed, Check, CheckKind, ClusterConfig, Host, PortRange, Protocol, Rcode,
    RecordType, Role, RoleHook, ServiceAddress, ServiceHost, Track,
};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_decisions::configs::HashedConfig;

use crate::config::{Config, ServiceChange};
use crate::name::name;
use crate::relay::VIPS;
use crate::rng::{SimRng, stream};

/// The cluster secret, which is also the key used to derive configuration IDs.
pub const SECRET: [u8; 32] = [7; 32];
/// The secret on a host that has missed a secret rotation.
pub const OLD_SECRET: [u8; 32] = [6; 32];
/// Number of the first file that omits hosts. Earlier files differ in weights and ports.
pub const FEWER_HOSTS: u8 = 4;
/// Number of a file that differs from the first one only in a setting that has no effect.
pub const NO_OP_CHANGE: u8 = 7;
/// With [`Config::reloads_move_ports`], the file in which each service has a second port.
const ADDED_PORT: u8 = 1;
/// With [`Config::reloads_move_ports`], the file in which each service has only that second port.
const CHANGED_PORT: u8 = 2;
/// With nameservers, the file in which the first service has `early_takeover: false`.
pub const NO_EARLY_TAKEOVER: u8 = 3;
/// With [`Config::service_change`], the files that do not have the change.
const BEFORE_SERVICE_CHANGE: [u8; 3] = [0, FEWER_HOSTS, NO_OP_CHANGE];
/// The interface that the first service may track.
pub const TRACKED_INTERFACE: &str = "eth1";
/// The interval of the services' health checks.
pub const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The number of failures after which a DNS check gives up. A closed port is noticed sooner.
pub const DNS_CHECK_FALL: u8 = 3;
/// The second VIP of dual-stack runs.
const IPV6_VIP: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x53));

static PLAIN: LazyLock<ClusterConfig> = LazyLock::new(|| {
    let text = "cluster: sim\nsecret_file: s\nvips: [192.0.2.53]\n\
                hosts: [{ name: a, gossip: '192.0.2.1:1', interface: eth0 }]";
    onemac_config::parse("", text).expect("the config is valid")
});

/// Returns the file with the given number. The run starts with file 0.
pub fn file(config: &Config, number: u8) -> HashedConfig {
    let mut file = PLAIN.clone();
    file.slices = config.slices;
    file.hosts = hosts(config, number);
    file.partition = match config.partition {
        Partition::Serve => file::Partition::Serve,
        Partition::Majority => file::Partition::Majority,
    };

    file.timing = file::Timing {
        heartbeat: config.timing.heartbeat,
        lease: config.timing.lease,
        // It makes each file different.
        drain_timeout: config.drain_timeout() + Duration::from_millis(number.into()),
        reset_after: config.reset_after(),
        stop_timeout: config.local.stop_timeout,
    };

    let with_ports = config.services.iter().zip(1..);
    file.services = with_ports
        .map(|(it, port)| service(config, it, ports(config, number, port)))
        .collect();
    file.services[0].cut_connections = config.local.cuts_connections;
    if config.local.tracks_link {
        file.services[0].track_interfaces = vec![TRACKED_INTERFACE.into()];
    }
    if config.local.has_nameservers && number == NO_EARLY_TAKEOVER {
        file.services[0].early_takeover = false;
    }
    if let Some(change) = config.service_change
        && BEFORE_SERVICE_CHANGE.contains(&number)
    {
        undo_service_change(&mut file.services, change);
    }
    inherit_modes(&mut file.services);
    if config.local.has_slow_hooks {
        add_hooks(&mut file.services, config);
    }

    file.vips = vips(config);
    if let Some(relay) = config.relay {
        file.link = file::Link::Relay;
        if relay.has_service_per_vip {
            assign_whole_vips(&mut file.services);
        }
        if relay.lacks_vips {
            file.services[0].addresses = file.vips.drain(..).map(service_address).collect();
        }
    }
    HashedConfig::new(file, &SECRET)
}

/// Returns the addresses that clients use.
fn vips(config: &Config) -> Vec<IpAddr> {
    let mut vips = match config.relay {
        Some(relay) if !relay.has_one_ipv4_vip => VIPS.to_vec(),
        _ => vec![VIPS[0]],
    };
    if config.is_dual_stack {
        vips.push(IPV6_VIP);
    }
    vips
}

fn service_address(address: IpAddr) -> ServiceAddress {
    ServiceAddress {
        address,
        prefix_length: if address.is_ipv4() { 24 } else { 64 },
        interface: PLAIN.hosts[0].interface.clone(),
    }
}

/// Returns the `timeout` of the role hooks. It outlasts the time in which a silent host fails.
pub fn hook_timeout(config: &Config) -> Duration {
    config.timing.lease * 3
}

/// Returns the config of a single-host cluster, copied from the first file but with a different
/// cluster name.
pub fn foreign_cluster_file(config: &Config, host: usize) -> HashedConfig {
    let mut cluster_config = ClusterConfig::clone(&file(config, 0).config);
    cluster_config.cluster = "copy".into();
    cluster_config.hosts.retain(|it| it.name == name(host));
    HashedConfig::new(cluster_config, &SECRET)
}

fn undo_service_change(services: &mut Vec<file::Service>, change: ServiceChange) {
    match change {
        ServiceChange::Added => {
            services.remove(0);
        }
        ServiceChange::MadeSingle => {
            let service = &mut services[0];
            service.mode = file::Mode::Shared;
            service.preempt = file::Service::default().preempt;
            service.hosts.clear();
        }
    }
}

/// Gives each follower the mode of the service that it follows, as the parser does.
fn inherit_modes(services: &mut [file::Service]) {
    for index in 0..services.len() {
        let follows = services[index].follows.as_ref();
        if let Some(leader) = services.iter().find(|it| Some(&it.name) == follows) {
            services[index].mode = leader.mode;
        }
    }
}

/// Gives each active/standby service a hook for all roles.
fn add_hooks(services: &mut [file::Service], config: &Config) {
    let hook = RoleHook {
        when: vec![Role::Active, Role::Standby, Role::Fault, Role::Stopped],
        command: vec!["/hook".into()],
        user: None,
        timeout: hook_timeout(config),
        kill: !config.local.has_lasting_hooks,
        repeat: true,
    };

    for service in services {
        if service.mode == file::Mode::Single {
            service.role_hooks = vec![hook.clone()];
        }
    }
}

/// Gives each of the first services all ports of one VIP.
fn assign_whole_vips(services: &mut [file::Service]) {
    for (service, vip) in services.iter_mut().zip(VIPS) {
        service.vips = vec![vip];
        service.ports = vec![PortRange {
            first: 1,
            last: u16::MAX,
        }];
    }
}

/// Returns the hosts of the file with the given number.
fn hosts(config: &Config, number: u8) -> Vec<Host> {
    let mut weights = SimRng::new(config.seed, stream::WEIGHTS);
    let mut edits = SimRng::new(config.seed, stream::FILE_EDITS + u64::from(number));
    let has_edits = ![0, NO_OP_CHANGE].contains(&number);

    let mut hosts = Vec::new();
    for index in 0..config.hosts {
        let mut weight = if weights.chance(800) {
            1
        } else {
            weights.below(4)
        };
        let is_edited = has_edits && edits.chance(500);
        if is_edited && index > 0 {
            weight = edits.below(4);
        }
        hosts.push(host(index, weight as u8));
    }

    if (FEWER_HOSTS..NO_OP_CHANGE).contains(&number) {
        let kept_host = name(edits.index(config.hosts));
        let omitted_permille = edits.pick(&[200, 400, 800]);
        hosts.retain(|host| host.name == kept_host || !edits.chance(omitted_permille));
    }

    // At least one host must have a weight.
    hosts[0].weight = hosts[0].weight.max(1);
    hosts
}

fn host(index: usize, weight: u8) -> Host {
    let address = [10, 0, (index / 200) as u8, (index % 200 + 1) as u8];
    Host {
        name: name(index),
        gossip: SocketAddr::from((address, 7946)),
        weight,
        ..PLAIN.hosts[0].clone()
    }
}

/// Converts a service to its entry in a config file.
fn service(config: &Config, service: &Service, ports: Vec<PortRange>) -> file::Service {
    let hosts = service.hosts.iter().cloned();
    let mut entry = file::Service {
        name: service.name.clone(),
        hosts: hosts
            .map(|(name, weight)| ServiceHost { name, weight })
            .collect(),
        ..file::Service::default()
    };
    if !service.serve_when_all_unhealthy {
        entry.all_failed = AllFailed::Silent;
    }

    if config.local.has_nameservers {
        entry.check = vec![dns_check()];
    } else if config.local.has_checks {
        entry.check = vec![health_check()];
    }

    match &service.mode {
        Mode::Shared => entry.slow_start = config.shares.slow_start(),
        Mode::Single { preempt } => {
            entry.mode = file::Mode::Single;
            entry.preempt = *preempt;
        }
        Mode::Follows(leader) => entry.follows = Some(leader.clone()),
        Mode::Off => {}
    }
    if entry.slow_start.is_some() {
        entry.balance = file::Balance::Load;
    }

    if service.name != "default" {
        entry.ports = ports;
        entry.protocols = vec![Protocol::Tcp, Protocol::Udp];
        if config.has_sessions() {
            entry.track = Track::Sessions;
        }
    }
    entry
}

/// Returns a check for which a single result decides, because most faults are short.
fn health_check() -> Check {
    Check {
        port: Some(1),
        interval: HEALTH_CHECK_INTERVAL,
        timeout: HEALTH_CHECK_INTERVAL,
        fall: 1,
        rise: 1,
        ..Check::new(CheckKind::Tcp)
    }
}

fn dns_check() -> Check {
    let kind = CheckKind::Dns {
        query: "example.org".into(),
        random_label: false,
        record: RecordType::A,
        rcode: vec![Rcode::NoError],
        answer: None,
    };
    Check {
        kind,
        fall: DNS_CHECK_FALL,
        ..health_check()
    }
}

/// Returns a service's ports in the file with the given number. All others belong to `default`.
fn ports(config: &Config, number: u8, first_port: u16) -> Vec<PortRange> {
    let first = PortRange::single(first_port);
    let second = PortRange::single(first_port + 1000);

    match number {
        ADDED_PORT if config.reloads_move_ports => vec![first, second],
        CHANGED_PORT if config.reloads_move_ports => vec![second],
        _ => vec![first],
    }
}
