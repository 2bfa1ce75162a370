//! The files of the run directory by which an agent that starts later in this boot goes on, and the recording.

use std::fs;
use std::path::Path;

use onemac_config::Definition;
use onemac_decisions::agent::Agent;
use onemac_decisions::definitions::{Kept, needs_restart};
use onemac_decisions::operator::Decided;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::Context;
use crate::config::setup;
use crate::storage::checkpoint::{self, CheckpointFile};
use crate::storage::files;
use crate::storage::generation_file::GenerationFile;
use crate::storage::kernel_objects::Remembered;
use crate::storage::recording::{Entry, Recorder};
use crate::util::clock;
use crate::util::error::Result;

/// The definition in force, in the form that `onemac check` reads.
const IN_FORCE: &str = "definition.json";
/// Hosts that were taken out of the definition and may still run.
const LEAVING: &str = "leaving.json";
/// The last applied definition, for hosts that were away.
const APPLIED: &str = "applied.json";
/// The operator's decisions.
const DECIDED: &str = "operator.json";
/// Key of the warning that these cannot be kept.
const WARNING: &str = "decisions";

/// The files that an agent keeps open.
pub struct RunFiles {
    pub checkpoint: CheckpointFile,
    pub generation: GenerationFile,
    pub recorder: Recorder,
}

impl RunFiles {
    /// Writes the inputs of the core to the recording, if there is one.
    pub fn record(&mut self, agent: &mut Agent, context: &Context) {
        for (at, input) in agent.take_record() {
            if let Err(why) = self.recorder.note(Entry::Told(at, input)) {
                let advice =
                    "start the agent with a --record file on a faster disk, or one with more free space";
                context.warnings.raise("recording", why, advice);
                agent.record(false);
            }
        }
    }
}

/// Returns what the last agent knew of definitions.
pub fn kept(run_dir: &Path) -> Kept {
    Kept {
        name: checkpoint::definition(run_dir),
        leaving: load(run_dir, LEAVING),
        applied: load(run_dir, APPLIED),
        history: None,
    }
}

/// Chooses the next incarnation and stores it: the wall clock in milliseconds, or the last number plus one where the clock went
/// back. If the clock is wrong after a boot, the peers correct the number.
pub fn next_incarnation(run_dir: &Path) -> Result<u64> {
    let file = run_dir.join("incarnation");
    let last: u64 = files::read(&file).unwrap_or(0);
    let next = (clock::unix_ns() / 1_000_000).max(last.saturating_add(1));
    files::write(&file, &next).map(|()| next).map_err(cannot!("write {}", file.display()))
}

/// Returns the operator's decisions since the last boot.
pub fn decided(run_dir: &Path) -> Decided {
    load(run_dir, DECIDED)
}

/// Returns the definition of the agent that runs, or was killed.
pub fn in_force(run_dir: &Path) -> Option<Definition> {
    onemac_config::parse(IN_FORCE, &Remembered::<String>::load(run_dir, IN_FORCE).ok()?.value).ok()
}

/// Returns the definition of an agent that was killed, if the file has changed since. The next agent continues with it, so that
/// connections stay, and then reads the file as `onemac reload` does. None if the file has changes that a running agent cannot
/// make: then it is meant for an agent that starts.
pub fn of_killed_agent(run_dir: &Path, host: Option<&str>, file: &Result<Definition>) -> Option<Definition> {
    let definition = in_force(run_dir)?;
    let me = &setup::pick_host(&definition, host).ok()?.name;
    let is_reloadable =
        |file: &Definition| *file != definition && needs_restart(&definition, file, me).is_empty();
    file.as_ref().ok().is_none_or(is_reloadable).then_some(definition)
}

/// Stores the agent's definitions and its operator's decisions, as far as they have changed.
pub fn keep(agent: &Agent, context: &Context) {
    let (dir, kept) = (&context.run_dir, agent.definitions.kept());
    let stored = store(dir, IN_FORCE, agent.definitions.in_force().to_yaml())
        .and(store(dir, LEAVING, kept.leaving.clone()))
        .and(store(dir, APPLIED, kept.applied.clone()));
    if let Err(error) = stored {
        tracing::warn!(
            "cannot save a copy of the active configuration, so after a crash the agent will start with the config file \
             as it is then: {error}"
        );
    }
    keep_decided(agent, context);
}

/// Stores the operator's decisions, if they have changed.
pub fn keep_decided(agent: &Agent, context: &Context) {
    let failed = store(&context.run_dir, DECIDED, agent.decided()).err();
    let what = failed
        .map(|e| format!("cannot save this host's drain and weight settings, so they will be lost when the agent restarts: {e}"));
    context.warnings.set(WARNING, what, "free space in the run directory, then repeat the command");
}

/// Removes the files that describe the kernel's state, when it has none any more: the next agent starts with its file. `all`: the
/// operator's decisions too.
pub fn remove(run_dir: &Path, all: bool) {
    let decisions = [DECIDED, APPLIED].into_iter().filter(|_| all);
    for name in [checkpoint::FILE, IN_FORCE].into_iter().chain(decisions) {
        let _ = fs::remove_file(run_dir.join(name));
    }
}

fn load<T: Default + Serialize + DeserializeOwned>(run_dir: &Path, name: &str) -> T {
    let kept = Remembered::load(run_dir, name).inspect_err(|error| tracing::warn!("{error}"));
    kept.map(|kept| kept.value).unwrap_or_default()
}

fn store<T: Default + PartialEq + Serialize + DeserializeOwned>(
    run_dir: &Path,
    name: &str,
    value: T,
) -> Result<()> {
    let mut kept = Remembered::load(run_dir, name)?;
    if kept.value == value {
        return Ok(());
    }
    kept.value = value;
    kept.save()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_incarnation_grows_even_if_the_clock_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let future = u64::MAX / 2;
        std::fs::write(dir.join("incarnation"), future.to_string()).unwrap();
        assert_eq!(super::next_incarnation(dir).unwrap(), future + 1);
        assert_eq!(super::next_incarnation(dir).unwrap(), future + 2);
    }
}
