//! Rehearses the agent's first start: runs each health check once, as the agent would, and looks
//! for what a cutover from keepalived would change.

mod boot;
mod calico;
mod cron;
mod master;
mod named_hosts;
mod network;
mod wifi;

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use onemac_checks::{Job, Launch, Target, check_once, command_environment};
use onemac_config::CheckKind;
use onemac_decisions::health::check_applies_to_host;
use onemac_import::scripts::without_env;

use super::commands::{self, check_name, drop_in_advice};
use super::unit::{Unit, is_under_systemd, search_path};
use super::{Report, Site, script_security};
use crate::util::addresses;

/// The time that systemd gets to start and stop a transient unit.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(20);
/// The exit status of timeout(1) after a timeout.
const TIMED_OUT: i32 = 124;

/// The circumstances of a rehearsal.
#[derive(Clone, Copy, Debug)]
pub struct Rehearsal {
    /// Whether keepalived serves the clients. The servers are then expected to be running, and what
    /// is only likely to fail counts as a problem, because the cutover would end a working service.
    pub is_migration: bool,
    /// Whether the operator has chosen the link mode, and so may have set the platform up for it.
    pub is_link_explicit: bool,
}

pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    unit: Option<&Unit>,
    rehearsal: Rehearsal,
) {
    let Rehearsal { is_migration, .. } = rehearsal;
    let base = site.file.parent().unwrap_or(Path::new("."));
    let local: Vec<IpAddr> = addresses::list(None).collect();
    let own_command_line = std::fs::read_to_string("/proc/self/cmdline")
        .unwrap_or_default()
        .replace('\0', " ");

    if is_migration && unit.is_some() {
        boot::check_own_unit(report);
    }
    if is_migration && is_under_systemd() {
        boot::check_dependents(report);
    }
    if is_migration {
        master::check(report, site, &local);
    }
    network::check(report, site, &local, rehearsal);
    wifi::check(report, site);
    if !site.config.vips.is_empty() {
        calico::check(report);
    }
    cron::check(report, site.config, Path::new("/"), is_migration);

    for service in &site.config.services {
        if !check_applies_to_host(service) {
            continue;
        }
        for mut job in Job::for_service(site.config, site.host, service, base) {
            if let Some(own) = &job.own_addresses {
                job.target.addresses = own.find();
            }

            let name = check_name(service, job.index);
            if let CheckKind::Exec { command, .. } = &job.check.kind {
                named_hosts::check(report, site, &name, command);
            }

            match plan(&job, &local, &own_command_line, is_migration) {
                Plan::Run => run(report, &name, &job, unit, is_migration).await,
                Plan::Skip { why, advice } => {
                    report.note(format!("{name} was not run"), why, advice);
                }
                Plan::SkipSilently => {}
            }
        }
    }
}

/// What the rehearsal does with a health check.
enum Plan {
    Run,
    Skip {
        why: &'static str,
        advice: &'static str,
    },
    SkipSilently,
}

/// `local` has this host's addresses.
fn plan(job: &Job, local: &[IpAddr], own_command_line: &str, is_migration: bool) -> Plan {
    if let CheckKind::Exec { command, user } = &job.check.kind {
        if !commands::can_be_tried(command, user.as_deref()) {
            // That has been reported, and running the script could make keepalived fail over.
            return Plan::SkipSilently;
        }
        if script_security::refuses_check(command, user.as_deref()) {
            // That has been reported too. Behind the wrappers of a transient unit, it would run.
            return Plan::SkipSilently;
        }
        if !nix::unistd::geteuid().is_root() {
            return Plan::Skip {
                why: "only root can run it as the agent does",
                advice: "run `onemac doctor` as root",
            };
        }
        if matches_process(command, own_command_line) {
            return Plan::Skip {
                why: "its pattern matches this command, so it would pass without the server, as it \
                      may for the agent",
                advice: "anchor the pattern with `^`, or use `pgrep -x`",
            };
        }
    }

    let is_master = job.target.addresses.iter().all(|vip| local.contains(vip));
    let is_command = matches!(job.check.kind, CheckKind::Exec { .. });
    let needs_vips = job.check.active_only || !is_command;
    if is_master || !needs_vips {
        Plan::Run
    } else if is_migration {
        Plan::Skip {
            why: "it can only pass on the host that has the VIPs",
            advice: "run this command on keepalived's master too",
        }
    } else {
        Plan::SkipSilently
    }
}

async fn run(report: &mut Report, name: &str, job: &Job, unit: Option<&Unit>, is_migration: bool) {
    let why = "a host serves clients only while its checks pass";

    if let CheckKind::Exec { command, user } = &job.check.kind
        && let Some(unit) = unit
    {
        match run_in_unit(command, user.as_deref(), &job.target, unit).await {
            Ok(()) => report.good(
                format!("{name} passes with the restrictions of the systemd unit"),
                why,
            ),
            Err(error) if unit.is_sandboxed() && run_directly(job).await.is_ok() => {
                let what = format!(
                    "{name} passes in a shell, but fails in the sandbox of the systemd unit"
                );
                report.bad(what, error, drop_in_advice());
            }
            Err(error) => report_failure(report, name, job, error, is_migration),
        }
        return;
    }

    match run_directly(job).await {
        Ok(()) if matches!(job.check.kind, CheckKind::Exec { .. }) => report.good(
            format!("{name} passes (without a sandbox, because no systemd unit was found)"),
            why,
        ),
        Ok(()) => report.good(format!("{name} passes"), why),
        Err(error) => report_failure(report, name, job, error, is_migration),
    }
}

