//! Keeps a config from another host away from this host's programs and files. Otherwise, anyone
//! with the secret on one host could run any command and use any private key on all of them.
//!
//! The structs and check types of the config are matched without `..` or a wildcard arm. A new
//! field or type does not compile until it has been classified as a command, a file or neither.

use std::collections::BTreeSet;
use std::path::Path;

use onemac_config::{
    Backends, Check, CheckKind, ClientCertificate, ClusterConfig, ConnectionSync, Gateway, Host,
    LoadSignal, Metrics, RoleHook, Server, Service, ServiceAddress, ServiceHost, ServiceRoute,
    SorryServer, TlsOptions,
};

const ADVICE: &str = "For security, a host does not accept that from another host; copy the \
                      config file to every host and run `onemac reload` on each";

/// Rejects a config with a command or a file that the active config does not already use in the
/// same way.
pub fn ensure_nothing_new(active: &ClusterConfig, new: &ClusterConfig) -> Result<(), String> {
    let allowed = LocalAccess::of(active);
    let wanted = LocalAccess::of(new);

    // The arguments are left out, because they may hold credentials.
    if let Some(([program, ..], _)) = wanted.commands.difference(&allowed.commands).next() {
        let program = onemac_config::program_name(program);
        return Err(format!(
            "the config has a new command, `{program}`, or runs it with other arguments or other \
             privileges. {ADVICE}"
        ));
    }

    match wanted.files.difference(&allowed.files).next() {
        Some((key, path)) => Err(format!(
            "the config names a new file in `{key}`, {}. {ADVICE}",
            path.display()
        )),
        None => Ok(()),
    }
}

/// How a command is run, which determines its privileges.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Usage<'a> {
    /// As a health check, run by the given user or by the default unprivileged user.
    Check(Option<&'a String>),
    /// As a load signal, run by the given user or by the default unprivileged user.
    LoadSignal(Option<&'a String>),
    /// As the `on_event` hook, run by the agent's own user.
    Hook,
    /// As a role hook for these roles, run by the given user or by the agent's own.
    RoleHook(Option<&'a String>, &'a [onemac_config::Role]),
}

/// The commands that a config runs and the files that it names.
#[derive(Default)]
struct LocalAccess<'a> {
    /// Command lines, none of which is empty.
    commands: BTreeSet<(&'a [String], Usage<'a>)>,
    /// Files, each with its config key.
    files: BTreeSet<(&'static str, &'a Path)>,
}

impl<'a> LocalAccess<'a> {
    /// Collects the commands and files of a config. Here and below, a loop or pattern that binds
    /// nothing exists only to make a new field a compile error.
    fn of(config: &'a ClusterConfig) -> Self {
        let ClusterConfig {
            secret_file,
            on_event,
            services,
            hosts,
            cluster: _,
            vips: _,
            vip_prefixes: _,
            mac: _,
            link: _,
            slices: _,
            affinity: _,
            partition: _,
            router: _,
            timing: _,
            metrics: None | Some(Metrics { listen: _ }),
            sync:
                None
                | Some(ConnectionSync {
                    interface: _,
                    id: _,
                }),
            ipvs_timeouts: _,
            xdp: _,
        } = config;
        for host in hosts {
            let Host {
                name: _,
                gossip: _,
                interface: _,
                weight: _,
                accept_apply: _,
            } = host;
        }

        let mut access = LocalAccess::default();
        access.files.insert(("secret_file", secret_file));
        access.add_command(on_event, Usage::Hook);
        for service in services {
            access.add_service(service);
        }
        access
    }

