//! Reloads, replaces and rolls back the config file without blocking the event loop.
//!
//! Jobs run one at a time, in order. Another thread does the disk I/O of a job, and the event loop
//! then loads the result and replies. A configuration or secret therefore takes effect only once it
//! is on disk, and a stalled disk delays the reply but not the lease.

use std::collections::VecDeque;
use std::path::Path;

use nix::unistd::geteuid;
use onemac_checks::command_path;
use onemac_config::ClusterConfig;
use onemac_decisions::agent::Requester;
use onemac_decisions::commands::Edit;
use onemac_decisions::refusal::{CommandResult, Refusal};
use tokio::task::{JoinError, JoinSet};

use super::Driver;
use super::activation::Ordered;
use crate::config::secret::Secrets;
use crate::config::{root_commands, setup};
use crate::control::messages::Status;
use crate::control::server::ReplySender;
use crate::kernel::frames::added_vips;
use crate::kernel::service_addresses::{conflicts, interface_index};
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::config::RELOAD_REFUSED;
use crate::storage::applied::{self, Previous};
use crate::util::error::{Failure, Result};
use crate::util::{clock, durable};

/// Maximum number of jobs that wait for the disk.
const MAX_QUEUED: usize = 32;
const QUEUE_FULL: &str =
    "earlier changes to the configuration are still waiting for the disk; nothing was changed";

/// The jobs that have not finished.
#[derive(Default)]
pub struct ConfigJobs {
    /// The first job is the one in progress.
    queue: VecDeque<Job>,
    /// The disk I/O of the first job.
    running: JoinSet<DiskResult>,
    undo: Option<Undo>,
}

enum Job {
    /// `onemac reload`, or SIGHUP if there is nobody to reply to.
    Reload {
        force: bool,
        reply: Option<ReplySender>,
    },
    /// The reload of a file that differs from the configuration with which the agent has resumed.
    ReloadAtStart,
    Edit(Requester, Edit),
}

/// The state before the last `onemac apply`. The backup file cannot serve for a rollback: it dates
/// from an earlier change if the config file already had the new contents, and it may hold edits
/// that were never loaded.
struct Undo {
    /// The command and its retries, which were queued while the disk was slow.
    requesters: Vec<Requester>,
    text: String,
    file: Previous,
    config: ClusterConfig,
}

/// A configuration and a secret that are on disk.
pub struct Files {
    config: ClusterConfig,
    secrets: Secrets,
    warnings: Vec<String>,
}

/// The result of a job's disk I/O.
pub enum DiskResult {
    Read(Result<Files>),
    Replaced(Files, Previous),
    /// A requested rollback has restored the previous file.
    RolledBack,
    /// The edit has failed or is complete, and there is nothing to load.
    Finished(CommandResult),
}

impl ConfigJobs {
    pub(super) fn is_busy(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Waits for the disk I/O in progress. Returns `None` at once if there is none.
    pub(super) async fn next(&mut self) -> Option<std::result::Result<DiskResult, JoinError>> {
        self.running.join_next().await
    }

    /// Returns who has queued a job that stores `text`.
    fn requesters_of(&self, text: &str) -> Vec<Requester> {
        self.queue
            .iter()
            .filter_map(|job| match job {
                Job::Edit(requester, Edit::Replace(queued)) if queued == text => {
                    Some(requester.clone())
                }
                _ => None,
            })
            .collect()
    }

    fn spawn(&mut self, work: impl FnOnce() -> DiskResult + Send + 'static) {
        self.running.spawn_blocking(work);
    }
}

impl Driver {
    /// Reloads the configuration and the secret, and logs the result.
    pub(super) fn reload_and_log(&mut self) {
        self.queue_job(Job::Reload {
            force: false,
            reply: None,
        });
    }

    /// Reloads a file that has changed before this agent started. A refusal raises a warning,
    /// because the start itself has been reported as a success.
    pub fn reload_at_start(&mut self) {
        self.queue_job(Job::ReloadAtStart);
    }

    /// Reloads the configuration and the secret for `onemac reload`.
    pub(super) fn reload(&mut self, force: bool, reply: ReplySender) {
        self.queue_job(Job::Reload {
            force,
            reply: Some(reply),
        });
    }

