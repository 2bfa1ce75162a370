//! Compares the preview of `onemac apply` with what the agents then do, for random edits of a
//! cluster that has had failovers, drains and changes of weight.

use std::collections::{BTreeMap, BTreeSet};

use onemac_config::{ClusterConfig, Mode, Role};
use onemac_core::attempt::Attempt;
use onemac_core::node::Partition;
use onemac_core::service::Service;
use onemac_decisions::agent::Agent;
use onemac_decisions::commands::AdminCommand;
use onemac_decisions::configs::forecast::{Forecast, Running};
use onemac_sim::name::name;
use onemac_sim::rng::SimRng;
use onemac_sim::scenarios::{advance, config};
use onemac_sim::world::{NoopObserver, World};

use crate::links::{seeds, with_link_of_seed};

const SEEDS: u64 = 60;
const EDITS: usize = 8;
const HOSTS: usize = 4;
const NAMES: [&str; 4] = ["db", "mail", "web", "default"];
/// The ports that checks test.
const CHECKED_PORTS: [u16; 2] = [7001, 7002];
/// A hook for each role, so that the preview has to name every change of role.
const HOOKS: &str = "role_hooks: [{ when: [active, standby, fault, stopped], command: [/hook] }]";

#[test]
fn preview_agrees_with_what_happens() {
    let mut moves = 0;
    for seed in seeds(SEEDS) {
        let mut site = Site::start(seed);
        for _ in 0..EDITS {
            site.disturb();
            moves += site.edit_and_compare();
        }
    }
    assert!(moves > SEEDS as usize, "only {moves} roles have moved");
}

/// The second host has held the service before `preempt` took it back.
#[test]
fn removing_preempt_does_not_return_a_service_to_a_former_holder() {
    let mut site = Site::start(1);
    site.set_database_mode("mode: single");
    site.fail_over_from(0);
    assert_eq!(active_host(&site.roles()["db"]), Some(name(1)));

    for mode in ["mode: single, preempt: true", "mode: single"] {
        site.set_database_mode(mode);
        assert_eq!(active_host(&site.roles()["db"]), Some(name(0)), "{mode}");
    }
}

#[test]
fn active_host_keeps_its_hold_while_the_service_has_preempt() {
    let mut site = Site::start(1);
    for mode in ["mode: single", "mode: single, preempt: true"] {
        site.set_database_mode(mode);
    }

    let mut file = ClusterConfig::clone(site.first().configs().active());
    let database = file.services.iter_mut().find(|it| it.name == "db").unwrap();
    database.preempt = false;
    database.hosts = Vec::from_iter([1, 0].map(|host| onemac_config::ServiceHost {
        name: name(host),
        weight: None,
    }));
    site.reload_all(&file);

    assert_eq!(active_host(&site.roles()["db"]), Some(name(0)));
}

/// A service in the config file.
#[derive(Clone)]
struct Entry {
    ports: Vec<u16>,
    mode: &'static str,
    hosts: Vec<usize>,
    checked_port: Option<u16>,
}

/// The settings that edits change.
#[derive(Clone)]
struct Settings {
    weights: BTreeMap<usize, u64>,
    services: BTreeMap<&'static str, Entry>,
}

impl Settings {
    fn edit(&mut self, rng: &mut SimRng) {
        let service = rng.pick(&NAMES);
        let host = rng.index(HOSTS);
        let Some(mut entry) = self.services.remove(service) else {
            self.services.insert(service, Entry::random(rng));
            return;
        };

        let other = Entry::random(rng);
        let mut new_name = service;
        match rng.below(12) {
            0 => return,
            1 => new_name = rng.pick(&NAMES),
            2 => entry.ports.extend(other.ports),
            3..=5 => entry.mode = other.mode,
            6..=8 => entry.hosts = other.hosts,
            9 => entry.checked_port = other.checked_port,
            // The first host runs the command.
            10 if host > 0 && rng.chance(400) => {
                self.weights.remove(&host);
            }
            _ => {
                let weight = rng.below(3);
                self.weights.entry(host).and_modify(|old| *old = weight);
            }
        }
        self.services.insert(new_name, entry);
    }

    /// Returns `None` if the settings are not valid.
    fn apply_to(&self, base: &ClusterConfig) -> Option<ClusterConfig> {
        let hosts = self.weights.iter().map(|(host, weight)| {
            let (name, address) = (name(*host), host + 1);
            format!(
                "{{ name: {name}, gossip: '10.0.0.{address}:7946', interface: eth0, weight: \
                 {weight} }}"
            )
        });
        let services = self.services.iter();
        let services = services.map(|(service, entry)| entry.to_yaml(service, &self.weights));
        let text = format!(
            "cluster: sim\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{}]\nservices: [{}]",
            Vec::from_iter(hosts).join(", "),
            Vec::from_iter(services).join(", ")
        );

        let parsed = onemac_config::parse("", &text).ok()?;
        Some(ClusterConfig {
            hosts: parsed.hosts,
            services: parsed.services,
            ..base.clone()
        })
    }
}

