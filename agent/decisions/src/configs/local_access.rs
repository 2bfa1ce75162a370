//! Keeps a config from another host away from this host's programs and files. Otherwise, anyone
//! with the secret on one host could run any command and use any private key on all of them.

use std::collections::BTreeSet;
use std::path::Path;

use onemac_config::{Check, CheckKind, ClientCertificate, ClusterConfig, TlsOptions};

const ADVICE: &str = "For security, a host does not accept that from another host; copy the file \
                      to every host and run `onemac reload` on each";

/// Rejects a config with a command or a file that the active config does not already use in the
/// same way.
pub fn ensure_nothing_new(active: &ClusterConfig, new: &ClusterConfig) -> Result<(), String> {
    // The arguments are left out, because they may hold credentials.
    if let Some(([program, ..], _)) = commands(new).difference(&commands(active)).next() {
        return Err(format!(
            "the config has a new command, `{program}`, or runs it with other arguments or other \
             privileges. {ADVICE}"
        ));
    }
    match files(new).difference(&files(active)).next() {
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
    /// As the `on_event` hook, run by the agent's own user.
    Hook,
    /// As a role hook for these roles, run by the given user or by the agent's own.
    RoleHook(Option<&'a String>, &'a [onemac_config::Role]),
}

/// Returns all commands in a config.
fn commands(config: &ClusterConfig) -> BTreeSet<(&[String], Usage<'_>)> {
    let commands = checks(config).filter_map(|check| match &check.kind {
        CheckKind::Exec { command, user, .. } => {
            Some((command.as_slice(), Usage::Check(user.as_ref())))
        }
        _ => None,
    });
    let hooks = config
        .services
        .iter()
        .flat_map(|service| &service.role_hooks);
    commands
        .chain(hooks.map(|hook| {
            (
                hook.command.as_slice(),
                Usage::RoleHook(hook.user.as_ref(), &hook.when),
            )
        }))
        .chain([(config.on_event.as_slice(), Usage::Hook)])
        .filter(|(command, _)| !command.is_empty())
        .collect()
}

/// Returns all files that a config names, each with its key.
fn files(config: &ClusterConfig) -> BTreeSet<(&'static str, &Path)> {
    let mut files = BTreeSet::from([("secret_file", config.secret_file.as_path())]);
    for check in checks(config) {
        let (CheckKind::Tls { tls } | CheckKind::Http { tls: Some(tls), .. }) = &check.kind else {
            continue;
        };
        // Every field is listed, so that a new one cannot be overlooked.
        let TlsOptions {
            ca,
            client,
            name: _,
            verify: _,
        } = tls;
        files.extend(ca.as_deref().map(|ca| ("ca", ca)));
        if let Some(ClientCertificate { cert, key }) = client {
            files.extend([
                ("client_cert", cert.as_path()),
                ("client_key", key.as_deref().unwrap_or(cert)),
            ]);
        }
    }
    files
}

/// Returns the health checks of all services and real servers.
fn checks(config: &ClusterConfig) -> impl Iterator<Item = &Check> {
    config.services.iter().flat_map(|service| {
        let of_servers = service.backends.iter().flat_map(|backends| {
            backends.check.iter().chain(
                backends
                    .servers
                    .iter()
                    .filter_map(|server| server.check.as_ref()),
            )
        });
        service.check.iter().chain(of_servers)
    })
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
    fn refusal_omits_arguments() {
        let why = ensure_nothing_new(&parse(""), &parse("on_event: [/usr/bin/page, hunter2]"))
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