    /// Edits the config file and loads it.
    pub(super) fn edit(&mut self, requester: Requester, edit: &Edit) {
        // A peer repeats its command until it gets the reply.
        let is_queued = self.requests.config.queue.iter().any(
            |job| matches!(job, Job::Edit(from, queued) if *from == requester && queued == edit),
        );
        if !is_queued {
            self.queue_job(Job::Edit(requester, edit.clone()));
        }
    }

    /// Syncs the files that the agent has started with, because the operator may just have copied
    /// them to this host.
    pub fn sync_config_files(&self) {
        let files = [self.context.file.clone(), self.context.secret_path()];

        // Unlike a blocking task, a detached thread is not waited for when the agent exits.
        let spawned = crate::util::runtime::thread("sync", move || {
            for file in &files {
                if let Some(warning) = sync(file) {
                    tracing::warn!("{warning}");
                }
            }
        });
        if let Err(error) = spawned {
            tracing::warn!("{error}");
        }
    }

    /// Continues the first job after its disk I/O: loads the result, updates what a rollback would
    /// restore, replies, and starts the next job.
    pub(super) fn continue_job(&mut self, result: DiskResult) {
        let result = match (result, self.requests.config.queue.front()) {
            (DiskResult::Read(files), Some(&Job::Reload { force, .. })) => {
                let result = files.and_then(|files| self.load_files(files, force));
                if result.is_ok() {
                    self.requests.config.undo = None;
                }
                result
            }
            (DiskResult::Read(files), Some(Job::ReloadAtStart)) => {
                files.and_then(|files| self.load_files(files, false))
            }
            (
                DiskResult::Replaced(files, previous),
                Some(Job::Edit(requester, Edit::Replace(text))),
            ) => {
                let undo = Undo {
                    requesters: self.requests.config.requesters_of(text),
                    text: text.clone(),
                    file: previous,
                    config: self.agent.configs().loaded().clone(),
                };
                let is_repeated = self.is_repeated(requester, &undo, &files.config);

                // The load is forced, because `admit_text` has already accepted this text.
                match self.load_files(files, true) {
                    // A rollback must still lead to the state before the first attempt.
                    Ok(message) if is_repeated => Ok(message),
                    Ok(message) => {
                        self.requests.config.undo = Some(undo);
                        Ok(message)
                    }
                    Err(why) => {
                        // The job stays in the queue. Once the file has been restored, the error
                        // comes back as `DiskResult::Finished`.
                        self.restore_rejected_file(undo, why);
                        return;
                    }
                }
            }
            (DiskResult::RolledBack, _) => Ok(self.load_previous_config()),
            (DiskResult::Finished(result), _) => result.map_err(Failure::from),
            (DiskResult::Read(_) | DiskResult::Replaced(..), _) => {
                Err(failed!("the request was lost"))
            }
        };

        if let Some(job) = self.requests.config.queue.pop_front() {
            self.finish_job(job, result);
        }
        self.start_job();
    }

    /// Starts restoring the config file, because its new contents could not be loaded.
    fn restore_rejected_file(&mut self, undo: Undo, why: Failure) {
        let file = self.context.file.clone();
        self.requests.config.spawn(move || {
            let refusal = applied::undo(&file, &undo.text, &undo.file, why.to_string());
            DiskResult::Finished(Err(refusal))
        });
    }

    fn queue_job(&mut self, job: Job) {
        if self.requests.config.queue.len() >= MAX_QUEUED {
            self.finish_job(job, Err(Failure::failed(QUEUE_FULL)));
            return;
        }

        self.requests.config.queue.push_back(job);
        self.start_job();
    }

