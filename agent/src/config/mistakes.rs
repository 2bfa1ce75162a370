//! Notes about checks and commands that are valid, but almost certainly not what was meant.
//!
//! A note never quotes a header's value or a command's arguments, because they may be credentials.

use onemac_checks::unsplit_command;
use onemac_config::{Check, CheckKind, ClusterConfig, Service};

const HTTP_PORT: u16 = 80;

/// Headers that clients send, and that servers do not put in a response.
const REQUEST_HEADERS: [&str; 10] = [
    "accept",
    "authorization",
    "cookie",
    "host",
    "proxy-authorization",
    "user-agent",
    "x-api-key",
    "x-auth-token",
    "x-forwarded-for",
    "x-forwarded-proto",
];

pub fn notes(config: &ClusterConfig) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(note) = unsplit_command(&config.on_event) {
        notes.push(format!("`on_event`: {note}"));
    }

    for service in &config.services {
        for note in service_notes(service) {
            let note = format!("service {}: {note}", service.name);
            if !notes.contains(&note) {
                notes.push(note);
            }
        }
    }
    notes
}

fn service_notes(service: &Service) -> Vec<String> {
    let mut notes = Vec::new();
    for (check, default_port) in checks(service) {
        notes.extend(tls_on_http_port(check, default_port));
        match &check.kind {
            CheckKind::Exec { command, .. } => notes.extend(unsplit_command(command)),
            CheckKind::Http {
                header: Some((name, _)),
                ..
            } => notes.extend(request_header(name)),
            _ => {}
        }
    }

    for hook in &service.role_hooks {
        notes.extend(unsplit_command(&hook.command));
    }
    if let Some(signal) = &service.load_signal {
        notes.extend(unsplit_command(&signal.command));
    }
    notes
}

/// Returns every check of a service and its real servers, with the port that it uses by default.
fn checks(service: &Service) -> Vec<(&Check, Option<u16>)> {
    let service_port = service.probe_port(None);
    let Some(backends) = &service.backends else {
        return service
            .check
            .iter()
            .map(|check| (check, service_port))
            .collect();
    };

    let mut checks = Vec::new();
    for server in &backends.servers {
        let port = server.port.or(service_port);
        let own = server.check.as_ref().or(backends.check.as_ref());
        checks.extend(
            own.into_iter()
                .chain(&service.check)
                .map(|check| (check, port)),
        );
    }
    checks
}

fn tls_on_http_port(check: &Check, default_port: Option<u16>) -> Option<String> {
    let kind = match check.kind {
        CheckKind::Http { tls: Some(_), .. } => "https",
        CheckKind::Tls { .. } => "tls",
        _ => return None,
    };

    (check.port.is_none() && default_port == Some(HTTP_PORT)).then(|| {
        format!(
            "the `{kind}` check has no `port`, so it connects to port {HTTP_PORT}, where TLS will \
             fail; add `port: 443` to the check"
        )
    })
}

fn request_header(name: &str) -> Option<String> {
    let advice = match name.to_ascii_lowercase().as_str() {
        "host" => "set `host` instead",
        name if REQUEST_HEADERS.contains(&name) => {
            "remove it and use a `path` or a `status` that works without it, or use an `exec` \
             check with curl"
        }
        _ => return None,
    };

    Some(format!(
        "the check never sends the header {name}: `header` is what the response must contain, so \
         the check will fail; {advice}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes_for(keys: &str) -> String {
        let text = format!(
            "cluster: a\nsecret_file: s\nvips: [192.0.2.53]\n\
             hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}]\n\
             services: [{{ name: web, ports: [80, 443], {keys} }}]"
        );
        notes(&onemac_config::parse("a.yaml", &text).unwrap()).concat()
    }

    #[test]
    fn https_check_needs_its_port() {
        let forwarded = |port: &str| {
            notes_for(&format!(
                "backends: {{ method: nat, check: {{ type: https }}, \
                 servers: [{{ address: 10.0.0.1, {port} }}] }}"
            ))
        };

        assert!(notes_for("check: { type: https }").contains("`port: 443`"));
        assert!(forwarded("").contains("`port: 443`"));
        assert_eq!(notes_for("check: { type: https, port: 443 }"), "");
        assert_eq!(forwarded("port: 8443"), "");
    }

    #[test]
    fn request_header_is_named_without_its_value() {
        let with =
            |header: &str| notes_for(&format!("check: {{ type: http, header: '{header}' }}"));

        let note = with("Authorization: Bearer hunter2");
        assert!(note.contains("Authorization") && !note.contains("hunter2"));
        assert!(with("Host: example.org").contains("set `host`"));
        assert_eq!(with("Server: nginx"), "");
    }

    #[test]
    fn command_without_commas_is_named_without_its_arguments() {
        for keys in [
            "check: { type: exec, command: [/bin/login hunter2] }",
            "load_signal: { command: [/bin/login hunter2] }",
            "load_signal: { command: [/usr/bin/env, A=b c, /bin/login hunter2] }",
            "load_signal: { command: [/bin/sh, /bin/login hunter2] }",
            "load_signal: { command: [/usr/bin/sudo, /bin/login hunter2] }",
            "mode: single, role_hooks: [{ when: [active], command: [/bin/login hunter2] }]",
        ] {
            let note = notes_for(keys);
            assert!(note.contains("[/bin/login, ") && !note.contains("hunter2"));
        }
    }

    #[test]
    fn spaces_are_allowed_in_arguments_and_existing_paths() {
        let program = tempfile::NamedTempFile::with_prefix("my check").unwrap();
        assert_eq!(
            unsplit_command(&[program.path().display().to_string()]),
            None
        );
        for command in [
            &["/bin/echo", "a b"][..],
            &["/bin/sh", "-c", "/bin/echo a"],
            &["/usr/bin/sudo", "A=b c", "/bin/echo"],
        ] {
            let command: Vec<String> = command.iter().map(ToString::to_string).collect();
            assert_eq!(unsplit_command(&command), None);
        }
    }
}
