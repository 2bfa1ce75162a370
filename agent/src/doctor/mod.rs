//! `onemac doctor`: checks this machine for every known fault.
//!
//! With an agent, it reports the agent's view and checks its surroundings. Before the first start it makes the checks that an
//! agent makes when it starts. It changes nothing.

mod cluster;
mod definition;
mod dnsmasq;
mod firewall;
mod listeners;
mod machine;
mod process;
mod site;

use std::path::Path;

use nix::unistd::geteuid;
use onemac_config::{Definition, Host};
use serde::Serialize;
use serde_json::{Map, Value};

pub use self::site::Site;
use crate::config::instance::names;
use crate::config::setup;
use crate::control::client;
use crate::control::messages::{Status, Warning};
use crate::kernel::link::{Links, ServiceDevice};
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
    /// The service whose clients the firewall drops, if that is the finding.
    #[serde(skip)]
    pub blocked_service: Option<String>,
}

/// Advice of a finding without a fault.
const NOTHING: &str = "nothing";

impl Finding {
    /// Whether the finding asks for no action and no attention.
    pub fn is_plain(&self) -> bool {
        !self.bad && self.advice == NOTHING
    }
}

/// `onemac doctor --json`.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub findings: Vec<Finding>,
    /// Age of the last delivery probes, by receiving host, then by sending host.
    pub sees: Map<String, Value>,
}

impl Report {
    fn add(&mut self, bad: bool, what: impl Into<String>, why: impl Into<String>, advice: impl Into<String>) {
        let (what, why, advice) = (what.into(), why.into(), advice.into());
        self.findings.push(Finding { what, bad, why, advice, blocked_service: None });
    }

    /// Adds a finding without a fault; `why` tells why it matters.
    fn good(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.add(false, what, why, NOTHING);
    }

    /// Adds a finding that does no harm by itself, or could not be checked.
    fn note(&mut self, what: impl Into<String>, why: impl Into<String>, advice: impl Into<String>) {
        self.add(false, what, why, advice);
    }

    fn bad(&mut self, what: impl Into<String>, why: impl Into<String>, advice: impl Into<String>) {
        self.add(true, what, why, advice);
    }

    /// Counts the bad findings.
    pub fn count_bad(&self) -> usize {
        self.findings.iter().filter(|finding| finding.bad).count()
    }
}

/// Returns a finding for each necessary packet that other programs' rules on this machine certainly lose.
pub async fn lost_to_rules(site: &Site<'_>, service: &ServiceDevice, links: &Links) -> Vec<Finding> {
    let mut report = Report::default();
    firewall::check(&mut report, site, service, links).await;
    report.findings.into_iter().filter(|finding| finding.bad).collect()
}

/// Returns the faults of this machine's servers and settings that harm clients of the shared addresses. `agent` is the process of
/// the agent, if one runs.
pub fn servers(definition: &Definition, host: &Host, agent: Option<u32>) -> Vec<Warning> {
    listeners::check(definition, host, agent)
        .into_iter()
        .chain(listeners::check_timeouts(definition))
        .collect()
}

/// Findings, and whether a requested agent was missing.
pub struct Examination {
    pub report: Report,
    pub agent_missing: bool,
}

/// Checks this machine against a definition that no agent uses yet.
pub async fn before_start(file: &Path, host: Option<&str>) -> Result<Examination> {
    let definition = setup::load_definition(file)?;
    let host = setup::pick_host(&definition, host)?;
    let mut report = Report::default();
    report.good(
        format!("{} is a valid config file for cluster {}", file.display(), definition.cluster),
        "the agent does not start with an invalid config file",
    );
    let site = Site { file, definition: &definition, host, agent: None };
    machine::check(&mut report, None);
    site.check(&mut report).await;
    Ok(Examination { report, agent_missing: false })
}

/// Checks the agent of this run directory and its surroundings.
pub async fn running(run_dir: &Path) -> Result<Examination> {
    let mut report = Report::default();
    let answer: Value = match client::ask(run_dir, "/status").await {
        Ok(answer) => answer,
        Err(Failure::NoAgent(why)) => {
            report.bad(
                "no agent is running on this host",
                why,
                format!(
                    "run `systemctl start {}`; `onemac doctor FILE` shows what would prevent the agent from \
                     starting",
                    names().unit
                ),
            );
            machine::check(&mut report, None);
            machine::try_kernel(&mut report);
            return Ok(Examination { report, agent_missing: true });
        }
        Err(Failure::Failed(why)) => {
            let restart = format!("run `systemctl restart {}`", names().unit);
            let advice = if geteuid().is_root() { &restart } else { "run this command as root" };
            report.bad("the agent does not respond", why, advice);
            machine::check(&mut report, None);
            return Ok(Examination { report, agent_missing: false });
        }
        Err(error) => return Err(error),
    };
    report.sees = answer.get("sees").and_then(Value::as_object).cloned().unwrap_or_default();
    let status: Status = serde_json::from_value(answer).map_err(|error| {
        failed!(
            "cannot parse the agent's reply: {error}; if the agent runs another version than this binary, \
             `onemac restart` upgrades it"
        )
    })?;
    cluster::check(&mut report, &status);
    machine::check(&mut report, Some(&status));
    definition::of_agent(&mut report, &status).await;
    Ok(Examination { report, agent_missing: false })
}
