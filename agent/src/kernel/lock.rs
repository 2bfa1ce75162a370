//! File locks that keep agents from conflicting with each other.
//!
//! Only one agent may run per instance and network namespace, because two would compete for the
//! same interface and rules. Only one may use a run directory, which several namespaces may share.
//! A third lock serialises changes to the state that all instances on a host share.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::config::instance::names;
use crate::util::error::{Failure, Result};

/// Directory that holds the lock files. Only root can write to its parent, so no other user can
/// create it first.
const DIRECTORY: &str = "/run/onemac-lock";

/// How long to wait for a killed agent's lock to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// A lock that an agent holds while it runs. The kernel releases it when the process exits for any
/// reason. There is one lock file for the instance in its network namespace and one for the run
/// directory.
pub struct Lock {
    #[expect(dead_code, reason = "held, not used")]
    file: File,
    path: PathBuf,
}

impl Drop for Lock {
    /// Removes the lock file, since a host may go through thousands of network namespaces. A
    /// process that has already opened the file detects the removal.
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Lock {
    /// Acquires the instance lock. Fails if another agent holds it.
    pub fn acquire() -> Result<Self> {
        let taken = "another onemac agent is running on this host (in this network namespace); \
                     stop it first, or use --instance NAME to run a second agent on another \
                     interface (`onemac status` shows the agent, with --run-dir if it uses \
                     another run directory)";
        Self::acquire_in(
            Path::new(DIRECTORY),
            &format!("netns-{}{}", namespace()?, names().suffix),
            taken,
        )
    }

    /// Acquires the lock for a brief change to the state that all instances on a host share.
    pub fn acquire_common() -> Result<Self> {
        let taken = "another onemac agent on this host is changing settings that both use";
        Self::acquire_in(
            Path::new(DIRECTORY),
            &format!("common-{}", namespace()?),
            taken,
        )
    }

    /// Acquires the lock for a run directory. Fails if another agent uses the directory.
    pub fn acquire_run_dir(run_dir: &Path) -> Result<Self> {
        let found = fs::metadata(run_dir).map_err(Failure::failed)?;
        let taken = "another onemac agent uses this run directory from another network namespace; \
                     choose a different one with --run-dir";
        Self::acquire_in(
            Path::new(DIRECTORY),
            &format!("run-{}-{}", found.dev(), found.ino()),
            taken,
        )
    }

    fn acquire_in(directory: &Path, name: &str, taken: &str) -> Result<Self> {
        ensure_private_directory(directory)?;

        let path = directory.join(name);
        let mut options = OpenOptions::new();
        options.create(true).write(true).truncate(false).mode(0o600);

        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let file = options.open(&path).map_err(cannot_lock(directory))?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) if Instant::now() < until => {
                    sleep(RELEASE_TIMEOUT / 50);
                    continue;
                }
                Err(TryLockError::WouldBlock) => return Err(Failure::failed(taken)),
                Err(TryLockError::Error(error)) => return Err(cannot_lock(directory)(error)),
            }

            // The previous holder may have removed the file after we opened it.
            let locked = file.metadata().map_err(cannot_lock(directory))?;
            if fs::metadata(&path).is_ok_and(|current| current.ino() == locked.ino()) {
                return Ok(Lock { file, path });
            }
        }
    }
}

/// Creates the directory if it is missing, and fails if another user could write to it.
fn ensure_private_directory(directory: &Path) -> Result<()> {
    match DirBuilder::new().mode(0o700).create(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        outcome => outcome.map_err(cannot_lock(directory))?,
    }

    let metadata = fs::symlink_metadata(directory).map_err(cannot_lock(directory))?;
    let has_trusted_owner = [0, nix::unistd::geteuid().as_raw()].contains(&metadata.uid());
    let is_writable_by_others = metadata.mode() & 0o022 != 0;
    if !metadata.is_dir() || !has_trusted_owner || is_writable_by_others {
        return Err(failed!(
            "{} must be a directory that only root can write to; remove it and start the agent \
             again",
            directory.display()
        ));
    }
    Ok(())
}

fn cannot_lock(directory: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        failed!(
            "cannot take the agent's lock in {}: {error}; run onemac as root",
            directory.display()
        )
    }
}

/// Returns the path of a file that is shared by all instances on a host.
pub fn common_file(name: &str) -> Result<PathBuf> {
    Ok(Path::new(DIRECTORY).join(format!("{name}-{}.json", namespace()?)))
}

/// Returns the inode number of this thread's network namespace. During a kernel feature test, it
/// differs from the process's namespace.
fn namespace() -> Result<u64> {
    Ok(fs::metadata("/proc/thread-self/ns/net")
        .map_err(Failure::failed)?
        .ino())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn lock_is_exclusive_and_rejects_world_writable_directory() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().join("locks");
        let held = Lock::acquire_in(&directory, "it", "another has it").unwrap();
        let refused = Lock::acquire_in(&directory, "it", "another has it")
            .err()
            .unwrap()
            .to_string();
        assert!(refused.contains("another has it"), "{refused}");
        drop(held);
        drop(Lock::acquire_in(&directory, "it", "another has it").unwrap());
        assert_eq!(
            fs::read_dir(&directory).unwrap().count(),
            0,
            "a lock that nobody holds leaves nothing"
        );
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).unwrap();
        let refused = Lock::acquire_in(&directory, "it", "another has it")
            .err()
            .unwrap()
            .to_string();
        assert!(refused.contains("only root"), "{refused}");
    }
}
