//! Files in the run directory that let a later agent resume within the same boot, and the recording
//! file.

use std::fs;
use std::path::Path;

use onemac_config::ClusterConfig;
use onemac_decisions::agent::Agent;
use onemac_decisions::configs::{SavedState, needs_restart};
use onemac_decisions::operator::OperatorOverrides;
use onemac_decisions::shares::OwnShares;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::bar_files::{self, BarFiles};
use super::drain_file::DrainFile;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::observe::conditions::LocalFault;
use crate::observe::problems::ProblemId;
use crate::storage::active_config;
use crate::storage::checkpoint::{self, CheckpointFile};
use crate::storage::generation_file::GenerationFile;
use crate::storage::kernel_objects::Persisted;
use crate::storage::recording::{Entry, Recorder};
use crate::storage::short_runs;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::files;

/// Hosts that have been removed from the configuration but may still be running.
const LEAVING: &str = "leaving.json";
/// The last applied configuration, kept for hosts that were down at the time.
const APPLIED: &str = "applied.json";
/// Operator overrides (drains and weights).
const OVERRIDES: &str = "operator.json";
/// The shares of an agent that systemd is restarting.
const SHARES: &str = "shares.json";

/// The files that an agent keeps open.
pub struct RunFiles {
    pub checkpoint: CheckpointFile,
    pub generation: GenerationFile,
    pub drain: DrainFile,
    pub bars: BarFiles,
    pub recorder: Recorder,
}

impl RunFiles {
    /// Writes the core's inputs to the recording, if recording is enabled.
    pub fn record(&mut self, agent: &mut Agent, context: &Context) {
        for (at, input) in agent.take_recording() {
            if let Err(fault) = self.recorder.record(Entry::Input(at, input)) {
                context.warnings.raise(fault);
                agent.set_recording(false);
            }
        }
    }
}

/// Loads the configuration state saved by the previous agent.
pub fn load_config_state(run_dir: &Path) -> SavedState {
    SavedState {
        name: checkpoint::config(run_dir),
        leaving: load(run_dir, LEAVING),
        applied: load(run_dir, APPLIED),
        history: None,
    }
}

/// Picks and stores the next incarnation number. This is the wall clock time in milliseconds, or
/// the previous number plus one if the clock has gone backwards. If the clock is wrong after a
/// reboot, the peers correct the number.
pub fn next_incarnation(run_dir: &Path) -> Result<u64> {
    let file = run_dir.join("incarnation");
    let last: u64 = files::read(&file).unwrap_or(0);
    let next = (clock::unix_ns() / 1_000_000).max(last.saturating_add(1));

    files::write(&file, &next).map_err(cannot!("write {}", file.display()))?;
    Ok(next)
}

/// Loads the operator overrides made since the last boot.
pub fn load_overrides(run_dir: &Path) -> OperatorOverrides {
    load(run_dir, OVERRIDES)
}

/// Returns the configuration of a killed agent if the config file has changed since then. The next
/// agent resumes with it to preserve connections, and then reloads the file as `onemac reload`
/// does. Returns `None` if the file has changes that cannot be applied by a reload, since those are
/// intended for a fresh start.
pub fn killed_agent_config(
    run_dir: &Path,
    host: Option<&str>,
    file: &Result<ClusterConfig>,
) -> Option<ClusterConfig> {
    let config = active_config::load(run_dir)?;
    let me = &setup::pick_host(&config, host).ok()?.name;
    let Ok(file) = file else { return Some(config) };

    let is_reloadable = *file != config && needs_restart(&config, file, me).is_empty();
    is_reloadable.then_some(config)
}

/// Saves the agent's configuration state and the operator overrides, if they have changed.
pub fn save_state(agent: &Agent, context: &Context) {
    let dir = &context.run_dir;
    let saved = agent.configs().saved_state();

    // All three files are written even if one of them fails.
    let stored = store(dir, active_config::FILE, agent.configs().active().to_yaml())
        .and(store(dir, LEAVING, saved.leaving.clone()))
        .and(store(dir, APPLIED, saved.applied.clone()));
    if let Err(error) = stored {
        tracing::warn!(
            "cannot save a copy of the active configuration, so after a crash the agent will \
             start with the config file as it is then: {error}"
        );
    }

    save_overrides(agent, context);
}

/// Saves the operator overrides, if they have changed.
pub fn save_overrides(agent: &Agent, context: &Context) {
    let failed = store(&context.run_dir, OVERRIDES, agent.overrides()).err();
    let fault = failed.map(|error| LocalFault::OverridesNotSaved {
        error: error.to_string(),
    });
    context.warnings.set(ProblemId::unsaved_overrides(), fault);
}

/// Saves the shares of an agent that has left, so that a restart does not cause a slow start.
pub fn save_shares(run_dir: &Path, shares: OwnShares) {
    if let Err(error) = store(run_dir, SHARES, shares) {
        tracing::warn!("cannot save this host's shares for the next agent: {error}");
    }
}

/// Returns the saved shares, which are valid only for one start.
pub fn take_shares(run_dir: &Path) -> OwnShares {
    let shares = load(run_dir, SHARES);
    let _ = fs::remove_file(run_dir.join(SHARES));
    shares
}

/// Removes the files that describe the kernel state once that state has been torn down, so that the
/// next agent starts from its config file. If `all` is set, the operator overrides are removed too.
pub fn remove(run_dir: &Path, all: bool) {
    let mut names = vec![checkpoint::FILE, active_config::FILE];
    if all {
        names.extend([OVERRIDES, SHARES, APPLIED, bar_files::RUN_FILE]);
        short_runs::clear(run_dir);
    }

    for name in names {
        let _ = fs::remove_file(run_dir.join(name));
    }
}

fn load<T: Default + Serialize + DeserializeOwned>(run_dir: &Path, name: &str) -> T {
    let saved = Persisted::load(run_dir, name).inspect_err(|error| tracing::warn!("{error}"));
    saved.map(|saved| saved.value).unwrap_or_default()
}

fn store<T: Default + PartialEq + Serialize + DeserializeOwned>(
    run_dir: &Path,
    name: &str,
    value: T,
) -> Result<()> {
    let mut saved = Persisted::load(run_dir, name)?;
    if saved.value == value {
        return Ok(());
    }
    saved.value = value;
    saved.save()
}

#[cfg(test)]
mod tests {
    #[test]
    fn incarnation_increases_when_clock_goes_backwards() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let future = u64::MAX / 2;
        std::fs::write(dir.join("incarnation"), future.to_string()).unwrap();
        assert_eq!(super::next_incarnation(dir).unwrap(), future + 1);
        assert_eq!(super::next_incarnation(dir).unwrap(), future + 2);
    }
}
