//! The checkpoint: the state that an agent keeps in the run directory, as `life.json`, for an agent that starts later in this
//! boot.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_core::node::Checkpoint;
use onemac_core::view::DefinitionId;
use serde::{Deserialize, Serialize};

use crate::control::messages::VERSION;
use crate::observe::warnings::Warnings;
use crate::storage::files;
use crate::util::clock;

/// Name of the file.
pub const FILE: &str = "life.json";

/// Version of the file's format. A file with another one, or an unreadable one, is ignored.
const FORM: u32 = 1;

/// Key of the warning that no checkpoint can be written.
const WARNING: &str = "checkpoint";

/// Key of the warning that a write took long, and time for which it stands.
const SLOW: &str = "run directory";
const SLOW_STANDS: Duration = Duration::from_secs(10);

/// Contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileContent {
    form: u32,
    /// Kernel's id of this boot: a later boot makes the file worthless.
    boot: String,
    host: String,
    /// Definition for which the kernel was set up.
    definition: DefinitionId,
    /// Version of the protocol that the agent used.
    speaks: u8,
    /// State by which the core can continue the same incarnation, if possible.
    #[serde(rename = "memory")]
    pub core: Option<Box<Checkpoint>>,
}

/// The file and its wanted contents.
#[derive(Debug)]
pub struct CheckpointFile {
    path: PathBuf,
    content: FileContent,
    warnings: Warnings,
    /// Whether the wanted contents are not written yet.
    unwritten: bool,
}

impl CheckpointFile {
    /// Writes nothing yet; the last agent's checkpoint stays.
    pub fn new(run_dir: &Path, host: &str, definition: DefinitionId, warnings: Warnings) -> Self {
        let (boot, host) = (files::boot(), host.into());
        let content = FileContent { form: FORM, boot, host, definition, speaks: VERSION, core: None };
        CheckpointFile { path: run_dir.join(FILE), content, warnings, unwritten: false }
    }

    /// Returns the last agent's checkpoint, if it belongs to this boot, host and definition. If that agent used another version
    /// of the protocol, its incarnation cannot go on: the others would hear that a newer version serves.
    ///
    /// The checkpoint counts only if it can be written again: the last agent may have failed to, and its file is then older than
    /// its last report to the others.
    pub fn take_over(&mut self) -> Option<FileContent> {
        let last = self.read()?;
        self.keep(last.core.clone()).then_some(last)
    }

    fn read(&self) -> Option<FileContent> {
        let mut last: FileContent = files::read(&self.path)?;
        let FileContent { boot, host, definition, .. } = &self.content;
        let same = (last.form, &last.boot, &last.host, last.definition) == (FORM, boot, host, *definition);
        if last.speaks != VERSION {
            last.core = None;
        }
        same.then_some(last)
    }

    /// Stores this state for a later agent; returns whether it could be written.
    pub fn keep(&mut self, core: Option<Box<Checkpoint>>) -> bool {
        self.content.core = core;
        self.write()
    }

    /// Stores this state, and warns if that took longer than a heartbeat: the agent waits for the run directory, because a later
    /// agent must not continue from a checkpoint older than the last report.
    pub fn keep_within(&mut self, heartbeat: Duration, core: Option<Box<Checkpoint>>) {
        let began = clock::now();
        self.keep(core);
        let took = clock::now().since(began);
        if took > heartbeat {
            let ms = took.as_millis();
            let what = format!(
                "a write to the run directory took {ms} ms; if one takes longer than the lease, this host loses its slices"
            );
            let advice = "put the run directory on a tmpfs such as /run (see --run-dir)";
            self.warnings.raise_for(SLOW, SLOW_STANDS, what, advice);
        }
    }

    /// Repeats a failed write.
    pub fn settle(&mut self) {
        if self.unwritten {
            self.write();
        }
    }

    /// Notes that the kernel is now set up for another definition.
    pub fn change_definition(&mut self, definition: DefinitionId) {
        self.content.definition = definition;
        self.write();
    }

    /// Writes the file, or removes it if that fails: an agent that read an older one would contradict later reports.
    fn write(&mut self) -> bool {
        let written = files::write(&self.path, &self.content);
        self.unwritten = written.is_err();
        let Err(why) = written else {
            self.warnings.clear(WARNING);
            return true;
        };
        let (file, dir) = (self.path.display(), self.path.parent().unwrap_or(&self.path).display());
        let what = format!("cannot write the checkpoint {file}: {why}");
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => self.warnings.raise(
                WARNING,
                format!("{what}; the existing checkpoint is out of date and cannot be removed: {error}"),
                format!("make {dir} writable, and remove {file} before you start an agent"),
            ),
            _ => self.warnings.raise(
                WARNING,
                format!(
                    "{what}; after a restart, the agent will have to rejoin the cluster as a new incarnation"
                ),
                format!("free space in {dir}, which should be on a tmpfs such as /run (see --run-dir)"),
            ),
        }
        false
    }
}