    fn add_service(&mut self, service: &'a Service) {
        let Service {
            check: checks,
            role_hooks,
            backends,
            hosts,
            addresses,
            routes,
            load_signal,
            name: _,
            ports: _,
            protocols: _,
            portless: _,
            mode: _,
            preempt: _,
            follows: _,
            preempt_delay: _,
            cut_connections: _,
            affinity: _,
            track: _,
            forwarded: _,
            early_takeover: _,
            slow_start: _,
            balance: _,
            vips: _,
            all_failed: _,
            track_interfaces: _,
        } = service;
        for host in hosts {
            let ServiceHost { name: _, weight: _ } = host;
        }
        for address in addresses {
            let ServiceAddress {
                address: _,
                prefix_length: _,
                interface: _,
            } = address;
        }
        for route in routes {
            let ServiceRoute {
                to: _,
                prefix_length: _,
                via: _,
                interface: _,
                source: _,
                metric: _,
                table: _,
            } = route;
        }

        for check in checks {
            self.add_check(check);
        }
        if let Some(LoadSignal {
            command,
            user,
            timeout: _,
        }) = load_signal
        {
            self.add_command(command, Usage::LoadSignal(user.as_ref()));
        }
        for hook in role_hooks {
            let RoleHook {
                command,
                user,
                when,
                timeout: _,
                kill: _,
                repeat: _,
            } = hook;
            self.add_command(command, Usage::RoleHook(user.as_ref(), when));
        }
        if let Some(backends) = backends {
            self.add_backends(backends);
        }
    }

    fn add_backends(&mut self, backends: &'a Backends) {
        let Backends {
            check,
            servers,
            method: _,
            tunnel: _,
            engine: _,
            scheduler: _,
            flags: _,
            persistence: _,
            netmask: _,
            fwmark: _,
            gateway:
                None
                | Some(Gateway {
                    address: _,
                    interface: _,
                }),
            snat: _,
            test_client: _,
            quorum: _,
            sorry:
                None
                | Some(SorryServer {
                    address: _,
                    port: _,
                }),
            slow_start: _,
            inhibit_on_failure: _,
        } = backends;

        if let Some(check) = check {
            self.add_check(check);
        }
        for server in servers {
            let Server {
                check,
                name: _,
                address: _,
                port: _,
                weight: _,
                u_threshold: _,
                l_threshold: _,
            } = server;
            if let Some(check) = check {
                self.add_check(check);
            }
        }
    }

    fn add_check(&mut self, check: &'a Check) {
        let Check {
            kind,
            port: _,
            interval: _,
            healthy_interval: _,
            timeout: _,
            fall: _,
            rise: _,
            feedback: _,
            role: _,
            active_only: _,
            start_period: _,
        } = check;

        match kind {
            CheckKind::Exec { command, user } => {
                self.add_command(command, Usage::Check(user.as_ref()));
            }
            CheckKind::Tls { tls } => self.add_tls(tls),
            CheckKind::Http {
                tls,
                path: _,
                host: _,
                status: _,
                header: _,
                body: _,
                digest: _,
            } => {
                if let Some(tls) = tls {
                    self.add_tls(tls);
                }
            }
            CheckKind::Tcp
            | CheckKind::Udp { send: _, reply: _ }
            | CheckKind::Smtp { host: _ }
            | CheckKind::Dns {
                query: _,
                random_label: _,
                record: _,
                rcode: _,
                answer: _,
            } => {}
        }
    }

    fn add_tls(&mut self, tls: &'a TlsOptions) {
        let TlsOptions {
            ca,
            client,
            name: _,
            verify: _,
        } = tls;

        if let Some(ca) = ca {
            self.files.insert(("ca", ca));
        }
        if let Some(ClientCertificate { cert, key }) = client {
            self.files.insert(("client_cert", cert));
            self.files
                .insert(("client_key", key.as_deref().unwrap_or(cert)));
        }
    }

