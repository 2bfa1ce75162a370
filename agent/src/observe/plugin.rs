//! The verdict in the convention of monitoring plugins, which Nagios, Icinga and others read.
//!
//! Every user may see it, so it names warnings only by their codes, and never quotes a health
//! check.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::overview::{Level, Verdict};
use super::status::{Service, Status, Warning};

/// One line of output, and its exit code.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PluginOutput {
    level: Level,
    text: String,
    performance_data: Option<String>,
}

impl PluginOutput {
    /// Returns the output for the whole cluster.
    pub fn of(status: &Status) -> Self {
        let Verdict { level, mut text } = Verdict::of(status);

        let codes = status.warnings.iter().map(|warning| warning.code.as_str());
        let codes: BTreeSet<&str> = codes.collect();
        if !codes.is_empty() {
            text += &format!(" [{}]", Vec::from_iter(codes).join(", "));
        }

        let up = status.hosts.iter().filter(|host| host.alive).count();
        let data = format!(
            "hosts_up={up};;;0;{} warnings={};;;0",
            status.hosts.len(),
            status.warnings.len()
        );
        PluginOutput {
            level,
            text,
            performance_data: Some(data),
        }
    }

    /// Returns the output for each service, in order, as if the cluster had no other service.
    pub fn by_service(status: &Status) -> impl Iterator<Item = Self> {
        let mut narrowed = status.clone();
        status.services.iter().map(move |service| {
            narrowed.services = vec![Service {
                incidental: false,
                ..service.clone()
            }];
            narrowed.warnings = warnings_for(status, service);
            Self::of(&narrowed)
        })
    }

    /// Returns the output for a status that could not be read.
    pub fn error(level: Level, why: impl fmt::Display) -> Self {
        PluginOutput {
            level,
            text: why.to_string(),
            performance_data: None,
        }
    }

    pub fn exit_code(&self) -> u8 {
        match self.level {
            Level::Ok => 0,
            Level::Warning => 1,
            Level::Critical => 2,
            Level::Unknown => 3,
        }
    }
}

/// Returns the warnings, without those that are about another service.
fn warnings_for(status: &Status, service: &Service) -> Vec<Warning> {
    let relevant = status.warnings.iter().filter(|warning| {
        let subject = warning.about.as_ref();
        let affected = subject.and_then(|subject| subject.service.as_ref());
        affected.is_none_or(|name| *name == service.name)
    });
    relevant.cloned().collect()
}

impl fmt::Display for PluginOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A vertical bar would start the performance data.
        let text = self.text.replace(|c: char| c.is_control() || c == '|', " ");
        write!(f, "ONEMAC {}: {text}", self.level)?;

        if let Some(data) = &self.performance_data {
            write!(f, " | {data}")?;
        }
        Ok(())
    }
}
