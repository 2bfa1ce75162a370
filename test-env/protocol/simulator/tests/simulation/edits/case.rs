//! An edit and its circumstances, as a seed selects them.

use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_sim::config::{Config, Releases, ServiceChange};
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::name::name;
use onemac_sim::rng::SimRng;
use onemac_sim::scenarios::{config, cut};

use crate::links::with_link_of_seed;

/// The service that an edit adds, and the one that may follow it.
pub const NEW: &str = "new";
pub const FOLLOWER: &str = "follower";
const REAL_SERVERS: &str = "backends: { method: direct, servers: [{ address: 192.0.2.21 }] }";
/// The longest time until a first result. It exceeds the time for which a handover usually waits.
pub const MAX_RESULT_DELAY_MS: u64 = 2500;

/// A change to a file with the active/standby services `db` and `default`, and the shared `web`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit {
    /// `db` gains a port.
    AddPort,
    /// `db` is removed, so `default` gains its port.
    Remove,
    /// A service with a check takes a port from `default`.
    Add,
    /// `db` gets another name.
    Rename,
    /// A service with a check takes a port from `web`.
    Split,
    /// An active/standby service with `backends` is added.
    AddDirector,
    /// `db` gains `backends`.
    AddRealServers,
}

impl Edit {
    pub const ALL: [Edit; 7] = [
        Edit::AddPort,
        Edit::Remove,
        Edit::Add,
        Edit::Rename,
        Edit::Split,
        Edit::AddDirector,
        Edit::AddRealServers,
    ];
}

#[derive(Debug)]
pub struct Case {
    pub edit: Edit,
    pub seed: u64,
    pub hosts: usize,
    pub preempt: bool,
    pub has_role_check: bool,
    pub has_follower: bool,
    is_new_shared: bool,
    /// The only host of `default`.
    default_host: usize,
    /// The hosts on which every check fails.
    pub failing: Vec<usize>,
    /// For each host: the longest kernel commit, the time of its reload, and the time from its
    /// switch of configs to its first results.
    pub commit_ms: Vec<u64>,
    pub reload_at_ms: Vec<u64>,
    pub result_delay_ms: Vec<u64>,
    /// Faults, each with its time.
    pub faults: Vec<(u64, Fault)>,
}

impl Case {
    pub fn draw(edit: Edit, seed: u64) -> Self {
        let mut rng = SimRng::new(seed, edit as u64);
        let hosts = rng.pick(&[1, 2, 2, 2, 3, 4]);
        let has_real_servers = matches!(edit, Edit::AddDirector | Edit::AddRealServers);
        let is_new_shared = matches!(edit, Edit::Add | Edit::Split) && rng.chance(400);
        let failure_permille = if has_real_servers {
            0
        } else {
            rng.pick(&[0, 500, 500, 1000])
        };

        Case {
            edit,
            seed,
            hosts,
            preempt: rng.chance(500),
            has_role_check: !has_real_servers && !is_new_shared && rng.chance(500),
            has_follower: edit != Edit::Rename && rng.chance(300),
            is_new_shared,
            default_host: rng.index(hosts),
            failing: (0..hosts)
                .filter(|_| rng.chance(failure_permille))
                .collect(),
            commit_ms: (0..hosts).map(|_| rng.pick(&[1, 5, 40])).collect(),
            reload_at_ms: (0..hosts).map(|_| rng.pick(&[0, 0, 30, 200])).collect(),
            result_delay_ms: (0..hosts)
                .map(|_| rng.pick(&[0, 20, 300, MAX_RESULT_DELAY_MS]))
                .collect(),
            faults: Vec::new(),
        }
    }

    /// Adds a fault at about the time at which the hosts switch configs.
    pub fn with_fault(mut self) -> Self {
        let mut rng = SimRng::new(self.seed, (Edit::ALL.len() + self.edit as usize) as u64);
        let host = rng.index(self.hosts);
        let others = Vec::from_iter((0..self.hosts).filter(|other| *other != host));
        let ms = rng.pick(&[300, 1000, 3000]);

        let fault = rng.pick(&[
            Fault::Kill { host },
            Fault::Leave { host },
            Fault::Command {
                host,
                command: AdminCommand::Drain,
            },
            Fault::Pause {
                host,
                ms,
                kernel_continues: false,
            },
            Fault::KernelStuck { host, ms },
            Fault::NoRenewals { host, ms },
            cut(&[host], &others, ms),
            cut(&others, &[host], ms),
        ]);
        let switch_ms = self.reload_at_ms.iter().copied().max().unwrap_or(0);

        // A kernel that is slow to install the config prolongs the time without agreement.
        let install_ms = rng.pick(&[20, 300]);
        let slow_install = Fault::KernelStuck {
            host: rng.index(self.hosts),
            ms: install_ms,
        };
        self.faults = vec![
            (switch_ms, slow_install),
            (switch_ms + rng.below(install_ms + 30), fault),
        ];
        self
    }