/// Returns the definition for which the last agent set the kernel up.
pub fn definition(run_dir: &Path) -> Option<DefinitionId> {
    Some(files::read::<FileContent>(&run_dir.join(FILE))?.definition)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn checkpoint(definition: DefinitionId) -> Box<Checkpoint> {
        Box::new(Checkpoint {
            incarnation: 3,
            seq_limit: 10_000,
            definition,
            weight: 1,
            drained: Default::default(),
            members: Default::default(),
            gone: Default::default(),
            orphaned: Default::default(),
            orphaned_until: Default::default(),
            no_frame: Default::default(),
            known: Default::default(),
        })
    }

    fn mount(arguments: &[&str], on: &Path) {
        assert!(Command::new("mount").args(arguments).arg(on).status().unwrap().success(), "{arguments:?}");
    }

    /// A checkpoint older than the last report is worse than none.
    #[test]
    #[ignore = "needs root"]
    fn a_checkpoint_that_cannot_be_written_leaves_no_file_or_is_told() {
        // Holds for this thread and its children.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        mount(&["--make-rprivate"], Path::new("/"));
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        mount(&["-t", "tmpfs", "-o", "size=64k", "tmpfs"], dir);
        let id = DefinitionId([1; 16]);
        let warnings = Warnings::default();
        let mut file = CheckpointFile::new(dir, "a", id, warnings.clone());
        let said = || warnings.list().into_iter().map(|w| w.what + "; " + &w.advice).collect::<String>();
        assert!(file.keep(Some(checkpoint(id))));

        // Fills the disk to the last byte, so that not even a part of a file fits.
        let _ = fs::write(dir.join("large"), vec![0; 1 << 20]);
        assert!(!file.keep(Some(checkpoint(id))));
        assert_eq!(file.read(), None);
        assert_eq!(fs::read_dir(dir).unwrap().count(), 1, "the large file alone");
        assert!(said().contains("life.json") && said().contains("as a new incarnation"), "{}", said());
        fs::remove_file(dir.join("large")).unwrap();
        assert!(file.keep(Some(checkpoint(id))));
        assert_eq!(said(), "");

        mount(&["-o", "remount,ro"], dir);
        assert!(!file.keep(None));
        let path = dir.join("life.json").display().to_string();
        assert!(said().contains(&format!("remove {path} before you start an agent")), "{}", said());
        // The next agent distrusts a checkpoint that it cannot replace.
        let mut next = CheckpointFile::new(dir, "a", id, Warnings::default());
        assert!(next.read().is_some() && next.take_over().is_none());
        mount(&["-o", "remount,rw"], dir);
        file.settle();
        assert_eq!((said().as_str(), next.take_over().unwrap().core), ("", None));
        assert!(Command::new("umount").arg(dir).status().unwrap().success());
    }

    #[test]
    fn a_slow_write_is_told_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let id = DefinitionId([1; 16]);
        let warnings = Warnings::default();
        let mut file = CheckpointFile::new(dir, "a", id, warnings.clone());
        file.keep_within(Duration::from_secs(3600), Some(checkpoint(id)));
        assert_eq!(warnings.list(), []);
        file.keep_within(Duration::ZERO, Some(checkpoint(id)));
        warnings.expire(clock::now());
        assert!(warnings.list()[0].what.contains("a write to the run directory took"));
        warnings.expire(clock::now() + SLOW_STANDS + Duration::from_secs(1));
        assert_eq!(warnings.list(), []);
    }

    #[test]
    fn a_checkpoint_is_read_by_the_same_host_and_definition_only() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let id = DefinitionId([1; 16]);
        let new = |host, id| CheckpointFile::new(dir, host, id, Warnings::default());
        let mut file = new("a", id);
        assert_eq!(file.read(), None);
        let checkpoint = checkpoint(id);
        assert!(file.keep(Some(checkpoint.clone())));
        assert_eq!(new("a", id).read().unwrap().core, Some(checkpoint));
        file.content.speaks += 1;
        assert!(file.write());
        assert_eq!(new("a", id).read().unwrap().core, None);
        assert_eq!(new("b", id).read(), None);
        assert_eq!(new("a", DefinitionId([2; 16])).read(), None);
        fs::write(dir.join("life.json"), b"{").unwrap();
        assert_eq!(file.read(), None);
    }
}