impl Entry {
    fn random(rng: &mut SimRng) -> Self {
        let mut hosts: Vec<usize> = (0..HOSTS).collect();
        hosts.rotate_left(rng.index(HOSTS));
        hosts.truncate(rng.index(HOSTS + 1));

        Entry {
            ports: vec![rng.between(1, 1000) as u16],
            mode: rng.pick(&[
                "mode: single",
                "mode: single",
                "mode: single",
                "mode: single, preempt: true",
                "mode: single, preempt: true",
                "mode: shared",
                "mode: 'off'",
                "follows: db",
                "follows: default",
            ]),
            hosts,
            checked_port: rng.chance(500).then(|| rng.pick(&CHECKED_PORTS)),
        }
    }

    fn to_yaml(&self, service: &str, configured: &BTreeMap<usize, u64>) -> String {
        let mut keys = vec![format!("name: {service}"), self.mode.into()];
        if service != "default" {
            keys.push(format!("ports: {:?}", self.ports));
        }
        if self.mode.contains("single") {
            keys.push(HOOKS.into());
        }

        let hosts = self
            .hosts
            .iter()
            .filter(|host| configured.contains_key(host));
        let hosts: Vec<String> = hosts.map(|host| name(*host)).collect();
        if !hosts.is_empty() && !self.mode.contains("follows") {
            keys.push(format!("hosts: {hosts:?}"));
        }
        if let Some(port) = self.checked_port {
            keys.push(format!(
                "check: {{ type: tcp, port: {port}, fall: 1, rise: 1 }}"
            ));
        }
        format!("{{ {} }}", keys.join(", "))
    }
}

struct Site {
    world: World,
    rng: SimRng,
    settings: Settings,
    /// The hosts and ports on which checks fail.
    broken: BTreeSet<(usize, u16)>,
}

impl Site {
    fn start(seed: u64) -> Self {
        let mut config = config(HOSTS, Partition::Serve);
        config.seed = seed;
        config.services = NAMES.map(Service::shared).into();

        let settings = Settings {
            weights: (0..HOSTS).map(|host| (host, 1)).collect(),
            services: BTreeMap::new(),
        };
        let mut world = World::new(with_link_of_seed(config), &[], NoopObserver);
        world.edit_first_file(|file| *file = settings.apply_to(file).expect("a valid config"));
        advance(&mut world, 3000);

        Site {
            world,
            rng: SimRng::new(seed, 0),
            settings,
            broken: BTreeSet::new(),
        }
    }

    fn agent(&self, host: usize) -> Option<&Agent> {
        self.world.hosts[host].node.as_ref()
    }

    fn first(&self) -> &Agent {
        self.agent(0).expect("the first host is always running")
    }

    /// Changes the run-time state of a host.
    fn disturb(&mut self) {
        let host = self.rng.index(HOSTS);
        let service = self.rng.chance(600).then(|| self.rng.pick(&NAMES).into());
        let weight = self.rng.below(4) as u8;

        match self.rng.below(10) {
            0 | 1 => {
                self.broken.insert((host, self.rng.pick(&CHECKED_PORTS)));
            }
            2 if host > 0 => self.world.kill(host),
            3 | 4 => self.command(host, AdminCommand::Drain { service }),
            5 => self.command(host, AdminCommand::Weight { weight }),
            _ => self.fail_over_from(host),
        }
        self.settle();
    }

    /// Moves a host's services away, and leaves it as a standby.
    fn fail_over_from(&mut self, host: usize) {
        self.command(host, AdminCommand::Drain { service: None });
        self.settle();
        self.command(host, AdminCommand::Resume { service: None });
        self.settle();
    }

    fn set_database_mode(&mut self, mode: &'static str) {
        let entry = Entry {
            ports: vec![5432],
            mode,
            hosts: Vec::new(),
            checked_port: None,
        };
        self.settings.services.insert("db", entry);

        let new = self.settings.apply_to(self.first().configs().active());
        self.reload_all(&new.expect("a valid config"));
    }

    fn reload_all(&mut self, config: &ClusterConfig) {
        let force = true;
        (0..HOSTS).for_each(|host| self.world.reload(host, config, force));
        self.settle();
    }

    fn command(&mut self, host: usize, command: AdminCommand) {
        self.world
            .step(host, |agent, now| agent.submit_command(now, None, command));
    }

    fn settle(&mut self) {
        for _ in 0..10 {
            advance(&mut self.world, 200);
            (0..HOSTS).for_each(|host| self.run_checks(host));
        }
    }

    fn run_checks(&mut self, host: usize) {
        let broken = &self.broken;
        self.world.step(host, |agent, now| {
            for service in agent.configs().active().services.clone() {
                let Some(port) = service.check.first().and_then(|check| check.port) else {
                    continue;
                };
                let result = if broken.contains(&(host, port)) {
                    Err("refused".into())
                } else {
                    Ok(())
                };
                agent.record_check(now, now, (&service.name, 0), result, Attempt::default());
            }
        });
    }

    /// Makes a valid change of the settings, and returns their config.
    fn draw_edit(&mut self, active: &ClusterConfig) -> ClusterConfig {
        loop {
            let mut settings = self.settings.clone();
            for _ in 0..=self.rng.below(3) {
                settings.edit(&mut self.rng);
            }
            if let Some(config) = settings.apply_to(active) {
                self.settings = settings;
                return config;
            }
        }
    }

