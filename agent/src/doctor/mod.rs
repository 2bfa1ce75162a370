//! Implements `onemac doctor`, which checks this machine for all known problems.
//!
//! If an agent is running, it reports the agent's view and checks its environment. Before the first
//! start, it runs the agent's startup checks and each health check. It changes nothing itself, and
//! never runs a hook.

mod cluster;
mod commands;
mod config;
mod conntrack;
mod dnsmasq;
mod files;
mod firewall;
mod guests;
mod interfaces;
mod listeners;
mod machine;
pub mod platform;
mod process;
mod rehearsal;
mod relay;
mod script_security;
mod service_addresses;
mod site;
mod unit;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::geteuid;
use onemac_config::{ClusterConfig, ConfigFile, Host};
use serde::Serialize;
use serde_json::{Map, Value};

pub use self::commands::find_program;
pub use self::firewall::client::{ClientFirewall, FirewallVerdict};
pub use self::listeners::unchecked_ports;
pub use self::site::Site;
pub use self::unit::search_path;
use crate::config::instance::{Names, names};
use crate::config::keepalived::running as keepalived;
use crate::config::setup;
use crate::control::client;
use crate::control::messages::{Status, Warning};
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::observe::conditions::{Condition, FirewallFault, KernelFault, Text};
use crate::util::clock;
use crate::util::error::{Failure, Result};

/// Result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub what: String,
    pub bad: bool,
    pub why: String,
    /// Advice for the operator.
    #[serde(rename = "do")]
    pub advice: String,
    /// The fault, if this finding is about a firewall that blocks required packets.
    #[serde(skip)]
    pub firewall: Option<FirewallFault>,
}

/// Advice text for a check that passed.
const NOTHING: &str = "nothing";

impl Finding {
    /// Returns whether the finding needs neither action nor attention.
    pub fn is_ok(&self) -> bool {
        !self.bad && self.advice == NOTHING
    }
}

/// The results of all checks, as printed by `onemac doctor --json`.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub findings: Vec<Finding>,
    /// Age of the latest delivery probes, keyed by receiving host and then by sending host.
    #[serde(rename = "sees")]
    pub probe_ages: Map<String, Value>,
    /// The VIPs of the running agent, which determine the IP versions that are probed.
    #[serde(skip)]
    pub vips: Vec<IpAddr>,
    /// How long the agent has been running.
    #[serde(skip)]
    pub agent_uptime: Duration,
    /// The first firewall rule that hides a service's connections from conntrack.
    #[serde(skip)]
    pub notrack_rule: Option<KernelFault>,
}

/// Whether a finding makes `onemac doctor` fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Note,
    Problem,
}

impl Severity {
    fn problem_if(condition: bool) -> Self {
        if condition { Self::Problem } else { Self::Note }
    }
}

