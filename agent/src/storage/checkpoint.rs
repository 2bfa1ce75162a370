//! The checkpoint file, `life.json` in the run directory. It saves an agent's state for the next
//! agent that starts during the same boot.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_core::node::Checkpoint;
use onemac_core::view::ConfigId;
use onemac_decisions::message::VERSION;
use serde::{Deserialize, Serialize};

use super::boot_file::BootFile;
use super::catalog::CHECKPOINT;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::STATE_NOT_SAVED;
use crate::observe::warnings::Warnings;
use crate::util::clock;

/// Version of the file format. A file that has a different version or cannot be parsed is ignored.
const FORMAT_VERSION: u32 = 1;

/// How long the warning about a slow write stays active.
const SLOW_WARNING_DURATION: Duration = Duration::from_secs(10);

/// Contents of the checkpoint file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileContent {
    form: u32,
    host: String,
    /// The configuration that the kernel was set up for.
    #[serde(rename = "definition")]
    pub config: ConfigId,
    /// The protocol version that the agent used.
    #[serde(rename = "speaks")]
    protocol: u8,
    /// State that lets the core continue the same incarnation, if that is possible.
    #[serde(rename = "memory")]
    pub core: Option<Box<Checkpoint>>,
}

/// The checkpoint file and its desired contents.
#[derive(Debug)]
pub struct CheckpointFile {
    run_dir: PathBuf,
    file: BootFile<FileContent>,
    warnings: Warnings,
    /// Whether the desired contents still have to be written.
    unwritten: bool,
}

impl CheckpointFile {
    /// Creates the handle without writing anything, so the previous agent's checkpoint is
    /// preserved.
    pub fn new(run_dir: &Path, host: &str, config: ConfigId, warnings: Warnings) -> Self {
        let content = FileContent {
            form: FORMAT_VERSION,
            host: host.into(),
            config,
            protocol: VERSION,
            core: None,
        };

        CheckpointFile {
            run_dir: run_dir.into(),
            file: BootFile::new(run_dir, &CHECKPOINT, content),
            warnings,
            unwritten: false,
        }
    }

    /// Returns the previous agent's checkpoint if it matches this boot, host and configuration. If
    /// that agent used a different protocol version, its incarnation cannot be continued, because
    /// the other hosts would see a newer version serving.
    ///
    /// The checkpoint is trusted only if it can be rewritten. Otherwise the previous agent may have
    /// been unable to update it, leaving it older than that agent's last report to the other hosts.
    pub fn take_over(&mut self) -> Option<FileContent> {
        let last = self.read()?;
        self.save(last.core.clone()).then_some(last)
    }

    fn read(&self) -> Option<FileContent> {
        let mut last = load(&self.run_dir)?;
        let ours = &self.file.value;
        let is_ours =
            last.form == FORMAT_VERSION && last.host == ours.host && last.config == ours.config;
        if !is_ours {
            return None;
        }

        if last.protocol != VERSION {
            last.core = None;
        }
        Some(last)
    }

    /// Saves this state for a later agent. Returns whether the write succeeded.
    pub fn save(&mut self, core: Option<Box<Checkpoint>>) -> bool {
        self.file.value.core = core;
        self.write()
    }

    /// Saves this state and warns if that takes longer than a heartbeat. The write is synchronous,
    /// because a later agent must never resume from a checkpoint that is older than the last
    /// report.
    pub fn save_and_warn_if_slow(&mut self, heartbeat: Duration, core: Option<Box<Checkpoint>>) {
        let began = clock::now();
        self.save(core);

        let took = clock::now().since(began);
        if took > heartbeat {
            self.warnings
                .raise_for(SLOW_WARNING_DURATION, LocalFault::RunDirectorySlow { took });
        }
    }

    /// Retries the last write if it failed.
    pub fn retry_write(&mut self) {
        if self.unwritten {
            self.write();
        }
    }

    /// Records that the kernel is now set up for a different configuration.
    pub fn change_config(&mut self, config: ConfigId) {
        self.file.value.config = config;
        self.write();
    }

    /// Writes the file. If that fails, removes it, because an agent that resumed from a stale
    /// checkpoint would contradict later reports.
    fn write(&mut self) -> bool {
        let written = self.file.write();
        self.unwritten = written.is_err();
        let Err(why) = written else {
            self.warnings.clear(&STATE_NOT_SAVED);
            return true;
        };

        let file = self.file.path().to_owned();
        let error = why.to_string();
        let fault = match self.file.remove() {
            Err(removal) if removal.kind() != ErrorKind::NotFound => LocalFault::CheckpointStale {
                file,
                error,
                removal_error: removal.to_string(),
            },
            _ => LocalFault::CheckpointNotSaved { file, error },
        };
        self.warnings.raise(fault);
        false
    }
}