    /// Applies a random edit, and returns the number of roles that moved as predicted.
    fn edit_and_compare(&mut self) -> usize {
        let active = self.first().configs().active().clone();
        let new = self.draw_edit(&active);

        let now = self.world.hosts[0].clock.read(self.world.now);
        let running = Running::of(self.first(), now).expect("the first host has joined");
        let forecast = Forecast::new(&running, &active, &new);
        let (owners, roles) = (self.owners(), self.roles());

        self.reload_all(&new);

        let case = format!(
            "seed {}\n{}\n{}\n{running:?}\n{:#?}",
            self.world.config.seed,
            active.to_yaml(),
            new.to_yaml(),
            forecast.describe()
        );
        assert_eq!(self.first().configs().active(), &new, "{case}");
        self.compare_moves(&forecast, &owners, &case);
        self.compare_roles(&forecast, &active, &roles, &case)
    }

    fn compare_moves(&self, forecast: &Forecast, before: &Owners, case: &str) {
        for (service, after) in self.owners() {
            let before = before.get(&service);
            let Some(before) = before.filter(|_| !forecast.unchecked.contains(&service)) else {
                continue;
            };

            let has_moved = |slice: &&u32| after.get(slice).is_some_and(|to| *to != before[slice]);
            let moved = before.keys().filter(has_moved).count();
            let percent = (moved * 100).div_ceil(self.world.config.slices as usize);

            let mut moves = forecast.effects.moves.iter();
            let predicted = moves.find(|it| it.from == service && it.to == service);
            assert_eq!(
                predicted.map_or(0, |it| it.percent),
                percent,
                "{service}: {case}"
            );

            let is_lost = after.is_empty() && !before.is_empty();
            let is_named = forecast.effects.unserved.contains(&service);
            assert_eq!(is_named, is_lost, "{service}: {case}");
        }
    }

    fn compare_roles(
        &self,
        forecast: &Forecast,
        active: &ClusterConfig,
        before: &Roles,
        case: &str,
    ) -> usize {
        let after = self.roles();
        let changes = &forecast.effects.roles;
        for service in after.keys() {
            assert!(changes.iter().any(|it| it.service == *service), "{case}");
        }

        let none = BTreeMap::new();
        let mut moves = 0;
        for change in changes {
            let service = &change.service;
            let before = before.get(service).unwrap_or(&none);
            let after = after.get(service).unwrap_or(&none);
            assert_eq!(change.from, active_host(before), "{service}: {case}");
            if forecast.unchecked.contains(service) {
                continue;
            }

            assert_eq!(change.to, active_host(after), "{service}: {case}");
            moves += usize::from(change.from != change.to);
            // A follower has no hooks, so a service that stops following gets new ones.
            let had_hooks = before.is_empty() || has_hooks(active, service);
            if had_hooks && has_hooks(self.first().configs().active(), service) {
                self.compare_hooks(&change.hooks, before, after, case);
            }
        }
        moves
    }

    /// Asserts that the hosts with a new role are predicted to run its hook, and no others.
    fn compare_hooks(&self, hooks: &HostRoles, before: &HostRoles, after: &HostRoles, case: &str) {
        for (host, role) in after {
            // A removed host is stopped, or will be as soon as it has handed over.
            if self.first().configs().active().host(host).is_some() {
                let new_role = (before.get(host) != Some(role)).then_some(role);
                assert_eq!(hooks.get(host), new_role, "{host}: {case}");
            }
        }
    }

    /// Returns the host whose kernel accepts each slice.
    fn owners(&self) -> Owners {
        let services = onemac_decisions::core_config::services(self.first().configs().active());
        let mut owners: Owners = services.into_iter().map(|it| (it, [].into())).collect();
        for (host, claims) in self.first().claims() {
            for (service, slices) in claims {
                let accepted = slices.iter().map(|slice| (slice, host.to_owned()));
                owners.entry(service).or_default().extend(accepted);
            }
        }
        owners
    }

    fn roles(&self) -> Roles {
        let services = self.first().configs().active().services.iter();
        let singles = services.filter(|service| service.mode == Mode::Single);
        singles
            .map(|service| {
                let role = |host| Some((name(host), self.agent(host)?.role(&service.name)?));
                (service.name.clone(), (0..HOSTS).filter_map(role).collect())
            })
            .collect()
    }
}

/// The owner of each slice, by service.
type Owners = BTreeMap<String, BTreeMap<u32, String>>;
/// The role of each host in one service.
type HostRoles = BTreeMap<String, Role>;
type Roles = BTreeMap<String, HostRoles>;

fn active_host(roles: &HostRoles) -> Option<String> {
    let (host, _) = roles.iter().find(|(_, role)| **role == Role::Active)?;
    Some(host.clone())
}

fn has_hooks(config: &ClusterConfig, service: &str) -> bool {
    let service = config.service(service);
    service.is_some_and(|service| !service.role_hooks.is_empty())
}