impl Report {
    fn add(
        &mut self,
        severity: Severity,
        what: impl Into<String>,
        why: impl Into<String>,
        advice: impl Into<String>,
    ) {
        let finding = Finding {
            what: what.into(),
            bad: severity == Severity::Problem,
            why: why.into(),
            advice: advice.into(),
            firewall: None,
        };

        // Several hooks often run the same script.
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    /// Records a check that passed. `why` explains why it matters.
    fn good(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.add(Severity::Note, what, why, NOTHING);
    }

    /// Records a finding that is harmless on its own, or a check that could not be run.
    fn note(&mut self, what: impl Into<String>, why: impl Into<String>, advice: impl Into<String>) {
        self.add(Severity::Note, what, why, advice);
    }

    fn bad(&mut self, what: impl Into<String>, why: impl Into<String>, advice: impl Into<String>) {
        self.add(Severity::Problem, what, why, advice);
    }

    fn firewall_fault(&mut self, text: Text, fault: FirewallFault, why: impl Into<String>) {
        let Text { what, advice } = text;
        self.findings.push(Finding {
            what,
            bad: true,
            why: why.into(),
            advice,
            firewall: Some(fault),
        });
    }

    /// Returns the number of failed checks.
    pub fn failure_count(&self) -> usize {
        self.findings.iter().filter(|finding| finding.bad).count()
    }
}

/// What third-party firewall rules on this machine are certain to break.
pub struct FirewallFailures {
    /// A fault for each required packet that they drop.
    pub drops: Vec<FirewallFault>,
    pub notrack_rule: Option<KernelFault>,
}

pub async fn firewall_failures(
    site: &Site<'_>,
    service: &ServiceInterface,
    links: &Links,
) -> FirewallFailures {
    let mut report = Report::default();
    firewall::check(&mut report, site, service, links, firewall::Ports::InUse).await;

    let findings = report.findings.into_iter();
    FirewallFailures {
        drops: findings.filter_map(|finding| finding.firewall).collect(),
        notrack_rule: report.notrack_rule,
    }
}

/// Returns warnings about local servers and settings that cause problems for VIP clients. `agent`
/// is the PID of the agent, if it is running.
pub fn check_servers(config: &ClusterConfig, host: &Host, agent: Option<u32>) -> Vec<Warning> {
    let faults = listeners::check(config, host, agent)
        .into_iter()
        .chain(listeners::check_timeouts(config));
    faults
        .map(|fault| Condition::Server(fault).into())
        .collect()
}

/// The doctor's report, and whether an agent was expected but not running.
pub struct Diagnosis {
    pub report: Report,
    pub agent_missing: bool,
}

/// Checks this machine against a configuration that no agent is using yet.
pub async fn check_before_start(file: &Path, host: Option<&str>) -> Result<Diagnosis> {
    let mut report = Report::default();
    check_file(&mut report, file, &setup::load_config_file(file)?, host).await?;
    Ok(Diagnosis {
        report,
        agent_missing: false,
    })
}

async fn check_file(
    report: &mut Report,
    file: &Path,
    parsed: &ConfigFile,
    host: Option<&str>,
) -> Result<()> {
    let config = &parsed.config;
    let host = setup::pick_host(config, host)?;
    report.good(
        format!(
            "{} is a valid config file for cluster {}",
            file.display(),
            config.cluster
        ),
        "the agent does not start with an invalid config file",
    );

    machine::check(report, None);
    let site = Site {
        file,
        config,
        host,
        agent: None,
    };
    site.check_before_start(report, parsed).await;
    Ok(())
}

/// The config file of the unit `onemac-realserver@`.
const REAL_SERVER_FILE: &str = "/etc/onemac/server.yaml";

/// Reports that no agent is running, and checks whether the systemd unit could start one.
async fn check_without_agent(run_dir: &Path, why: String) -> Report {
    let mut report = Report::default();
    let Names { unit, suffix, .. } = names();
    let file_stem = suffix.strip_prefix('-').unwrap_or("cluster");
    let file = PathBuf::from(format!("/etc/onemac/{file_stem}.yaml"));
    // An agent that is started by hand may use any file.
    let is_unit = run_dir == Path::new("/run").join(unit);

    if !file.exists() && Path::new(REAL_SERVER_FILE).exists() {
        report.note(
            "this machine is a real server, which runs no agent",
            format!("it has {REAL_SERVER_FILE}, but not {}", file.display()),
            "run `onemac backend list` on a director to see whether it can serve clients, and \
             `systemctl status 'onemac-realserver@*'` here to see its setup",
        );
        return report;
    }

    let parsed = setup::load_config_file(&file);
    let advice = match &parsed {
        Ok(parsed) if keepalived::serves(&parsed.config) => format!(
            "nothing until the cutover, because keepalived manages the VIPs; `onemac doctor {}` \
             rehearses it",
            file.display()
        ),
        Err(_) if is_unit => format!("see the next problem, and then run `systemctl start {unit}`"),
        _ => format!(
            "run `systemctl start {unit}`; `onemac doctor FILE` shows what would prevent the \
             agent from starting"
        ),
    };
    report.bad("no agent is running on this host", why, advice);

    match parsed {
        Ok(parsed) if is_unit => match check_file(&mut report, &file, &parsed, None).await {
            // The machine has been checked along with the file.
            Ok(()) => return report,
            Err(error) => report_unusable_file(&mut report, &file, &error, is_unit),
        },
        Ok(_) => {}
        Err(error) => report_unusable_file(&mut report, &file, &error, is_unit),
    }

    machine::check(&mut report, None);
    machine::check_kernel_features(&mut report);
    report
}

fn report_unusable_file(report: &mut Report, file: &Path, error: &Failure, is_bad: bool) {
    if matches!(file.try_exists(), Ok(false)) {
        report.add(
            Severity::problem_if(is_bad),
            format!("the config file {} does not exist", file.display()),
            "the systemd unit does not start without it",
            "create a cluster with `onemac init`, enter an existing one with `onemac join`, or \
             convert keepalived.conf with `onemac import`",
        );
    } else {
        report.add(
            Severity::problem_if(is_bad),
            format!("the agent cannot start with {}", file.display()),
            error.to_string(),
            format!(
                "correct the file, and test it with `onemac check {}`",
                file.display()
            ),
        );
    }
}

fn check_unresponsive_agent(why: String) -> Report {
    let restart = format!("run `systemctl restart {}`", names().unit);
    let advice = if geteuid().is_root() {
        &restart
    } else {
        "run this command as root"
    };

    let mut report = Report::default();
    report.bad("the agent does not respond", why, advice);
    machine::check(&mut report, None);
    report
}

/// Checks the agent that uses this run directory, and its environment.
///
/// An agent that is missing or does not respond is part of the diagnosis, and not an error.
pub async fn check_running_agent(run_dir: &Path) -> Result<Diagnosis> {
    let reply: Value = match client::get(run_dir, "/status").await {
        Ok(reply) => reply,
        Err(Failure::NoAgent(why)) => {
            return Ok(Diagnosis {
                report: check_without_agent(run_dir, why).await,
                agent_missing: true,
            });
        }
        Err(Failure::Failed(why) | Failure::Unconfirmed(why)) => {
            return Ok(Diagnosis {
                report: check_unresponsive_agent(why),
                agent_missing: false,
            });
        }
        Err(error) => return Err(error),
    };

    let mut report = Report::default();
    if let Some(Value::Object(probe_ages)) = reply.get("sees") {
        report.probe_ages = probe_ages.clone();
    }

    let mut status: Status = serde_json::from_value(reply).map_err(|error| {
        failed!(
            "cannot parse the agent's reply: {error}; if the agent runs another version than this \
             binary, `onemac restart` upgrades it"
        )
    })?;
    report.vips = status.vips_of_every_host();
    let started = Duration::from_secs(status.counters.started_s);
    report.agent_uptime = Duration::from_nanos(clock::unix_ns()).saturating_sub(started);

    let drift = crate::control::config_drift::note(run_dir, &status).await;
    status.notes.extend(drift);

    cluster::check(&mut report, &status);
    machine::check(&mut report, Some(&status));
    config::check_running_agent(&mut report, &status).await;
    cluster::remove_repeated_firewall_warning(&mut report, &status);
    Ok(Diagnosis {
        report,
        agent_missing: false,
    })
}
