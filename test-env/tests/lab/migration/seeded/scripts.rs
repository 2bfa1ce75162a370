//! Writes a pair's check and notify scripts, and reads what they have recorded.
//!
//! Both hosts run the same files, so a script tells them apart by the MAC address of eth0.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use onemac_test_env::{Host, Lab, run};

use super::config::{Check, Config, Notifier, Pace, ScriptUser};

/// One run of a notify script.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// keepalived's name for the state, such as `MASTER`.
    pub state: String,
    /// The script's keyword, its user, and the first two arguments of `notify`.
    pub details: String,
}

#[derive(Clone)]
pub struct Scripts {
    dir: PathBuf,
    /// The directory of each host's records.
    records: Vec<PathBuf>,
}

impl Scripts {
    pub fn install(lab: &Lab, config: &Config) -> Result<Self> {
        let dir = lab.dir().join("scripts");
        let records = |host: &Host| dir.join(host.mac());
        let scripts = Scripts {
            records: lab.hosts().iter().map(records).collect(),
            dir,
        };

        for (host, records) in scripts.records.iter().enumerate() {
            fs::create_dir_all(records)?;
            fs::set_permissions(records, Permissions::from_mode(0o755))?;
            create_record(&records.join("runs"))?;
            scripts.forget_results(host, config)?;
        }
        fs::set_permissions(&scripts.dir, Permissions::from_mode(0o755))?;

        scripts.write("check", CHECK, config)?;
        for notifier in &config.notifiers {
            scripts.write(notifier.keyword, &notify_script(notifier), config)?;
        }
        Ok(scripts)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn set_health(&self, host: usize, check: usize, is_healthy: bool) -> Result<()> {
        let marker = self.records[host].join(format!("fails{check}"));
        if is_healthy {
            Ok(fs::remove_file(marker)?)
        } else {
            Ok(fs::write(marker, "")?)
        }
    }

    /// Discards the results of a host's checks, which a new daemon does not know either.
    pub fn forget_results(&self, host: usize, config: &Config) -> Result<()> {
        (0..config.checks.len()).try_for_each(|check| create_record(&self.results(host, check)))
    }

    /// Returns whether a check has had this result often enough in a row for it to count.
    pub fn has_counted(&self, host: usize, index: usize, check: Check, passes: bool) -> bool {
        let needed = if passes {
            "0\n".repeat(check.rise)
        } else {
            "1\n".repeat(check.fall)
        };
        fs::read_to_string(self.results(host, index)).is_ok_and(|all| all.ends_with(&needed))
    }

    /// Returns a host's runs of notify scripts, in the order in which the daemon started them.
    ///
    /// keepalived starts a script without waiting for the one before, so their lines can be in any
    /// order. The start times and IDs of their processes cannot.
    pub fn runs(&self, host: usize) -> Result<Vec<Run>> {
        let text = fs::read_to_string(self.records[host].join("runs"))?;

        let mut runs = Vec::new();
        for line in text.lines() {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            let [ticks, process_id, state, details] = *words
                .as_array()
                .with_context(|| format!("bad run: {line}"))?;
            let started: (u64, u32) = (ticks.parse()?, process_id.parse()?);
            let run = Run {
                state: state.into(),
                details: details.trim_end().into(),
            };
            runs.push((started, run));
        }

        runs.sort_by_key(|(started, _)| *started);
        Ok(runs.into_iter().map(|(_, run)| run).collect())
    }

    /// Returns whether the last script that a host has started is one for `MASTER`.
    pub fn is_promoted(&self, host: usize) -> bool {
        let runs = self.runs(host).unwrap_or_default();
        runs.last().is_some_and(|run| run.state == "MASTER")
    }

    fn results(&self, host: usize, check: usize) -> PathBuf {
        self.records[host].join(format!("results{check}"))
    }

    fn write(&self, name: &str, body: &str, config: &Config) -> Result<()> {
        let path = self.dir.join(name);
        let dir = self.dir.display();
        let head =
            format!("#!/bin/sh\nread mac </sys/class/net/eth0/address\nrecords={dir}/$mac\n");
        fs::write(&path, head + body)?;

        let mut mode = 0o755;
        if let ScriptUser::NobodyWithGroup(group) = config.script_user {
            run("chgrp", &[group, &path.to_string_lossy()])?;
            mode = 0o750;
        }
        Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
    }
}

const CHECK: &str = r#"test ! -e "$records/fails$1"
result=$?
echo $result >>"$records/results$1"
exit $result
"#;

/// The start time is the 22nd field of a process's `stat`.
const RECORD_RUN: &str = r#"read stat </proc/$$/stat
set -- $stat
echo "${22} $$ $state $keyword $(id -un) $instance" >>"$records/runs"
"#;

fn notify_script(&Notifier { keyword, pace, .. }: &Notifier) -> String {
    let state = match keyword.strip_prefix("notify_") {
        Some(state) => state.to_uppercase(),
        None => "$3".into(),
    };
    let work = match pace {
        Pace::Quick => "",
        Pace::Slow => "exec sleep 9\n",
        // It outlasts the test. A power cut or the lab's janitor kills it.
        Pace::Hung => "exec sleep 600\n",
    };
    format!("keyword={keyword}\nstate={state}\ninstance=\"$1 $2\"\n{RECORD_RUN}{work}")
}

/// Creates an empty file to which the scripts of any user can append.
fn create_record(path: &Path) -> Result<()> {
    fs::write(path, "")?;
    Ok(fs::set_permissions(path, Permissions::from_mode(0o666))?)
}