/// Reads what the previous agent has stored, whether or not this one can resume from it.
pub fn load(run_dir: &Path) -> Option<FileContent> {
    BootFile::open(run_dir, &CHECKPOINT).value
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    fn checkpoint(config: ConfigId) -> Box<Checkpoint> {
        Box::new(Checkpoint {
            incarnation: 3,
            seq_limit: 10_000,
            config,
            weight: 1,
            drained: Default::default(),
            members: Default::default(),
            down: Default::default(),
            orphaned: Default::default(),
            orphaned_until: Default::default(),
            no_frame: Default::default(),
            known: Default::default(),
        })
    }

    fn mount(arguments: &[&str], on: &Path) {
        assert!(
            Command::new("mount")
                .args(arguments)
                .arg(on)
                .status()
                .unwrap()
                .success(),
            "{arguments:?}"
        );
    }

    /// A checkpoint older than the last report is worse than none.
    #[test]
    #[ignore = "needs root"]
    fn failed_write_removes_stale_checkpoint_or_warns() {
        // The new mount namespace applies only to this thread and its children.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        mount(&["--make-rprivate"], Path::new("/"));
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        mount(&["-t", "tmpfs", "-o", "size=64k", "tmpfs"], dir);
        let id = ConfigId([1; 16]);
        let warnings = Warnings::default();
        let mut file = CheckpointFile::new(dir, "a", id, warnings.clone());
        let warning_text = || {
            warnings
                .list()
                .into_iter()
                .map(|w| w.what + "; " + &w.advice)
                .collect::<String>()
        };
        assert!(file.save(Some(checkpoint(id))));

        // Fill the disk completely, so that not even a partial file fits.
        let _ = fs::write(dir.join("large"), vec![0; 1 << 20]);
        assert!(!file.save(Some(checkpoint(id))));
        assert_eq!(file.read(), None);
        assert_eq!(
            fs::read_dir(dir).unwrap().count(),
            1,
            "the large file alone"
        );
        assert!(
            warning_text().contains("life.json")
                && warning_text().contains("unable to start again"),
            "{}",
            warning_text()
        );
        fs::remove_file(dir.join("large")).unwrap();
        assert!(file.save(Some(checkpoint(id))));
        assert_eq!(warning_text(), "");

        mount(&["-o", "remount,ro"], dir);
        assert!(!file.save(None));
        let path = dir.join("life.json").display().to_string();
        assert!(
            warning_text().contains(&format!("remove {path} before you start an agent")),
            "{}",
            warning_text()
        );
        // The next agent must not trust a checkpoint that it cannot rewrite.
        let mut next = CheckpointFile::new(dir, "a", id, Warnings::default());
        assert!(next.read().is_some() && next.take_over().is_none());
        mount(&["-o", "remount,rw"], dir);
        file.retry_write();
        assert_eq!(
            (warning_text().as_str(), next.take_over().unwrap().core),
            ("", None)
        );
        assert!(Command::new("umount").arg(dir).status().unwrap().success());
    }

    #[test]
    fn slow_write_raises_temporary_warning() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let id = ConfigId([1; 16]);
        let warnings = Warnings::default();
        let mut file = CheckpointFile::new(dir, "a", id, warnings.clone());
        file.save_and_warn_if_slow(Duration::from_hours(1), Some(checkpoint(id)));
        assert_eq!(warnings.list(), []);
        file.save_and_warn_if_slow(Duration::ZERO, Some(checkpoint(id)));
        warnings.expire(clock::now());
        assert!(
            warnings.list()[0]
                .what
                .contains("a write to the run directory took")
        );
        warnings.expire(clock::now() + SLOW_WARNING_DURATION + Duration::from_secs(1));
        assert_eq!(warnings.list(), []);
    }

    #[test]
    fn checkpoint_requires_same_host_and_config() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let id = ConfigId([1; 16]);
        let new = |host, id| CheckpointFile::new(dir, host, id, Warnings::default());
        let mut file = new("a", id);
        assert_eq!(file.read(), None);
        let checkpoint = checkpoint(id);
        assert!(file.save(Some(checkpoint.clone())));
        assert_eq!(new("a", id).read().unwrap().core, Some(checkpoint));
        file.file.value.protocol += 1;
        assert!(file.write());
        assert_eq!(new("a", id).read().unwrap().core, None);
        assert_eq!(new("b", id).read(), None);
        assert_eq!(new("a", ConfigId([2; 16])).read(), None);
        fs::write(dir.join("life.json"), b"{").unwrap();
        assert_eq!(file.read(), None);
    }
}
