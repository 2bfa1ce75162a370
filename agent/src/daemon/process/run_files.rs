//! Connects the agent to its [files](crate::storage::catalog): reads what it inherits, and stores
//! what it passes on.

use std::path::Path;

use onemac_config::ClusterConfig;
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Inheritance};
use onemac_decisions::configs::{SavedState, needs_restart};
use onemac_decisions::operator::PersistentDrain;
use onemac_decisions::shares::OwnShares;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::setup;
use crate::daemon::context::Context;
use crate::daemon::services::roles::completed_roles;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::RECORD_NOT_SAVED;
use crate::observe::problems::ProblemId;
use crate::observe::warnings::Warnings;
use crate::storage::active_config;
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::{self, ACTIVE_CONFIG, APPLIED, LAST_RUN, LEAVING, OVERRIDES, SHARES};
use crate::storage::checkpoint::{self, CheckpointFile};
use crate::storage::durable_file::{DurableFile, Reply};
use crate::storage::findings::FindingsFile;
use crate::storage::generation::Generation;
use crate::storage::last_active::{BootWaitsFile, LastActiveHosts};
use crate::storage::recording::{Entry, Recorder};
use crate::storage::restrictions::Bars;
use crate::util::clock;
use crate::util::error::Result;

/// The files that an agent keeps open.
pub struct RunFiles {
    pub checkpoint: CheckpointFile,
    pub findings: FindingsFile,
    pub generation: DurableFile<Generation>,
    pub drain: DurableFile<PersistentDrain>,
    pub bars: DurableFile<Bars>,
    pub last_active: DurableFile<LastActiveHosts>,
    pub boot_waits: BootWaitsFile,
    pub recorder: Recorder,
}

impl RunFiles {
    /// Reads what the previous agent has left for this one. Call this only once, because the shares
    /// are valid for one start.
    pub fn take_inheritance(&self, context: &Context, lease_until: Option<Time>) -> Inheritance {
        let run_dir = &context.run_dir;
        let shares = load(run_dir, &SHARES);
        SHARES.remove(run_dir);

        let bars = self.bars.get();
        let last_active = self.last_active.get();
        Inheritance {
            lease_until,
            overrides: load(run_dir, &OVERRIDES),
            shares,
            persistent_drain: self.drain.get().clone(),
            bars: bars.services_of(&context.config.cluster, &context.host.name),
            last_active: last_active.records_of(&context.config.cluster, &context.host.name),
            unreleased: self.boot_waits.get().cloned(),
            roles: completed_roles(run_dir),
            findings: self.findings.get().clone(),
        }
    }

    /// Returns the reply to a command if what must outlast a reboot is on disk. Otherwise
    /// [`Self::poll_durable`] returns it later.
    pub fn hold(&mut self, agent: &Agent, reply: Reply) -> Option<Reply> {
        self.update_durable(agent);

        let reply = self.drain.hold(reply)?;
        self.bars.hold(reply)
    }

    /// Keeps the files beside the config in step with the agent, and returns the replies that are
    /// due. Never blocks.
    pub fn poll_durable(&mut self, agent: &mut Agent) -> Vec<Reply> {
        self.update_durable(agent);

        let mut replies = self.generation.poll();
        replies.extend(self.drain.poll());
        replies.extend(self.bars.poll());
        replies.extend(self.last_active.poll());

        // With an outdated record, the former primary would resume after a blackout.
        let now = clock::now();
        self.bars.retry_failed_write(now);
        self.last_active.retry_failed_write(now);

        // The status shows what a reboot will do, and a repeated command writes the file again.
        if let Some(stored) = self.drain.contents_after_failure().cloned() {
            agent.set_persistent_drain(stored.clone());
            self.drain.set(stored);
        }
        replies
    }

    /// Keeps a warning for each record of the database's primary that could not be written.
    pub fn warn_of_unsaved_records(&self, warnings: &Warnings) {
        let faults = [self.bars.fault(), self.last_active.fault()];
        warnings.set_all(&RECORD_NOT_SAVED, faults.into_iter().flatten());
    }

    fn update_durable(&mut self, agent: &Agent) {
        self.drain.set(agent.persistent_drain().clone());
        self.bars.set(Bars::of(agent));
        self.last_active.set(LastActiveHosts::of(agent));
        self.boot_waits.set(agent.healths().unreleased_services());
    }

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
        name: checkpoint::load(run_dir).map(|stored| stored.config),
        leaving: load(run_dir, &LEAVING),
        applied: load(run_dir, &APPLIED),
        history: None,
    }
}

/// Picks and stores the next incarnation number. This is the wall clock time in milliseconds, or
/// the previous number plus one if the clock has gone backwards. If the clock is wrong after a
/// reboot, the peers correct the number.
pub fn next_incarnation(run_dir: &Path) -> Result<u64> {
    let mut file = BootFile::<u64>::open(run_dir, &LAST_RUN);
    file.value = (clock::unix_ns() / 1_000_000).max(file.value.saturating_add(1));

    file.save()?;
    Ok(file.value)
}

/// Returns the configuration of an agent that was killed or restarted, if the config file differs
/// from it. The next agent resumes with it to preserve connections, and then reloads the file as
/// `onemac reload` does. Returns `None` if the file has changes that cannot be applied by a reload,
/// since those are intended for a fresh start.
pub fn previous_agent_config(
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
    let stored = store(dir, &ACTIVE_CONFIG, agent.configs().active().to_yaml())
        .and(store(dir, &LEAVING, saved.leaving.clone()))
        .and(store(dir, &APPLIED, saved.applied.clone()));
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
    let failed = store(&context.run_dir, &OVERRIDES, agent.overrides()).err();
    let fault = failed.map(|error| LocalFault::OverridesNotSaved {
        error: error.to_string(),
    });
    context.warnings.set(ProblemId::unsaved_overrides(), fault);
}

/// Saves the shares of an agent that has left, so that a restart does not cause a slow start.
pub fn save_shares(run_dir: &Path, shares: OwnShares) {
    if let Err(error) = store(run_dir, &SHARES, shares) {
        tracing::warn!("cannot save this host's shares for the next agent: {error}");
    }
}

fn load<T: Default + Serialize + DeserializeOwned>(run_dir: &Path, entry: &catalog::Entry) -> T {
    let saved = BootFile::load(run_dir, entry).inspect_err(|error| tracing::warn!("{error}"));
    saved.map(|saved| saved.value).unwrap_or_default()
}

fn store<T: Default + PartialEq + Serialize + DeserializeOwned>(
    run_dir: &Path,
    entry: &catalog::Entry,
    value: T,
) -> Result<()> {
    let mut saved = BootFile::load(run_dir, entry)?;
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
