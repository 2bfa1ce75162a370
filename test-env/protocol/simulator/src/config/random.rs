//! Draws the parameters of a run from its seed.
//!
//! The order of the draws within a stream is part of what a seed means.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_core::time::Timing;

use super::variants::{Releases, Turns, Variants};
use super::{
    BUSY_CLIENT_INTERVAL_MS, CONNECTIONS_CLOSE_PERMILLE, Config, DRIFT_MAX_PPM, LocalFeatures,
    Router, RunKind, ServiceChange, ShareChanges,
};
use crate::name::name;
use crate::relay::{Bystander, RelayMode};
use crate::rng::{SimRng, stream};

const ADMIN_RUN_PERMILLE: u64 = 100;
const PAUSE_RUN_PERMILLE: u64 = 60;
const PERSISTENT_RUN_PERMILLE: u64 = 150;

/// Most real clusters are pairs.
const PAIR_PERMILLE: u64 = 400;
const ROUTER_PERMILLE: u64 = 800;
const DUAL_STACK_PERMILLE: u64 = 500;
const GOSSIP_NETWORK_PERMILLE: u64 = 300;
const PLAIN_SERVICE_PERMILLE: u64 = 600;
const MOVING_PORTS_PERMILLE: u64 = 500;
const CHANGING_SHARES_PERMILLE: u64 = 150;
const CHANGING_SERVICE_PERMILLE: u64 = 250;
const TRACKED_LINK_PERMILLE: u64 = 200;
const PERSISTENT_DRAINS_PERMILLE: u64 = 500;
const SLOW_HOOKS_PERMILLE: u64 = 600;
const ONE_VIP_PERMILLE: u64 = 600;
const IGNORED_ANNOUNCEMENTS_PERMILLE: u64 = 100;

const WITH_MAJORITY: Turns = Turns::new(3..4, 4);
const WITH_UNBATCHED_READS: Turns = Turns::new(0..1, 5);

/// Heartbeats and leases: the default, a fast one that fails over in under 600 ms, and values that
/// users are likely to choose.
const TIMINGS_MS: [(u64, u64); 5] = [(100, 800), (100, 800), (50, 250), (100, 500), (200, 3000)];
const ROUTERS: [Router; 4] = [
    Router::Plain,
    Router::Plain,
    Router::LimitsEachSource,
    Router::Plain,
];
const CLIENT_INTERVALS_MS: [u64; 4] = [BUSY_CLIENT_INTERVAL_MS, BUSY_CLIENT_INTERVAL_MS, 2000, 0];
const CLOSE_RATES_PERMILLE: [u64; 4] =
    [CONNECTIONS_CLOSE_PERMILLE, CONNECTIONS_CLOSE_PERMILLE, 5, 0];
const MODES: [Mode; 4] = [
    Mode::Shared,
    Mode::Single { preempt: false },
    Mode::Single { preempt: false },
    Mode::Single { preempt: true },
];

impl Config {
    /// Draws a run of any kind. `hosts` and `partition` override what the seed would select.
    pub fn from_seed(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        let is_admin = SimRng::new(seed, stream::IS_ADMIN_RUN).chance(ADMIN_RUN_PERMILLE);
        let is_pause = SimRng::new(seed, stream::IS_PAUSE_RUN).chance(PAUSE_RUN_PERMILLE);
        let is_persistent =
            SimRng::new(seed, stream::IS_PERSISTENT_RUN).chance(PERSISTENT_RUN_PERMILLE);

        if is_admin && partition.is_none() {
            Self::admin_from_seed(seed, hosts)
        } else if is_pause && partition.is_none() {
            Self::pauses_from_seed(seed, hosts)
        } else if is_persistent {
            Self::persistent_from_seed(seed, hosts, partition)
        } else {
            Self::faults_from_seed(seed, hosts, partition)
        }
    }

    /// Draws a run in which one host is frozen.
    pub fn pauses_from_seed(seed: u64, hosts: Option<usize>) -> Self {
        let mut config = Self::faults_from_seed(seed, hosts, Some(Partition::Serve));
        config.kind = RunKind::Pauses(SimRng::new(seed, stream::PAUSED_HOST).index(config.hosts));
        config.connections_end = 0;
        config.fault_phase_ms = 18_000;

        // Without a router or clients, nothing shows a lone host that its link works.
        if config.router == Router::None {
            config.frames_every_ms = BUSY_CLIENT_INTERVAL_MS;
        }
        config.with_warmup()
    }

