//! Runs each health check once before the agent's first start, as the agent would run it.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use onemac_checks::{Job, Launch, Target, check_once, command_environment};
use onemac_config::CheckKind;
use onemac_decisions::health::check_applies_to_host;

use super::commands::{self, check_name, drop_in_advice};
use super::unit::{Unit, search_path};
use super::{Report, Site};
use crate::util::addresses;

/// The time that systemd gets to start and stop a transient unit.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(20);

/// `is_migration` is true while keepalived serves the clients, so that the servers are expected to be running.
pub async fn check(report: &mut Report, site: &Site<'_>, unit: Option<&Unit>, is_migration: bool) {
    let base = site.file.parent().unwrap_or(Path::new("."));
    let local: Vec<IpAddr> = addresses::list(None).collect();
    for service in site.config.services.iter().filter(|service| check_applies_to_host(service)) {
        for job in Job::for_service(site.config, service, base) {
            let name = check_name(service, job.index);
            let is_master = job.target.addresses.iter().all(|vip| local.contains(vip));
            let is_command = matches!(job.check.kind, CheckKind::Exec { .. });
            let skip = |report: &mut Report, why: &str, advice: &str| {
                report.note(format!("{name} was not run"), why, advice)
            };
            match &job.check.kind {
                // That has been reported, and running the script could make keepalived fail over.
                CheckKind::Exec { command, user } if !commands::can_be_tried(command, user.as_deref()) => {}
                CheckKind::Exec { .. } if !nix::unistd::geteuid().is_root() => {
                    skip(report, "only root can run it as the agent does", "run `onemac doctor` as root");
                }
                _ if !is_master && (job.check.active_only || !is_command) => {
                    if is_migration {
                        skip(
                            report,
                            "it can only pass on the host that has the VIPs",
                            "run this command on keepalived's master too",
                        );
                    }
                }
                _ => run(report, &name, &job, unit, is_migration).await,
            }
        }
    }
}

async fn run(report: &mut Report, name: &str, job: &Job, unit: Option<&Unit>, is_migration: bool) {
    let directly =
        async || check_once(&job.check.kind, &job.target).await.map_err(|failure| failure.to_string());
    let why = "a host serves clients only while its checks pass";
    let error = match (&job.check.kind, unit) {
        (CheckKind::Exec { command, user }, Some(unit)) => {
            let Err(error) = run_in_unit(command, user.as_deref(), &job.target, unit).await else {
                return report.good(format!("{name} passes with the restrictions of the systemd unit"), why);
            };
            if unit.is_sandboxed() && directly().await.is_ok() {
                let what = format!("{name} passes in a shell, but fails in the sandbox of the systemd unit");
                return report.bad(what, error, drop_in_advice());
            }
            error
        }
        (kind, _) => match directly().await {
            Ok(()) if matches!(kind, CheckKind::Exec { .. }) => {
                return report.good(
                    format!("{name} passes (without a sandbox, because no systemd unit was found)"),
                    why,
                );
            }
            Ok(()) => return report.good(format!("{name} passes"), why),
            Err(error) => error,
        },
    };
    let what = format!("{name} fails on this host");
    if job.check.role {
        report.note(what, error, "nothing, if this host is meant to be a standby");
    } else if is_migration {
        let advice = "fix the server or the check. If the server runs only on the master, add `active_only: true` to the \
                      check; if the check tests for a database's primary, add `role: true`";
        report.bad(what, error, advice);
    } else {
        report.note(what, error, "start the server, or fix the check; one that connects to a VIP can only pass once the agent runs");
    }
}

/// Runs a command in a transient unit that has the restrictions of the agent's unit.
async fn run_in_unit(
    command: &[String],
    user: Option<&str>,
    target: &Target,
    unit: &Unit,
) -> Result<(), String> {
    let mut words: Vec<String> =
        ["systemd-run", "--quiet", "--wait", "--pipe", "--collect", "--property=TimeoutStopSec=1"]
            .map(String::from)
            .into();
    words.extend(unit.restrictions.iter().map(|setting| format!("--property={setting}")));
    let mut inner: Vec<String> = ["--", "/usr/bin/env", "-i"].map(String::from).into();
    inner.extend(command_environment(user, search_path()).map(|(name, value)| format!("{name}={value}")));
    inner.extend(target.addresses.first().map(|address| format!("SERVER_ADDRESS={address}")));
    inner.push(format!("SERVER_PORT={}", target.port));
    inner.extend(["timeout".into(), "--kill-after=1".into(), target.timeout.as_secs_f64().to_string()]);
    inner.extend(Launch { user, is_check: true, is_unrestricted: unit.has_drop_in }.prefix()?);
    // systemd would expand variables in the arguments.
    words.extend(inner.iter().chain(command).map(|word| word.replace('$', "$$")));
    let kind = CheckKind::Exec { command: words, user: Some("root".into()) };
    let start = Instant::now();
    let result =
        check_once(&kind, &Target { timeout: target.timeout + SYSTEMD_TIMEOUT, ..target.clone() }).await;
    result.map_err(|failure| match failure.to_string() {
        // This is the exit status of timeout(1).
        text if start.elapsed() >= target.timeout && failure.exit_code() == Some(124) => {
            format!("did not finish within {} ms", target.timeout.as_millis())
        }
        text => text,
    })
}
