//! `onemac report`: collects what a bug report needs in one text file.
//!
//! A section that cannot be collected says why, and never fails the report. All sections pass
//! through the same [`Masker`].
//!
//! The sections are:
//!
//! - The versions of the binary, the running agent, the distribution, the kernel and nft.
//! - The parsed config file, followed by the active configuration if that differs. An invalid file
//!   is left out, and its errors are masked apart from their position.
//! - The output of `onemac status --verbose` and `onemac doctor`. If no agent is running, `doctor`
//!   checks the config file instead, and runs the health checks that it defines.
//! - The recent events, even if no agent is running.
//! - The unit's last 500 journal entries.
//! - onemac's nftables tables, or the output of `onemac plan` if `nft` is not installed.
//!
//! Besides the values that `--help` lists, URL paths and words of the form `NAME=value` are masked.
//! The hash seed is masked because it would let an attacker choose addresses that all reach one
//! host. The output of checks and hooks is left out, because it may hold credentials that onemac
//! cannot know.

mod config;
mod masker;
mod programs;
mod rules;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use self::masker::Masker;
use self::programs::{onemac, transcript};
use super::{events, inspect};
use crate::config::instance::names;
use crate::config::setup;
use crate::control::messages::{Status, version_text};
use crate::observe::events::{Event, load_saved};
use crate::storage::active_config;
use crate::util::durable;
use crate::util::error::{Failure, Result};

const WARNING: &str = "Read the report before you share it. Secrets, the hash seed and commands' \
                       arguments are masked,\nand commands' output is left out, but addresses, \
                       host names and servers' replies remain.";
const LOG_LINES: &str = "500";

/// A heading and its text.
type Section = (&'static str, String);

/// Writes the report. `config_file` is used only if no agent names its own.
pub fn report(output: Option<PathBuf>, config_file: &Path, run_dir: &Path) -> Result<()> {
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let output = output
        .unwrap_or_else(|| format!("onemac-report-{}.txt", now.replace(['-', ':'], "")).into());
    if output.symlink_metadata().is_ok() {
        return Err(failed!(
            "{} already exists; remove it, or give another file name",
            output.display()
        ));
    }

    let status = inspect::status(run_dir);
    let config_file = status
        .as_ref()
        .map_or(config_file, |status| &status.process.config);
    let mut masker = Masker::new(config_file);

    let mut sections = vec![("Versions", versions(&status))];
    sections.extend(configurations(config_file, run_dir, &mut masker));
    sections.extend(diagnostics(config_file, run_dir, &status));

    let mut text = format!("onemac report, {now}\n\n{WARNING}\n");
    for (heading, body) in sections {
        text += &format!("\n===== {heading} =====\n\n{}", masker.mask(&body));
    }
    durable::create(&output, text.as_bytes(), 0o600)
        .map_err(cannot!("write {}", output.display()))?;

    println!("wrote {}\n{WARNING}", output.display());
    if !nix::unistd::geteuid().is_root() {
        eprintln!("note: most sections are incomplete, because they need root");
    }
    Ok(())
}

fn versions(status: &Result<Status>) -> String {
    let agent = match status {
        Ok(status) => status.process.version.clone(),
        Err(why) => why.to_string(),
    };
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let system = os_release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));

    [
        format!("onemac: {}", version_text()),
        format!("agent: {agent}"),
        format!("system: {}", system.unwrap_or("unknown").trim_matches('"')),
        format!("kernel: {}", transcript("uname", &["-srvm"])),
        format!("nft: {}", transcript("nft", &["--version"])),
    ]
    .join("\n")
}

/// Prints the config file, and the active configuration if it differs. Teaches `masker` their
/// sensitive values.
fn configurations(file: &Path, run_dir: &Path, masker: &mut Masker) -> Vec<Section> {
    let in_file = setup::load_config(file);
    let text = match &in_file {
        Ok(config) => masker.learn(config),
        Err(why) => format!("The file is left out, because only a valid one can be masked.\n{why}"),
    };
    let mut sections = vec![("Config file", text)];

    if let Some(active) = active_config::load(run_dir)
        && in_file.ok().as_ref() != Some(&active)
    {
        sections.push(("Active configuration", masker.learn(&active)));
    }

    // The log may reach back to before the last `onemac apply`.
    let former = format!("{}.former", file.display());
    if let Ok(config) = setup::load_config(Path::new(&former)) {
        masker.learn(&config);
    }
    sections
}

fn diagnostics(config_file: &Path, run_dir: &Path, status: &Result<Status>) -> [Section; 5] {
    let events: Vec<Event> =
        inspect::query(run_dir, "/events").unwrap_or_else(|_| load_saved(run_dir));
    let event_lines: Vec<String> = events.iter().map(events::line).collect();

    let run_dir_option = format!("--run-dir={}", run_dir.display());
    let file = config_file.to_string_lossy();
    let mut file_and_host = vec![file.as_ref()];
    if let Some(event) = events.last() {
        file_and_host.extend(["--host", &event.reporter]);
    }

    let doctor = match status {
        Err(Failure::NoAgent(_)) if config_file.exists() => onemac("doctor", &file_and_host),
        _ => onemac("doctor", &[&run_dir_option]),
    };
    let rules = rules::installed().unwrap_or_else(|why| {
        let plan = onemac("plan", &file_and_host);
        format!("{why}\nThese are the rules that the agent would install:\n\n{plan}")
    });

    [
        ("Status", onemac("status", &["--verbose", &run_dir_option])),
        ("Doctor", doctor),
        ("Events", event_lines.join("\n")),
        ("Log", recent_log()),
        ("Rules", rules),
    ]
}

fn recent_log() -> String {
    let unit = &names().unit;
    transcript(
        "journalctl",
        &[
            "--unit",
            unit,
            "--lines",
            LOG_LINES,
            "--utc",
            "--output=short-iso",
            "--no-pager",
        ],
    )
}
