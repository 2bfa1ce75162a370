//! Examines the commands of checks and hooks, and the interfaces that services track, without
//! running anything. A role hook would otherwise fail for the first time during a failover.

use nix::net::if_::if_nametoindex;
use onemac_checks::{is_unaffected, look_up_user};
use onemac_config::{Check, CheckKind, ClusterConfig, Service, program_name};
use onemac_import::scripts::{
    Analysis, CannotRun, File, INSTALL_DROP_IN, IS_ACTIVE, analyse, without_env,
};

use super::unit::{Unit, search_path};
use super::{Report, Severity, Site, script_security};
use crate::config::instance::names;

/// A role hook, or the `on_event` command.
struct Hook<'a> {
    /// How messages refer to the hook.
    name: String,
    command: &'a [String],
    user: Option<&'a str>,
}

pub fn check(report: &mut Report, site: &Site<'_>, unit: Option<&Unit>) {
    for service in &site.config.services {
        check_health_checks(report, site, service);
        check_tracked_interfaces(report, service);
    }
    for hook in hooks(site.config) {
        check_hook(report, site, hook, unit);
    }
    script_security::check(report, site, unit);
}

fn check_tracked_interfaces(report: &mut Report, service: &Service) {
    let name = &service.name;
    for interface in &service.track_interfaces {
        if if_nametoindex(interface.as_str()).is_err() {
            report.note(
                format!("service {name} tracks the interface {interface}, which does not exist"),
                "this host counts as unhealthy for the service until that interface is up",
                "correct `track_interfaces`, unless the interface is created later",
            );
        }
    }
}

fn hooks(config: &ClusterConfig) -> Vec<Hook<'_>> {
    let mut hooks = Vec::new();
    for service in &config.services {
        for hook in &service.role_hooks {
            hooks.push(Hook {
                name: format!("a role hook of service {}", service.name),
                command: &hook.command,
                user: hook.user.as_deref(),
            });
        }
    }

    if !config.on_event.is_empty() {
        hooks.push(Hook {
            name: "the `on_event` command".into(),
            command: &config.on_event,
            user: None,
        });
    }
    hooks
}

fn check_hook(report: &mut Report, site: &Site<'_>, hook: Hook<'_>, unit: Option<&Unit>) {
    let is_rehearsal = site.agent.is_none();
    let name = hook.name;
    let analysis = analyse(hook.command, Some(find_program));
    if let Some((why, advice)) = start_problem(&analysis, hook.user) {
        report.bad(format!("{name} cannot run"), why, advice);
        return;
    }

    let program = program_name(without_env(hook.command).first().map_or("", String::as_str));
    report.good(
        format!("{program} exists, for {name}"),
        "hooks are not run by this command",
    );

    let subject = format!("{name}, {program},");
    report_address_search(report, site.config, &subject, &analysis, is_rehearsal);
    if analysis.controls_keepalived {
        let why = "that has no effect on onemac, and a keepalived that is started again would \
                   compete for the VIPs";
        report.note(
            format!("{subject} stops or restarts keepalived"),
            why,
            "remove that command",
        );
    }

    if unit.is_some_and(Unit::is_sandboxed) && !is_unaffected(hook.command) {
        report_sandboxed_hook(report, &subject, &analysis, is_rehearsal);
    }
}

fn report_sandboxed_hook(
    report: &mut Report,
    subject: &str,
    analysis: &Analysis,
    is_rehearsal: bool,
) {
    let what = format!("{subject} runs in the sandbox of the systemd unit");
    if let Some(reason) = &analysis.needs_drop_in {
        // A running agent reports the hooks that do fail, so a guess is not counted against it.
        report.add(
            Severity::problem_if(is_rehearsal),
            what,
            format!("it {reason}, which the sandbox prevents"),
            drop_in_advice(),
        );
    } else if is_rehearsal {
        report.note(
            what,
            "a hook cannot write files, send mail, or use ssh or sudo there",
            format!("if it does, {}", drop_in_advice()),
        );
    }
}

fn check_health_checks(report: &mut Report, site: &Site<'_>, service: &Service) {
    for (index, check) in service.check.iter().enumerate() {
        check_health_check(report, site, &check_name(service, index), check);
    }

    let Some(backends) = &service.backends else {
        return;
    };
    let name = format!("a check for the real servers of service {}", service.name);
    let server_checks = backends.servers.iter().flat_map(|server| &server.check);
    for check in backends.check.iter().chain(server_checks) {
        check_health_check(report, site, &name, check);
    }
}