    /// Draws a run whose faults persist until liveness has been checked.
    pub fn persistent_from_seed(
        seed: u64,
        hosts: Option<usize>,
        partition: Option<Partition>,
    ) -> Self {
        let mut config = Self::faults_from_seed(seed, hosts, partition);
        config.kind = RunKind::Persistent;
        config.frames_every_ms = config.frames_every_ms.max(BUSY_CLIENT_INTERVAL_MS);
        config.with_warmup()
    }

    /// Draws an admin run. It uses few hosts, because admin mistakes need no more and do the most
    /// harm in small clusters.
    pub fn admin_from_seed(seed: u64, hosts: Option<usize>) -> Self {
        let mut rng = SimRng::new(seed, stream::ADMIN_RUN);
        let hosts = hosts.unwrap_or(rng.between(2, 5) as usize);

        let mut config = Self::faults_from_seed(seed, Some(hosts), Some(Partition::Serve));
        config.kind = RunKind::Admin;
        config.fault_phase_ms = config.quiet_ms() + rng.between(3, 9) * config.lease_ms();

        // A host that starts alone waits for a frame before it serves.
        config.frames_every_ms = BUSY_CLIENT_INTERVAL_MS;

        // The admin's config files omit hosts, so services must not list any.
        for service in &mut config.services {
            service.hosts.clear();
        }
        config
    }

    /// Draws a run with passing faults or operator actions. The other kinds start from this one.
    pub fn faults_from_seed(seed: u64, hosts: Option<usize>, partition: Option<Partition>) -> Self {
        let mut site = SimRng::new(seed, stream::SITE);
        let is_pair = site.chance(PAIR_PERMILLE);
        let router = site.pick(&ROUTERS);

        let mut cluster = SimRng::new(seed, stream::CLUSTER);
        let (heartbeat_ms, lease_ms) = cluster.pick(&TIMINGS_MS);
        let drawn_hosts = if is_pair { 2 } else { cluster.between(3, 9) };
        let hosts = hosts.unwrap_or(drawn_hosts as usize);

        let mut clients = SimRng::new(seed, stream::KIND_AND_CLIENTS);
        let kind = random_kind(&mut clients, hosts);
        let has_router = clients.chance(ROUTER_PERMILLE);

        let config = Config {
            seed,
            hosts,
            slices: 16,
            services: random_services(seed, cluster.between(1, 2), hosts),
            timing: Timing {
                heartbeat: Duration::from_millis(heartbeat_ms),
                lease: Duration::from_millis(lease_ms),
            },
            partition: partition.unwrap_or(partition_for(seed)),
            drift_ppm: cluster.pick(&[0, 500, DRIFT_MAX_PPM]),
            router: if has_router { router } else { Router::None },
            own_network: cluster.chance(GOSSIP_NETWORK_PERMILLE),
            reads_every_ms: 0,
            reads_together: !WITH_UNBATCHED_READS.includes(seed),
            connections_end: SimRng::new(seed, stream::CONNECTION_LIFETIME)
                .pick(&CLOSE_RATES_PERMILLE),
            frames_every_ms: clients.pick(&CLIENT_INTERVALS_MS),
            probes: true,
            is_dual_stack: site.chance(DUAL_STACK_PERMILLE),
            kind,
            fault_phase_ms: cluster.between(3, 9) * lease_ms,
            mutation: None,
            defect: None,
            relay: None,
            shares: ShareChanges::None,
            reloads_move_ports: false,
            service_change: None,
            local: LocalFeatures::default(),
            variants: Variants::default(),
        };
        config.with_warmup()
    }

    /// Draws the optional features that every series adds to its runs. This is a separate step, so
    /// that a new feature does not change the runs that regression tests replay.
    pub fn with_random_features(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, stream::FEATURES);
        self.reloads_move_ports = rng.chance(MOVING_PORTS_PERMILLE) && self.services.len() > 1;
        if rng.chance(CHANGING_SHARES_PERMILLE) {
            self.shares = ShareChanges::Random;
        }