    fn add_command(&mut self, command: &'a [String], usage: Usage<'a>) {
        if !command.is_empty() {
            self.commands.insert((command, usage));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(more: &str) -> ClusterConfig {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
             hosts: [{{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }}]\n{more}"
        );
        onemac_config::parse("a.yaml", &text).unwrap()
    }

    #[test]
    fn rejects_new_files_in_config_from_peer() {
        let local = |keys: &str| {
            parse(&format!(
                "services: [{{ name: web, ports: [443], check: {{ {keys} }} }}]"
            ))
        };
        let of_server = parse(
            "services: [{ name: web, ports: [443], backends: { method: nat, servers: [{ address: \
             10.0.0.1, check: { type: tls, client_cert: c.pem, client_key: other.key } }] } }]",
        );
        let active = local("type: https, ca: ca.pem, client_cert: c.pem, client_key: c.key");
        for (new, key) in [
            (local("type: https, ca: other.pem"), "`ca`"),
            (
                local("type: tls, client_cert: ca.pem, client_key: c.key"),
                "`client_cert`",
            ),
            (local("type: https, client_cert: c.pem"), "`client_key`"),
            (of_server, "`client_key`"),
            (
                ClusterConfig {
                    secret_file: "other".into(),
                    ..active.clone()
                },
                "`secret_file`",
            ),
        ] {
            assert!(
                ensure_nothing_new(&active, &new).is_err_and(|why| why.contains(key)),
                "{key}"
            );
        }
        for new in [
            parse(""),
            local("type: tls, client_cert: c.pem, client_key: c.key, interval: 5s"),
        ] {
            assert_eq!(ensure_nothing_new(&active, &new), Ok(()));
        }
    }

    #[test]
    fn rejects_new_load_signal_in_config_from_peer() {
        let signal = |keys: &str| {
            parse(&format!(
                "services: [{{ name: default, load_signal: {{ command: [/bin/load], {keys} }} }}]"
            ))
        };

        assert!(ensure_nothing_new(&parse(""), &signal("")).is_err());
        assert!(ensure_nothing_new(&signal(""), &signal("user: root")).is_err());
        assert!(ensure_nothing_new(&signal(""), &signal("timeout: 2s")).is_ok());
    }

    #[test]
    fn refusal_omits_arguments() {
        let why = ensure_nothing_new(
            &parse(""),
            &parse("on_event: [/usr/bin/page hunter2, hunter2]"),
        )
        .unwrap_err();
        assert!(
            why.contains("/usr/bin/page") && !why.contains("hunter2"),
            "{why}"
        );
    }

    #[test]
    fn rejects_new_commands_in_config_from_peer() {
        let (none, page) = (parse(""), parse("on_event: [/usr/bin/page, me]\n"));
        let check = parse(
            "services: [{ name: vpn, ports: [9], check: { type: exec, command: [/bin/true] } }]\n",
        );
        let of_a_server = parse(
            "services: [{ name: web, ports: [80], backends: { method: nat, servers: [{ address: \
             10.0.0.1, check: { type: exec, command: [/bin/true] } }] } }]\n",
        );
        let as_root = parse(
            "services: [{ name: vpn, ports: [9], check: { type: exec, command: [/bin/true], user: \
             root } }]\n",
        );
        let hook = |keys: &str| {
            parse(&format!(
                "services: [{{ name: default, mode: single, role_hooks: [{{ command: [/bin/true], \
                 {keys} }}] }}]\n"
            ))
        };
        let as_nobody = hook("when: [active], user: nobody");
        for (ours, theirs, taken) in [
            (&none, &as_nobody, false),
            (&check, &hook("when: [active]"), false),
            (&as_nobody, &hook("when: [active]"), false),
            (&as_nobody, &hook("when: [standby], user: nobody"), false),
            (
                &as_nobody,
                &hook("when: [active], user: nobody, timeout: 5s"),
                true,
            ),
            (&check, &as_root, false),
            (&check, &parse("on_event: [/bin/true]\n"), false),
            (&none, &of_a_server, false),
            (&none, &none, true),
            (&page, &none, true),
            (&page, &page, true),
            (&none, &page, false),
            (&page, &check, false),
        ] {
            assert_eq!(ensure_nothing_new(ours, theirs).is_ok(), taken);
        }
    }
}