    /// Returns a pair that cannot agree after the reload, because one host's kernel is busy. The
    /// fault comes meanwhile.
    pub fn fault_before_agreement(busy_host: usize, at_ms: u64, fault: Fault) -> Self {
        let slow_install = Fault::KernelStuck {
            host: busy_host,
            ms: 300,
        };
        Case {
            hosts: 2,
            default_host: 0,
            failing: Vec::new(),
            commit_ms: vec![1; 2],
            reload_at_ms: vec![0; 2],
            result_delay_ms: vec![0; 2],
            faults: vec![(0, slow_install), (at_ms, fault)],
            ..Case::draw(Edit::AddPort, 0)
        }
    }

    pub fn passes(&self, host: usize) -> bool {
        !self.failing.contains(&host)
    }

    pub fn adds_active_standby_service(&self) -> bool {
        self.source().is_some() && !self.is_new_shared
    }

    /// Returns the service whose port [`NEW`] takes, if the edit adds it.
    pub fn source(&self) -> Option<&'static str> {
        match self.edit {
            Edit::Add | Edit::AddDirector => Some("default"),
            Edit::Rename => Some("db"),
            Edit::Split => Some("web"),
            Edit::AddPort | Edit::Remove | Edit::AddRealServers => None,
        }
    }

    /// Returns the parameters of the world, which must know the services of both files.
    pub fn config(&self) -> Config {
        let single = |name: &str| Service {
            mode: Mode::Single { preempt: true },
            ..Service::shared(name)
        };
        let services = vec![
            single(NEW),
            single("db"),
            Service::shared(FOLLOWER),
            Service::shared("web"),
            single("default"),
        ];

        let config = Config {
            seed: self.seed,
            services,
            service_change: Some(ServiceChange::Added),
            ..config(self.hosts, Partition::Serve)
        };
        with_link_of_seed(config.with_releases(Releases::Current))
    }

    pub fn services_before(&self) -> Vec<onemac_config::Service> {
        self.parse(&[self.database("db", "5432"), web("80, 81")])
    }

    pub fn services_after(&self) -> Vec<onemac_config::Service> {
        let database = self.database("db", "5432");
        let mut services = match self.edit {
            Edit::AddPort => vec![self.database("db", "5432, 5433"), web("80, 81")],
            Edit::Remove => vec![web("80, 81")],
            Edit::Add => vec![database, web("80, 81"), self.new_service(8080)],
            Edit::Rename => vec![self.database(NEW, "5432"), web("80, 81")],
            Edit::Split => vec![database, web("80"), self.new_service(81)],
            Edit::AddDirector => vec![database, web("80, 81"), self.director(NEW, 8080)],
            Edit::AddRealServers => vec![self.director("db", 5432), web("80, 81")],
        };
        if self.has_follower && self.source().is_some() {
            services.push(format!("name: {FOLLOWER}, ports: [9000], follows: {NEW}"));
        }
        if self.has_follower && self.edit == Edit::AddPort && self.failing.is_empty() {
            let check = "check: { type: tcp, interval: 200ms, timeout: 3s }";
            services.push(format!(
                "name: {FOLLOWER}, ports: [9000], follows: db, {check}"
            ));
        }
        self.parse(&services)
    }

    fn database(&self, name: &str, ports: &str) -> String {
        let (mode, check) = (self.single_mode(), self.check());
        format!("name: {name}, ports: [{ports}], {mode}, {check}")
    }

    fn director(&self, name: &str, port: u16) -> String {
        let mode = self.single_mode();
        format!("name: {name}, ports: [{port}], {mode}, {REAL_SERVERS}")
    }

    fn new_service(&self, port: u16) -> String {
        if self.is_new_shared {
            format!("name: {NEW}, ports: [{port}], {}", self.check())
        } else {
            self.database(NEW, &port.to_string())
        }
    }

    fn single_mode(&self) -> String {
        format!("mode: single, preempt: {}", self.preempt)
    }

    /// The check may pass on several hosts from their start, and each of them must be able to take
    /// over. With `role: true`, all but the first would wait.
    fn check(&self) -> String {
        let role = if self.has_role_check {
            "managed"
        } else {
            "false"
        };
        format!("check: {{ type: tcp, interval: 200ms, timeout: 3s, role: {role} }}")
    }

    /// Adds `default` to the services, and parses them.
    fn parse(&self, services: &[String]) -> Vec<onemac_config::Service> {
        let host_entry = |host| {
            let name = name(host);
            format!("{{ name: {name}, gossip: '192.0.2.1{host}:1', interface: eth0 }},")
        };
        let hosts: String = (0..self.hosts).map(host_entry).collect();
        let services: String = services.iter().map(|it| format!("{{ {it} }},")).collect();
        let default_host = name(self.default_host);

        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.53], hosts: [{hosts}],
                services: [{services} {{ name: default, mode: single, hosts: [{default_host}] }}] }}"
        );
        let config = onemac_config::parse("", &text).expect("the config is valid");
        config.services
    }
}

fn web(ports: &str) -> String {
    format!("name: web, ports: [{ports}]")
}
