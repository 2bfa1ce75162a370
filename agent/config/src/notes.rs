//! Warnings about configs that are valid but could disrupt clients.

use std::fmt;

use crate::keywords::{AllFailed, Mode, Partition, Protocol, Role};
use crate::model::{CheckKind, ClusterConfig, PortRange, Service};
use crate::program::base_name;

/// A warning and its suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The weakness and its consequence.
    pub what: String,
    /// The suggested change to the config.
    pub advice: String,
}

/// Well-known ports of single-writer databases.
const DATABASES: [(u16, &str); 6] = [
    (5432, "PostgreSQL"),
    (3306, "MySQL"),
    (1433, "SQL Server"),
    (1521, "Oracle"),
    (6379, "Redis"),
    (27017, "MongoDB"),
];

/// The largest total numbers of slices and real servers, across all services, at which failover in
/// `test-env/bench/size` is barely slower than usual.
const MAX_TESTED_SLICES: u32 = 64 * 1024;
const MAX_TESTED_SERVERS: usize = 640;

fn database(service: &Service) -> Option<&'static str> {
    let (_, name) = DATABASES
        .iter()
        .find(|(port, _)| service.ports.contains(&PortRange::single(*port)))?;
    Some(name)
}

fn has_hook(service: &Service, role: Role) -> bool {
    service
        .role_hooks
        .iter()
        .any(|hook| hook.when.contains(&role))
}

fn has_check(service: &Service) -> bool {
    !service.check.is_empty()
        || service
            .backends
            .as_ref()
            .is_some_and(|backends| backends.check.is_some())
}

/// Returns a type of check that a healthy server of this service passes.
fn simplest_check_type(service: &Service) -> &'static str {
    if service.protocols.contains(&Protocol::Tcp) {
        "tcp"
    } else {
        "udp"
    }
}

/// Returns the program with which a command sends signal 0, if it does so.
fn signalling_program(command: &[String]) -> Option<&str> {
    let words = command
        .iter()
        .flat_map(|argument| argument.split_whitespace());
    if !words.clone().any(|word| word == "-0") {
        return None;
    }

    let mut programs = words.map(base_name);
    programs.find(|program| matches!(*program, "kill" | "killall" | "pkill"))
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.what, self.advice)
    }
}

impl ClusterConfig {
    /// Returns warnings about services whose clients also need another service, databases that
    /// could end up with two writers, services and routers without a health check, and more slices
    /// or real servers than have been tested.
    #[must_use]
    pub fn notes(&self) -> Vec<Note> {
        let companions = self.companions().into_iter();
        let companions = companions.map(|companion| Note {
            what: format!("service {}: {}", companion.service, companion.why),
            advice: companion.advice,
        });

        companions
            .chain(self.two_host_majority())
            .chain(self.two_writers())
            .chain(self.writable_replicas())
            .chain(self.incomplete_role_hooks())
            .chain(self.unchecked())
            .chain(self.unchecked_active_servers())
            .chain(self.unprivileged_signals())
            .chain(self.unchecked_uplink())
            .chain(self.many_slices())
            .chain(self.many_servers())
            .collect()
    }

    fn can_fail_over(&self) -> bool {
        self.hosts.len() > 1
    }

    /// A tie goes to the host whose name sorts first, so with two hosts the other one never has a
    /// quorum by itself.
    fn two_host_majority(&self) -> Option<Note> {
        if self.partition != Partition::Majority {
            return None;
        }
        let [a, b] = &self.hosts[..] else {
            return None;
        };

        let first = std::cmp::min(&a.name, &b.name);
        let second = std::cmp::max(&a.name, &b.name);
        Some(Note {
            what: format!(
                "`partition: majority` with two hosts cannot survive the loss of {first}, the \
                 first host by name: {second} has no quorum on its own and stops serving"
            ),
            advice: "add a third host with `weight: 0` as a witness and list the other two in the \
                     `hosts` of every service that has no `follows`, or use `partition: serve`"
                .into(),
        })
    }

    /// Warns about too many slices. Each slice of each service is an element in the kernel, which
    /// examines all of them on every move.
    fn many_slices(&self) -> Option<Note> {
        let services = self.services.len() as u32;
        if services * self.slices <= MAX_TESTED_SLICES {
            return None;
        }

        Some(Note {
            what: format!(
                "{services} services with {} slices each: moving that many slices takes the \
                 kernel several seconds, which delays failover",
                self.slices
            ),
            advice: format!(
                "use `slices: {}`, or merge services so that each has more ports",
                1 << (MAX_TESTED_SLICES / services).ilog2()
            ),
        })
    }

    /// Warns about too many real servers. Every host checks every server of every service and
    /// installs rules for it.
    fn many_servers(&self) -> Option<Note> {
        let backends = self
            .services
            .iter()
            .filter_map(|service| service.backends.as_ref());
        let servers: usize = backends.map(|backends| backends.servers.len()).sum();
        if servers <= MAX_TESTED_SERVERS {
            return None;
        }

        Some(Note {
            what: format!(
                "{servers} real servers across all services: onemac has only been tested with up \
                 to {MAX_TESTED_SERVERS}"
            ),
            advice: "merge services that have the same servers into one with several ports, or \
                     test a failover before you rely on this setup"
                .into(),
        })
    }

