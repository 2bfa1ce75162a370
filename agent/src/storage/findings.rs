//! Keeps the agent's [`Findings`] in the run directory, where a crash leaves them too.
//!
//! Release 0.12.0 neither updates nor removes the file. It does take a run number, as every agent
//! does, so the file counts only if it has the number of the last agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::delivery::IpVersion;
use onemac_core::time::Time;
use onemac_decisions::agent::Findings;
use onemac_decisions::delivery::version_of;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};

use super::boot_file::BootFile;
use super::catalog::{FINDINGS, LAST_RUN};
use super::checkpoint;
use crate::observe::conditions::codes::network::GATEWAY_UNREACHABLE;
use crate::observe::events::load_saved;
use crate::observe::problems::{ProblemId, ProblemTracker};

/// The shortest time between two looks for a change, and so between two writes.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct Stored {
    /// The run number of the agent that has written the file.
    run: u64,
    findings: Findings,
}

pub struct FindingsFile {
    run_dir: PathBuf,
    run: u64,
    /// The findings of the latest write.
    latest: Findings,
    writing: Option<JoinHandle<()>>,
    update_due: Time,
}

/// Returns the findings of the last agent. Call this before taking a run number.
pub fn load(run_dir: &Path, config: &ClusterConfig, host: &str) -> Findings {
    let last_run: u64 = BootFile::open(run_dir, &LAST_RUN).value;
    match BootFile::<Option<Stored>>::open(run_dir, &FINDINGS).value {
        Some(stored) if stored.run == last_run => stored.findings,
        _ => from_previous_release(run_dir, config, host),
    }
}

/// Derives the findings of a release that stores none, from its unresolved warnings and from the
/// services that were healthy in its checkpoint.
fn from_previous_release(run_dir: &Path, config: &ClusterConfig, host: &str) -> Findings {
    let mut findings = Findings::default();

    let tracker = ProblemTracker::new(Time::default(), host, &load_saved(run_dir));
    let problems: Vec<&ProblemId> = tracker.inherited().collect();
    let silent_routers: Vec<IpVersion> = problems
        .iter()
        .filter(|id| id.code == GATEWAY_UNREACHABLE.id)
        .filter_map(|id| id.subject.as_ref()?.parse().ok())
        .map(|router| version_of(&router))
        .collect();

    for version in IpVersion::BOTH {
        let has_lost_path = problems.contains(&&ProblemId::lost_return_path(version));
        let lacks_router = problems.contains(&&ProblemId::missing_gateway(version));

        *findings.lost_return_path.get_mut(version) = has_lost_path;
        *findings.router_faults.get_mut(version) =
            lacks_router || silent_routers.contains(&version);
    }

    let core = checkpoint::load(run_dir).and_then(|stored| stored.core);
    if let Some(me) = core.as_ref().and_then(|core| core.members.get(host)) {
        let services = config.services.iter();
        for service in services.filter(|service| !me.unhealthy.contains(&service.name)) {
            findings.checks.assume_passed(service);
        }
    }
    findings
}

impl FindingsFile {
    /// Stores the inherited findings under this agent's run number, so that they are passed on even
    /// if it fails to start.
    pub fn create(run_dir: &Path, run: u64, findings: Findings) -> Self {
        write(run_dir, run, findings.clone());
        FindingsFile {
            run_dir: run_dir.into(),
            run,
            latest: findings,
            writing: None,
            update_due: Time::default(),
        }
    }

    /// Returns the latest findings, which at first are the inherited ones.
    pub fn get(&self) -> &Findings {
        &self.latest
    }

    /// Writes any change on another thread, if that is due. Never blocks.
    pub fn update(&mut self, now: Time, current: impl FnOnce() -> Findings) {
        let is_idle = self.writing.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && now >= self.update_due {
            self.update_due = now + UPDATE_INTERVAL;
            self.start_write(current());
        }
    }

    /// Writes any change, and waits for that for at most `timeout`.
    pub async fn flush(&mut self, current: Findings, timeout: Duration) {
        let written = async {
            self.finish_write().await;
            self.start_write(current);
            self.finish_write().await;
        };
        let _ = tokio::time::timeout(timeout, written).await;
    }

    fn start_write(&mut self, findings: Findings) {
        if findings == self.latest {
            return;
        }

        self.latest.clone_from(&findings);
        let run_dir = self.run_dir.clone();
        let run = self.run;
        self.writing = Some(spawn_blocking(move || write(&run_dir, run, findings)));
    }

    async fn finish_write(&mut self) {
        if let Some(task) = &mut self.writing {
            let _ = task.await;
        }
        self.writing = None;
    }
}

/// Removes a file that cannot be updated, because the next agent would believe it.
fn write(run_dir: &Path, run: u64, findings: Findings) {
    let file = BootFile::new(run_dir, &FINDINGS, Stored { run, findings });
    if let Err(error) = file.save() {
        let _ = file.remove();
        tracing::warn!("{error}; a restart may lose the last results of the checks");
    }
}
