//! A value beside the config file, which outlasts a reboot.
//!
//! It is written on another thread, so that a slow disk cannot delay lease renewal. The reply to a
//! command waits until the change is on disk.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use onemac_core::time::Time;
use onemac_decisions::agent::Requester;
use onemac_decisions::refusal::{CommandResult, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_blocking};

use super::boot_file::BootFile;
use super::catalog::DurableEntry;
use crate::observe::conditions::LocalFault;
use crate::util::{clock, durable, files};

const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The result of a command, and who is waiting for it.
pub type Reply = (Requester, CommandResult);

/// What a [`DurableFile`] holds.
pub trait Contents:
    Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + 'static
{
    const ENTRY: DurableEntry;

    /// Whether there is nothing to store, so that the file is removed.
    fn is_empty(&self) -> bool;

    /// Whether a command can have caused the change from `before`. Only then do the waiting
    /// replies fail with the write.
    fn can_come_from_command(&self, _before: &Self) -> bool {
        true
    }
}

/// A write of the latest contents that has failed.
struct Failure {
    error: String,
    retry_at: Time,
}

pub struct DurableFile<T> {
    path: PathBuf,
    copy: Option<BootFile<Option<T>>>,
    wanted: T,
    /// The contents of the latest write. Only [`Self::retry_failed_write`] repeats one.
    attempted: T,
    on_disk: T,
    writing: Option<JoinHandle<io::Result<()>>>,
    failure: Option<Failure>,
    /// The replies that wait for the write.
    replies: Vec<(Requester, String)>,
}

impl<T: Contents> DurableFile<T> {
    /// Reads the file that belongs to a config file, and its copy in the run directory.
    pub fn open(config: &Path, run_dir: &Path) -> Self {
        let path = config.with_added_extension(T::ENTRY.extension);
        let stored: Option<T> = files::read(&path);
        if stored.is_none() && path.exists() {
            tracing::warn!(
                "{} is unreadable or damaged, so {} is lost",
                path.display(),
                T::ENTRY.subject
            );
        }

        let on_disk = stored.unwrap_or_default();
        let copy: Option<BootFile<Option<T>>> =
            T::ENTRY.copy.map(|entry| BootFile::open(run_dir, entry));
        let copied = copy.as_ref().and_then(|copy| copy.value.clone());

        DurableFile {
            path,
            copy,
            wanted: copied.unwrap_or_else(|| on_disk.clone()),
            attempted: on_disk.clone(),
            on_disk,
            writing: None,
            failure: None,
            replies: Vec::new(),
        }
    }

    /// Returns the latest contents, which at first are those of an earlier agent.
    pub fn get(&self) -> &T {
        &self.wanted
    }

    /// Begins to store the contents, if they have changed.
    pub fn set(&mut self, contents: T) {
        if !is_same(&contents, &self.wanted) {
            self.wanted = contents;
            self.failure = None;
            self.update_copy();
        }
        self.start_write();
    }

    /// Returns what a reboot would bring back, if the latest contents could not be written.
    pub fn contents_after_failure(&self) -> Option<&T> {
        self.failure.is_some().then_some(&self.on_disk)
    }

    /// Returns the warning for the status, if the latest contents could not be written.
    pub fn fault(&self) -> Option<LocalFault> {
        let failure = self.failure.as_ref()?;
        Some(LocalFault::RecordNotSaved {
            subject: T::ENTRY.subject,
            file: self.path.clone(),
            error: failure.error.clone(),
        })
    }

    /// Repeats a failed write at intervals. Call this regularly.
    pub fn retry_failed_write(&mut self, now: Time) {
        let retry_at = self.failure.as_ref().map(|failure| failure.retry_at);
        let is_due = retry_at.is_some_and(|retry_at| now >= retry_at);
        if is_due && self.writing.is_none() {
            self.attempted.clone_from(&self.on_disk);
            self.start_write();
        }
    }

    /// Returns the reply if it can be sent now. Otherwise [`Self::poll`] returns it later. Call
    /// [`Self::set`] first.
    pub fn hold(&mut self, reply: Reply) -> Option<Reply> {
        let is_writing_change = self.writing.is_some() && self.failure.is_none();
        match reply {
            (to, Ok(message)) if is_writing_change => {
                self.replies.push((to, message));
                None
            }
            reply => Some(reply),
        }
    }

    /// Collects a write that has ended, and returns the replies that are due. Never blocks.
    pub fn poll(&mut self) -> Vec<Reply> {
        let Some(joined) = self.writing.as_mut().and_then(FutureExt::now_or_never) else {
            return Vec::new();
        };
        self.writing = None;

        let mut refusal = None;
        match joined.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(()) => {
                self.on_disk.clone_from(&self.attempted);
                self.failure = None;
            }
            Err(error) if is_same(&self.attempted, &self.wanted) => refusal = self.fail(&error),
            // The write of the newer contents decides.
            Err(_) => {}
        }

