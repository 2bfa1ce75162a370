//! Tests onemac on hosts with a firewall, strict sysctls and script security: a migration must not
//! silently remove a protection, and ordinary settings must not raise an alarm.

mod advice;
mod boot;
mod directors;
mod keepalived;
mod late_address;
mod reverse_path;

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Process, addr, client_v4};
use serde_json::Value;

use crate::migration::{start_keepalived, write_config};

const PATIENCE: Duration = Duration::from_secs(90);
const PORT: u16 = 9000;

/// How the doctor has reported something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Absent,
    Note,
    Failure,
}

/// The findings of `onemac doctor`.
struct Findings(Vec<Value>);

impl Findings {
    fn of_rehearsal(host: &Host) -> Result<Self> {
        Self::read(host, &[&host.config_path().display().to_string()])
    }

    fn of_running_agent(host: &Host) -> Result<Self> {
        Self::read(host, &[])
    }

    fn read(host: &Host, arguments: &[&str]) -> Result<Self> {
        let output = host.onemac(&[&["doctor", "--json"], arguments].concat())?;
        let report: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        let findings = report["findings"].as_array().context("no findings")?;
        Ok(Self(findings.clone()))
    }

    /// Returns the first finding whose headline contains these words.
    fn find(&self, words: &str) -> Option<&Value> {
        let has_words = |finding: &&Value| text(finding, "what").contains(words);
        self.0.iter().find(has_words)
    }

    /// Fails unless the finding with these words has this level, and nothing else has failed.
    fn ensure(&self, words: &str, expected: Level) -> Result<()> {
        let level = match self.find(words) {
            None => Level::Absent,
            Some(finding) if finding["bad"] == true => Level::Failure,
            Some(_) => Level::Note,
        };
        let mut failures = self.0.iter().filter(|finding| finding["bad"] == true);
        let has_other_failure = failures.any(|finding| !text(finding, "what").contains(words));

        ensure!(
            level == expected && !has_other_failure,
            "expected `{words}` as {expected:?}, and no other failure: {:#}",
            Value::from(self.0.clone())
        );
        Ok(())
    }

    fn advice(&self, words: &str) -> Result<&str> {
        let finding = self
            .find(words)
            .with_context(|| format!("no `{words}` in {:#?}", self.0))?;
        Ok(text(finding, "do"))
    }
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

/// Returns the commands between backticks that begin with this program.
fn commands_in<'a>(advice: &'a str, program: &str) -> Vec<&'a str> {
    let quoted = advice.split('`').skip(1).step_by(2);
    quoted
        .filter(|command| command.starts_with(program))
        .collect()
}

fn ensure_no_warnings(lab: &Lab) -> Result<()> {
    for host in lab.hosts() {
        let warnings = &host.status()?["warnings"];
        ensure!(
            warnings.as_array().is_some_and(Vec::is_empty),
            "{}: {warnings}",
            host.name()
        );
    }
    Ok(())
}

/// Starts a keepalived that has the IPv4 VIP, and waits for that. `more` is added to its config.
fn start_master(lab: &Lab, host: &Host, more: &str) -> Result<Process> {
    let vip = addr::VIP4;
    let config = format!(
        "{more}\nvrrp_instance site {{\ninterface eth0\nvirtual_router_id 9\nadvert_int 0.2\n\
         version 3\nvirtual_ipaddress {{\n{vip}/24\n}}\n}}\n"
    );
    write_config(host, 0, &config)?;

    let keepalived = start_keepalived(host)?;
    lab.wait_until("keepalived to add the VIP", PATIENCE, || {
        Ok(host
            .netns()
            .ip("address show eth0")?
            .contains(&format!("{vip}/24")))
    })?;
    Ok(keepalived)
}

/// Sends one datagram to the IPv4 VIP from each of 40 clients behind the router.
pub fn send_datagrams(lab: &Lab) -> Result<()> {
    lab.clients().within(|| {
        for client in client_v4(40) {
            UdpSocket::bind((client, 0))?.send_to(b"hello", (addr::VIP4, PORT))?;
        }
        Ok(())
    })
}