    /// Starts the disk I/O of the first job, unless it is already running.
    fn start_job(&mut self) {
        if !self.requests.config.running.is_empty() {
            return;
        }
        let Some(job) = self.requests.config.queue.front() else {
            return;
        };

        let file = self.context.file.clone();
        let secret = self.context.secret_path();
        match job {
            Job::Reload { reply: None, .. } | Job::ReloadAtStart => {
                let status = self.snapshot().status();
                self.requests
                    .config
                    .spawn(move || DiskResult::Read(read_and_probe(&file, &secret, &status)));
            }
            Job::Reload { .. } => {
                self.requests
                    .config
                    .spawn(move || DiskResult::Read(read(&file, &secret)));
            }
            Job::Edit(_, Edit::Replace(text)) => {
                let text = text.clone();
                let loaded = self.agent.configs().loaded().clone();
                let is_serving = self.agent.status(clock::now()).state.is_serving();
                self.requests.config.spawn(move || {
                    // A returning host needs the cluster's config, or it could not serve at all.
                    if is_serving && let Err(why) = check_scripts_of_text(&file, &text) {
                        return DiskResult::Finished(Err(refused(why)));
                    }
                    replace(&file, &secret, &text, &loaded)
                        .unwrap_or_else(|why| DiskResult::Finished(Err(why)))
                });
            }
            Job::Edit(requester, Edit::Rollback(text)) => {
                let previous = match &self.requests.config.undo {
                    Some(undo) if undo.text == *text => Some(self.admit_rollback(requester, undo)),
                    _ => None,
                };
                let text = text.clone();
                self.requests
                    .config
                    .spawn(move || roll_back(&file, &text, previous));
            }
        }
    }

    /// Returns the file to restore, if the requester may go back to the previous configuration.
    fn admit_rollback(
        &self,
        requester: &Requester,
        undo: &Undo,
    ) -> std::result::Result<Previous, Refusal> {
        let configs = self.agent.configs();

        // The previous configuration may contain a command that was deliberately removed.
        if matches!(requester, Requester::Host(..)) {
            configs
                .admit_from_peer(&undo.config)
                .map_err(Refusal::Failed)?;
        }
        configs.admit(&self.agent, &undo.config, true)?;

        Ok(undo.file.clone())
    }

    /// Returns whether a command repeats the last one, whose rollback must remain possible.
    /// Applying the active configuration once more is a new change, and its rollback has nothing to
    /// undo.
    fn is_repeated(&self, requester: &Requester, new: &Undo, config: &ClusterConfig) -> bool {
        let Some(last) = &self.requests.config.undo else {
            return false;
        };

        let changes_nothing =
            last.text == new.text && new.file == Previous::Same && new.config == *config;
        let is_retry = last.requesters.contains(requester);
        changes_nothing && (is_retry || config != self.agent.configs().active())
    }

    fn load_files(&mut self, files: Files, force: bool) -> Result<String> {
        self.check_new_interfaces(&files.config)?;
        let message = self.load(files.config, files.secrets, force)?;
        self.context.warnings.clear(&RELOAD_REFUSED);

        for warning in &files.warnings {
            tracing::warn!("{warning}");
        }

        let mut reply = files.warnings;
        reply.push(message);
        Ok(reply.join("; "))
    }

    /// Rejects an address on a missing interface, which would make its service unhealthy. An
    /// interface that the active configuration already names may be missing, so that its failure
    /// does not block other changes.
    fn check_new_interfaces(&self, config: &ClusterConfig) -> Result<()> {
        let active = &self.context.config;
        let host = &self.context.host;
        let is_known = |name: &str| {
            let mut entries = active.service_addresses();
            entries.any(|(_, old)| old.interface == name)
        };

        let missing = config.service_addresses().find(|(service, entry)| {
            let is_needed = service.allows_host(&host.name) && !config.is_floating(entry);
            is_needed && !is_known(&entry.interface) && interface_index(&entry.interface).is_none()
        });
        match missing {
            Some((service, entry)) => Err(failed!(
                "there is no interface {} on this host; create it, or correct `addresses` in \
                 service {}",
                entry.interface,
                service.name
            )),
            None => Ok(()),
        }
    }

    fn load_previous_config(&mut self) -> String {
        if let Some(undo) = &self.requests.config.undo {
            let config = undo.config.clone();
            let now = self.now();
            self.agent.reload(now, config);
        }
        "rolled back to the previous configuration".into()
    }

    fn finish_job(&mut self, job: Job, result: Result<String>) {
        match job {
            Job::Reload {
                reply: Some(reply), ..
            } => {
                self.process_outputs();
                self.run_in_order(Ordered::ReloadReply(reply, result));
            }
            Job::Reload { reply: None, .. } => match result {
                Ok(message) => tracing::info!("{message}"),
                Err(why) => tracing::error!("{why}"),
            },
            Job::ReloadAtStart => match result {
                Ok(message) => tracing::info!("{message}"),
                Err(why) => {
                    tracing::error!("{why}");
                    self.context.warnings.raise(LocalFault::ReloadRefused);
                }
            },
            Job::Edit(requester, edit) => self.finish_edit(requester, &edit, result),
        }
    }