        self.start_write();
        if self.writing.is_some() {
            return Vec::new();
        }

        let complete = |(to, message)| match &refusal {
            Some(why) => (to, Err(Refusal::Failed(format!("{message}, but {why}")))),
            None => (to, Ok(message)),
        };
        self.replies.drain(..).map(complete).collect()
    }

    fn update_copy(&mut self) {
        let Some(copy) = &mut self.copy else { return };

        copy.value = Some(self.wanted.clone());
        if let Err(error) = copy.save() {
            tracing::warn!("{error}");
        }
    }

    fn start_write(&mut self) {
        if self.writing.is_some() || is_same(&self.wanted, &self.attempted) {
            return;
        }

        self.attempted.clone_from(&self.wanted);
        if !is_same(&self.wanted, &self.on_disk) {
            let path = self.path.clone();
            let contents = self.wanted.clone();
            self.writing = Some(spawn_blocking(move || write(&path, &contents)));
        }
    }

    /// Notes a failed write, and returns what the waiting operators must be told.
    fn fail(&mut self, error: &io::Error) -> Option<String> {
        let earlier = self.failure.replace(Failure {
            error: error.to_string(),
            retry_at: clock::now() + RETRY_DELAY,
        });
        if earlier.is_some() {
            return None;
        }

        let why = format!(
            "a reboot will undo this, because {} cannot be changed: {error}; fix that and {}",
            self.path.display(),
            T::ENTRY.remedy
        );
        tracing::warn!("{} has changed, but {why}", T::ENTRY.subject);

        let concerns_commands = self.wanted.can_come_from_command(&self.on_disk);
        concerns_commands.then_some(why)
    }
}

fn is_same<T: Contents>(a: &T, b: &T) -> bool {
    a == b || (a.is_empty() && b.is_empty())
}

fn write(path: &Path, contents: &impl Contents) -> io::Result<()> {
    if !contents.is_empty() {
        return durable::replace(path, &serde_json::to_vec(contents)?).map(drop);
    }

    match durable::remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use super::*;
    use crate::storage::restrictions::Bars;

    fn bars(services: &[&str]) -> Bars {
        let json = serde_json::json!({ "cluster": "c", "host": "a", "services": services });
        serde_json::from_value(json).unwrap()
    }

    fn open(dir: &Path) -> DurableFile<Bars> {
        DurableFile::open(&dir.join("cluster.yaml"), &dir.join("run"))
    }

    /// Makes these changes in a row, and returns the reply to a command that follows them.
    async fn reply_after(file: &mut DurableFile<Bars>, changes: &[&[&str]]) -> CommandResult {
        for services in changes {
            file.set(bars(services));
        }
        let reply = (Requester::Operator(1), Ok("done".into()));
        assert!(file.hold(reply).is_none(), "the reply did not wait");

        for _ in 0..10_000 {
            if let Some((_, result)) = file.poll().pop() {
                return result;
            }
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
        panic!("the reply never came");
    }

    #[tokio::test]
    async fn reply_waits_for_the_latest_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.yaml.bars.json");
        let mut file = open(dir.path());

        reply_after(&mut file, &[&["a"], &["b"]]).await.unwrap();
        assert_eq!(files::read(&path), Some(bars(&["b"])));

        reply_after(&mut file, &[&[]]).await.unwrap();
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn failed_write_fails_only_a_reply_that_can_depend_on_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.yaml.bars.json");
        let mut file = open(dir.path());
        reply_after(&mut file, &[&["a"]]).await.unwrap();
        assert_eq!(file.contents_after_failure(), None);

        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        reply_after(&mut file, &[&["a", "b"]]).await.unwrap();
        let refusal = reply_after(&mut file, &[&["b"]]).await.unwrap_err();

        assert!(refusal.to_string().contains("a reboot will undo this"));
        assert_eq!(file.contents_after_failure(), Some(&bars(&["a"])));
        assert_eq!(*open(dir.path()).get(), bars(&["b"]), "the copy");
    }

    #[tokio::test]
    async fn failed_write_is_repeated_after_a_delay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.yaml.bars.json");
        let mut file = open(dir.path());
        let before = clock::now();
        fs::create_dir(&path).unwrap();
        reply_after(&mut file, &[&["a"]]).await.unwrap();
        fs::remove_dir(&path).unwrap();

        file.retry_failed_write(before);
        assert!(file.writing.is_none());

        file.retry_failed_write(clock::now() + RETRY_DELAY);
        let unrelated = (Requester::Operator(2), Ok("done".into()));
        assert!(file.hold(unrelated).is_some(), "a retry has held a reply");
        assert!(file.fault().is_some());

        while file.writing.is_some() {
            tokio::time::sleep(Duration::from_millis(3)).await;
            file.poll();
        }
        assert!(file.fault().is_none());
        assert_eq!(files::read(&path), Some(bars(&["a"])));
    }
}