    /// Warns about single-writer databases, recognised by their well-known ports, that could end up
    /// with two writers.
    fn two_writers(&self) -> impl Iterator<Item = Note> {
        self.services.iter().filter_map(|service| {
            let name = database(service)?;
            let keeps_connections = service.mode == Mode::Single
                && !service.cut_connections
                && service.backends.is_none();
            if !keeps_connections || !self.can_fail_over() {
                return None;
            }

            Some(Note {
                what: format!(
                    "service {}: when it moves to another host, {name} clients that are still \
                     connected keep writing to the old one",
                    service.name
                ),
                advice: format!("add `cut_connections: true` to {}", service.name),
            })
        })
    }

    /// With `all_failed: serve`, a check that passes only on the primary sends clients to a replica
    /// once it fails there.
    fn writable_replicas(&self) -> impl Iterator<Item = Note> {
        self.services.iter().filter_map(|service| {
            // A connection test cannot tell a primary from a replica.
            let can_detect_primary = service
                .check
                .iter()
                .any(|check| check.kind != CheckKind::Tcp && !check.active_only);
            let is_at_risk = can_detect_primary
                && service.mode == Mode::Single
                && service.all_failed == AllFailed::Serve
                && service.backends.is_none();
            if !is_at_risk || !self.can_fail_over() {
                return None;
            }

            Some(Note {
                what: format!(
                    "service {}: if its check fails on every host, {} clients may be sent to a \
                     read-only replica",
                    service.name,
                    database(service)?
                ),
                advice: "if the check passes only on the primary, add `role: true` to it; \
                         otherwise set `all_failed: silent`"
                    .into(),
            })
        })
    }

    /// A host can go from `active` straight to `fault` or `stopped`, which is easy to overlook.
    fn incomplete_role_hooks(&self) -> impl Iterator<Item = Note> {
        self.services.iter().filter_map(|service| {
            if !has_hook(service, Role::Standby) {
                return None;
            }
            let missing = [Role::Fault, Role::Stopped]
                .into_iter()
                .find(|role| !has_hook(service, *role))?;

            Some(Note {
                what: format!(
                    "service {}: no role hook runs when the active host's role changes to \
                     `{missing}`",
                    service.name
                ),
                advice: "use `when: [standby, fault, stopped]` for a hook that must run whenever \
                         the host stops serving"
                    .into(),
            })
        })
    }

    /// `killall -0` is a common check in keepalived, but only root may signal the process of
    /// another user.
    fn unprivileged_signals(&self) -> impl Iterator<Item = Note> {
        let checks = self
            .services
            .iter()
            .flat_map(|service| service.check.iter().map(move |check| (service, check)));

        checks.filter_map(|(service, check)| {
            let CheckKind::Exec {
                command,
                user: None,
            } = &check.kind
            else {
                return None;
            };
            let program = signalling_program(command)?;

            Some(Note {
                what: format!(
                    "service {}: the check runs `{program} -0` as the user nobody, so it fails \
                     for a process of any other user",
                    service.name
                ),
                advice: "add `user: root` (or the user of the process) to the check, or use \
                         `pgrep` or `pidof`"
                    .into(),
            })
        })
    }

    /// Warns about a router without a health check, which would keep accepting clients after losing
    /// its uplink.
    fn unchecked_uplink(&self) -> Option<Note> {
        let is_checked = self.service("default").is_some_and(|service| {
            [self.leader_of(service), service].iter().any(|service| {
                !service.check.is_empty() || !self.required_interfaces_of(service).is_empty()
            })
        });
        if !self.router || is_checked || !self.can_fail_over() {
            return None;
        }

        Some(Note {
            what: "router: if a host loses its uplink, there is no failover and its clients \
                   cannot reach other networks"
                .into(),
            advice: "give the service `default` a `check` that probes an upstream address, such \
                     as `{ type: exec, command: [/usr/bin/ping, -c1, -W1, ADDRESS], user: root, \
                     timeout: 1s }`"
                .into(),
        })
    }

    /// A server that a hook starts does not run on a standby, so an ordinary check is the wrong
    /// advice for it.
    fn unchecked_active_servers(&self) -> impl Iterator<Item = Note> {
        let unchecked = self.services.iter().filter(|service| {
            self.can_fail_over()
                && has_hook(service, Role::Active)
                && !service.ports.is_empty()
                && service.check.is_empty()
                && service.backends.is_none()
        });

        unchecked.map(|service| Note {
            what: format!(
                "no health check for {}: if its server crashes on the active host, there is no \
                 failover",
                service.name
            ),
            advice: format!(
                "add a check that runs only on the active host, such as `check: {{ type: {}, \
                 active_only: true }}`, and leave `preempt` off",
                simplest_check_type(service)
            ),
        })
    }

    /// Returns a single warning that lists all services without a health check. It is omitted for a
    /// single-host cluster, where a check could not trigger a failover.
    fn unchecked(&self) -> Option<Note> {
        if !self.can_fail_over() {
            return None;
        }

        let served = self
            .services
            .iter()
            .filter(|service| service.mode != Mode::Off);
        // Do not warn about an unchecked `default`, because the other services may cover all the
        // ports that matter.
        let unchecked = served.filter(|service| {
            !service.ports.is_empty() && !has_check(service) && !has_hook(service, Role::Active)
        });
        let names: Vec<&str> = unchecked.map(|service| service.name.as_str()).collect();

        let (services, advice) = if !names.is_empty() {
            (names.join(", "), "add a `check` to each of these services")
        } else if self.services.is_empty() && !self.router {
            (
                "any service".to_owned(),
                "list your services under `services`, each with a `check`",
            )
        } else {
            return None;
        };

        Some(Note {
            what: format!(
                "no health check for {services}: if the server stops on one host, there is no \
                 failover and that host's clients get no response"
            ),
            advice: advice.to_owned(),
        })
    }
}