fn check_health_check(report: &mut Report, site: &Site<'_>, name: &str, check: &Check) {
    let CheckKind::Exec { command, user } = &check.kind else {
        return;
    };

    let is_rehearsal = site.agent.is_none();
    let analysis = analyse(command, Some(find_program));
    if let Some((why, advice)) = start_problem(&analysis, user.as_deref()) {
        report.bad(
            format!("{name} cannot run"),
            why,
            format!("{advice}; or remove the check, which keepalived would ignore"),
        );
    } else if analysis.controls_keepalived {
        report.bad(
            format!("{name} stops or restarts keepalived, which causes no failover under onemac"),
            "only the exit status of a check counts",
            "copy the script, replace that command with `exit 1`, and enter the copy as the \
             check's `command`; leave `preempt` off, or clients return to a host that has failed",
        );
    } else if analysis.tests_keepalived {
        report.add(
            Severity::problem_if(is_rehearsal),
            format!("{name} tests whether keepalived is running"),
            "without keepalived, it would fail on every host",
            "remove that test",
        );
    }

    if !check.active_only {
        report_address_search(report, site.config, name, &analysis, is_rehearsal);
    }
}

/// Reports a script that takes a host with the VIP for the master, unless it is right to do so.
pub fn report_address_search(
    report: &mut Report,
    config: &ClusterConfig,
    name: &str,
    analysis: &Analysis,
    is_bad: bool,
) {
    let why = if analysis.searches_addresses && !config.vips.is_empty() {
        "under onemac every host has the VIP, so a script that looks for it acts as the master on \
         all of them"
    } else if analysis.needs_label {
        "onemac gives the address no label such as eth0:1, without which ifconfig does not show \
         it, so the script acts as the master on no host"
    } else {
        return;
    };

    report.add(
        Severity::problem_if(is_bad),
        format!("{name} searches the host's addresses"),
        why,
        format!(
            "run `{IS_ACTIVE}` instead (cron needs the full path); if the search is harmless, \
             mention `onemac status` in a comment"
        ),
    );
}

/// Returns how messages refer to a service's check with this index.
pub fn check_name(service: &Service, index: usize) -> String {
    match service.check.len() {
        1 => format!("the check of service {}", service.name),
        _ => format!("check {} of service {}", index + 1, service.name),
    }
}

pub fn drop_in_advice() -> String {
    let unit = &names().unit;
    let command = INSTALL_DROP_IN.replace("onemac.service.d", &format!("{unit}.service.d"));
    format!(
        "lift the sandbox on every host with `{command}`; a running agent also needs `systemctl \
         daemon-reload` and `systemctl restart {unit}`"
    )
}

/// Whether a check's command can be started, and is not known to disturb a running keepalived.
pub fn can_be_tried(command: &[String], user: Option<&str>) -> bool {
    let analysis = analyse(command, Some(find_program));
    start_problem(&analysis, user).is_none() && !analysis.controls_keepalived
}

/// Returns why a command cannot be started, and how to fix that.
fn start_problem(analysis: &Analysis, user: Option<&str>) -> Option<(String, &'static str)> {
    match &analysis.cannot_run {
        Some(CannotRun::Missing(file)) if is_unsplit(file) => Some((
            format!(
                "the words after `{}` count as part of its file name",
                program_name(file)
            ),
            "separate the arguments in `command` with commas",
        )),
        Some(CannotRun::Missing(file)) => Some((
            format!("`{file}` does not exist"),
            "install it, and give each argument as a separate entry of `command`",
        )),
        Some(CannotRun::NotExecutable(file)) => Some((
            format!("`{file}` is not an executable file"),
            "make it executable with `chmod +x`",
        )),
        None => {
            let unknown_user = look_up_user(user?).err()?;
            Some((unknown_user, "create it, or correct `user`"))
        }
    }
}

/// Whether the name of a missing file includes arguments, as opposed to the analysis' own remark.
fn is_unsplit(file: &str) -> bool {
    let program = program_name(file);
    program != file && !program.ends_with("^M")
}

/// Looks up a file by its path, or a program by its name on the `PATH` that commands get.
pub fn find_program(name: &str) -> Option<File> {
    onemac_checks::find_program(name, search_path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_missing_commands_and_users() {
        let problem = |command: &[&str], user: Option<&str>| {
            let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
            start_problem(&analyse(&command, Some(find_program)), user).map(|(why, _)| why)
        };
        assert_eq!(problem(&["/bin/sh"], Some("root")), None);
        assert_eq!(problem(&["/bin/sh"], Some("root:root")), None);
        let unknown_group = problem(&["/bin/sh"], Some("root:no-such-group")).unwrap();
        assert!(unknown_group.starts_with("group no-such-group does not exist"));
        assert_eq!(problem(&["/usr/bin/env", "sh"], Some("54321")), None);
        assert_eq!(
            problem(&["/bin/sh master"], None).unwrap(),
            "the words after `/bin/sh` count as part of its file name"
        );
        assert_eq!(
            problem(&["/usr/bin/env", "no-such-tool"], None).unwrap(),
            "`no-such-tool` does not exist"
        );
        assert_eq!(
            problem(&["/etc/passwd"], None).unwrap(),
            "`/etc/passwd` is not an executable file"
        );
        assert_eq!(
            problem(&["/bin/sh"], Some("no-such-user")).unwrap(),
            "user no-such-user does not exist in /etc/passwd; for an LDAP or NIS user, give the \
             numeric ID"
        );
    }
}