        self.draw_service_change();
        self
    }

    /// In some of the runs that have reloads, makes them add an active/standby service.
    fn draw_service_change(&mut self) {
        let mut rng = SimRng::new(self.seed, stream::SERVICE_CHANGE);
        let has_reloads = matches!(
            self.kind,
            RunKind::AnyFault | RunKind::Operator | RunKind::Admin
        );
        if !has_reloads || !rng.chance(CHANGING_SERVICE_PERMILLE) {
            return;
        }
        self.service_change = Some(rng.pick(&[ServiceChange::Added, ServiceChange::MadeSingle]));

        let mut service = Service::shared("service0");
        service.mode = Mode::Single {
            preempt: rng.chance(500),
        };
        // The admin's config files omit hosts, so services must not list any.
        if self.kind != RunKind::Admin {
            let first = rng.index(self.hosts);
            let listed = (first..).take(rng.between(1, 2) as usize);
            service.hosts = listed.map(|host| (name(host % self.hosts), None)).collect();
        }

        self.services.retain(|it| it.name != service.name);
        self.services.insert(0, service);
    }

    /// Draws the [`LocalFeatures`], which is a separate step for the same reason.
    pub fn with_local_features(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, stream::LOCAL_FEATURES);

        // The default stop timeout is longer than most runs.
        let lease = self.timing.lease;
        let stop_timeouts = [None, Some(Duration::ZERO), Some(lease / 5), Some(lease)];

        // These runs have no failures of a host's links.
        let can_lose_link = !matches!(self.kind, RunKind::Admin | RunKind::Pauses(_));

        let has_mostly_planned_moves = matches!(self.kind, RunKind::Operator | RunKind::Admin);

        self.local = LocalFeatures {
            has_checks: true,
            has_nameservers: false,
            cuts_connections: false,
            tracks_link: rng.chance(TRACKED_LINK_PERMILLE) && can_lose_link,
            persists_drains: rng.chance(PERSISTENT_DRAINS_PERMILLE),
            stop_timeout: rng.pick(&stop_timeouts),
            has_slow_hooks: rng.chance(SLOW_HOOKS_PERMILLE) && has_mostly_planned_moves,
            has_lasting_hooks: false,
        };
        self
    }

    /// Returns the same run with a DNS check for every service.
    pub fn with_nameservers(mut self) -> Self {
        self.local.has_checks = true;
        self.local.has_nameservers = true;
        self
    }

    /// Returns the same run with `link: relay`. Its faults and operator actions stay as they are.
    pub fn in_relay_mode(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, stream::RELAY_SITE);
        self.relay = Some(RelayMode {
            has_one_ipv4_vip: rng.chance(ONE_VIP_PERMILLE),
            router_ignores_announcements: rng.chance(IGNORED_ANNOUNCEMENTS_PERMILLE),
            bystander: rng.pick(&[Bystander::None, Bystander::Known, Bystander::Talkative]),
            ..RelayMode::default()
        });
        self
    }

    /// Returns the same run in relay mode without `vips`. The first service is active/standby in
    /// every file, and has the VIPs in its `addresses`.
    pub fn without_vips(self) -> Self {
        // The previous release rejects such a config.
        let mut config = self.in_relay_mode().with_releases(Releases::Current);
        if let Some(relay) = &mut config.relay {
            relay.lacks_vips = true;
        }

        config.service_change = None;
        if config.services[0].mode == Mode::Shared {
            let preempt = SimRng::new(config.seed, stream::WITHOUT_VIPS).chance(500);
            config.services[0].mode = Mode::Single { preempt };
        }
        config
    }

    fn with_warmup(mut self) -> Self {
        // Runs with fewer kinds of faults need less time.
        if self.kind != RunKind::AnyFault {
            self.fault_phase_ms = self.fault_phase_ms * 2 / 3;
        }
        self.fault_phase_ms += self.quiet_ms();
        self
    }
}

fn random_kind(rng: &mut SimRng, hosts: usize) -> RunKind {
    match rng.below(20) {
        0..10 => RunKind::AnyFault,
        10..17 => RunKind::SingleHost(rng.index(hosts)),
        _ => RunKind::Operator,
    }
}

fn partition_for(seed: u64) -> Partition {
    if WITH_MAJORITY.includes(seed) {
        Partition::Majority
    } else {
        Partition::Serve
    }
}

fn random_services(seed: u64, count: u64, hosts: usize) -> Vec<Service> {
    let mut rng = SimRng::new(seed, stream::SERVICES);
    (0..count - 1)
        .map(|number| format!("service{number}"))
        .chain(["default".into()])
        .map(|name| random_service(&mut rng, name, hosts))
        .collect()
}

/// Draws a service that may be restricted to some hosts, or be served by one host at a time.
fn random_service(rng: &mut SimRng, service_name: String, hosts: usize) -> Service {
    let mut service = Service::shared(service_name);
    if rng.chance(PLAIN_SERVICE_PERMILLE) {
        return service;
    }
    service.mode = rng.pick(&MODES);

    let mut preferred: Vec<usize> = (0..hosts).collect();
    preferred.rotate_left(rng.index(hosts));
    preferred.truncate(rng.between(2, hosts as u64) as usize);
    for host in preferred {
        let weight = rng.pick(&[None, None, Some(3)]);
        service.hosts.push((name(host), weight));
    }

    service.serve_when_all_unhealthy = rng.chance(700);
    service
}