async fn run_directly(job: &Job) -> Result<(), String> {
    check_once(&job.check.kind, &job.target)
        .await
        .map_err(|failure| failure.with_local_output())
}

fn report_failure(report: &mut Report, name: &str, job: &Job, error: String, is_migration: bool) {
    let what = format!("{name} fails on this host");
    if job.check.role.is_some() {
        report.note(
            what,
            error,
            "nothing, if this host is meant to be a standby",
        );
    } else if is_migration {
        let advice = "fix the server or the check. If the server runs only on the master, add \
                      `active_only: true` to the check and remove `preempt`; if the check tests \
                      for a database's primary, add `role: true`";
        report.bad(what, error, advice);
    } else {
        report.note(
            what,
            error,
            "start the server, or fix the check; one that connects to a VIP can only pass once \
             the agent runs",
        );
    }
}

/// Runs a command in a transient unit that has the restrictions of the agent's unit.
async fn run_in_unit(
    command: &[String],
    user: Option<&str>,
    target: &Target,
    unit: &Unit,
) -> Result<(), String> {
    let command = as_agent_runs_it(command, user, target, unit)?;
    let kind = CheckKind::Exec {
        command: in_transient_unit(&command, target.timeout, unit),
        user: Some("root".into()),
    };
    let outer_target = Target {
        timeout: target.timeout + SYSTEMD_TIMEOUT,
        ..target.clone()
    };

    let start = Instant::now();
    let result = check_once(&kind, &outer_target).await;
    result.map_err(|failure| {
        if failure.exit_code() == Some(TIMED_OUT) && start.elapsed() >= target.timeout {
            format!("did not finish within {} ms", target.timeout.as_millis())
        } else {
            failure.with_local_output()
        }
    })
}

/// Wraps a check's command so that it gets the environment and user that the agent would give it.
fn as_agent_runs_it(
    command: &[String],
    user: Option<&str>,
    target: &Target,
    unit: &Unit,
) -> Result<Vec<String>, String> {
    let mut words = vec!["/usr/bin/env".to_owned(), "-i".to_owned()];
    for (name, value) in command_environment(user, search_path()) {
        words.push(format!("{name}={value}"));
    }
    if let Some(address) = target.addresses.first() {
        words.push(format!("SERVER_ADDRESS={address}"));
    }
    words.push(format!("SERVER_PORT={}", target.port));

    let launch = Launch {
        user,
        is_check: true,
        is_unrestricted: unit.has_drop_in,
    };
    words.extend(launch.prefix()?);
    words.extend_from_slice(command);
    Ok(words)
}

/// Wraps a command in systemd-run(1) and timeout(1).
fn in_transient_unit(command: &[String], timeout: Duration, unit: &Unit) -> Vec<String> {
    let mut words: Vec<String> = [
        "systemd-run",
        "--quiet",
        "--wait",
        "--pipe",
        "--collect",
        "--property=TimeoutStopSec=1",
    ]
    .map(String::from)
    .into();
    for setting in &unit.restrictions {
        words.push(format!("--property={setting}"));
    }

    let seconds = timeout.as_secs_f64().to_string();
    words.extend(["--", "timeout", "--kill-after=1", &seconds].map(String::from));

    // systemd would expand variables in the arguments.
    words.extend(encoded(command).map(|word| word.replace('$', "$$")));
    words
}

/// Returns a command that turns into the given one, but has its words only as octal escapes.
/// systemd-run and timeout keep running with their arguments, where `pgrep -f` or `ps | grep` would
/// otherwise find the very text that they look for.
fn encoded(command: &[String]) -> [String; 4] {
    let quoted: Vec<String> = command
        .iter()
        .map(|word| format!("'{}'", word.replace('\'', r"'\''")))
        .collect();
    let escapes: Vec<String> = quoted
        .join(" ")
        .bytes()
        .map(|byte| format!(r"\{byte:03o}"))
        .collect();

    [
        "/bin/sh".into(),
        "-c".into(),
        r#"eval "exec $(printf "$0")""#.into(),
        escapes.concat(),
    ]
}

/// Whether a command is `pgrep -f` with a pattern that occurs in this command line, for example in
/// a config file's name.
fn matches_process(command: &[String], command_line: &str) -> bool {
    let [program, option, pattern] = without_env(command) else {
        return false;
    };
    program.ends_with("pgrep") && option == "-f" && command_line.contains(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_command_runs_unchanged_but_is_not_visible_in_its_wrappers() {
        let wrapped =
            encoded(&["printf", "<%s>", "nginx: master", "it's $HOME\\\n", ""].map(String::from));
        assert!(!wrapped.concat().contains("nginx"));
        let output = std::process::Command::new(&wrapped[0])
            .args(&wrapped[1..])
            .output()
            .unwrap();
        assert_eq!(output.stdout, b"<nginx: master><it's $HOME\\\n><>");
    }

    #[test]
    fn pattern_may_match_the_name_of_the_config_file() {
        let matches = |option: &str| {
            matches_process(
                &["pgrep", option, "web"].map(String::from),
                "onemac doctor web.yaml",
            )
        };
        assert!(matches("-f") && !matches("-x"));
    }
}