    fn finish_edit(&mut self, requester: Requester, edit: &Edit, result: Result<String>) {
        if let (Edit::Replace(text), Err(_)) | (Edit::Rollback(text), Ok(_)) = (edit, &result) {
            self.agent.forget_applied(text);
            self.persist_state();
        }

        let result = result.map_err(|why| match why {
            Failure::Unconfirmed(why) => {
                tracing::error!("{why}");
                Refusal::Unconfirmed(why)
            }
            why => Refusal::Failed(why.to_string()),
        });

        // To a peer, an error means that nothing has changed. It learns of an unknown
        // outcome from its timeout.
        let is_peer = matches!(requester, Requester::Host(..));
        if is_peer && matches!(result, Err(Refusal::Unconfirmed(_))) {
            return;
        }
        self.agent.reply(requester, result);
    }
}

fn read(file: &Path, secret: &Path) -> Result<Files> {
    let config = setup::load_config(file)?;
    let secrets = Secrets::load(secret)?;
    check_addresses(&config)?;

    Ok(Files {
        config,
        secrets,
        warnings: [file, secret].into_iter().filter_map(sync).collect(),
    })
}

/// Reads the files for a reload that no command has checked for address conflicts and for scripts
/// that would be refused.
fn read_and_probe(file: &Path, secret: &Path, status: &Status) -> Result<Files> {
    let mut files = read(file, secret)?;
    check_scripts(&files.config)?;
    let note = added_vips::ensure_unused(status, &files.config)?;
    files.warnings.extend(note);
    Ok(files)
}

fn replace(
    file: &Path,
    secret: &Path,
    text: &str,
    loaded: &ClusterConfig,
) -> std::result::Result<DiskResult, Refusal> {
    let config = setup::load_config_text(file, text).map_err(refused)?;
    let secrets = Secrets::load(secret).map_err(refused)?;
    check_addresses(&config).map_err(refused)?;

    let (previous, mut warnings) = applied::replace(file, text, loaded)?;
    warnings.extend(sync(secret));

    let files = Files {
        config,
        secrets,
        warnings,
    };
    Ok(DiskResult::Replaced(files, previous))
}

fn refused(why: Failure) -> Refusal {
    Refusal::Failed(why.to_string())
}

/// Rejects a configuration with a command that this agent would refuse to run.
fn check_scripts(config: &ClusterConfig) -> Result<()> {
    root_commands::ensure_none_refused(config, geteuid(), &command_path(None))
}

fn check_scripts_of_text(file: &Path, text: &str) -> Result<()> {
    check_scripts(&setup::load_config_text(file, text)?)
}

/// Rejects a configuration that lists one of this host's own addresses in a service's `addresses`.
fn check_addresses(config: &ClusterConfig) -> Result<()> {
    let addresses = Vec::from_iter(config.service_addresses().map(|(_, entry)| entry.address));
    crate::util::runtime::runtime()?.block_on(conflicts::ensure_none_on_this_host(&addresses))
}

/// `previous` is `None` if this agent has not stored `text`, and an error if it must not go back.
fn roll_back(
    file: &Path,
    text: &str,
    previous: Option<std::result::Result<Previous, Refusal>>,
) -> DiskResult {
    match previous {
        Some(Ok(previous)) => match applied::restore(file, text, &previous) {
            Ok(()) => DiskResult::RolledBack,
            Err(why) => DiskResult::Finished(Err(Refusal::Failed(why))),
        },
        Some(Err(why)) => DiskResult::Finished(Err(why)),
        None if applied::contains(file, text) => {
            DiskResult::Finished(Err(Refusal::Failed(format!(
                "{} has the new contents, and the running agent did not write them",
                file.display()
            ))))
        }
        None => DiskResult::Finished(Ok("nothing to roll back".into())),
    }
}

/// Syncs a file that another program has written. Returns a warning if that fails.
fn sync(file: &Path) -> Option<String> {
    let error = durable::sync(file).err()?;
    Some(format!(
        "cannot sync {} to disk, so it may not survive a power cut: {error}",
        file.display()
    ))
}
