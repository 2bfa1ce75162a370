//! Removes a lab no matter how the run ends, whether normally or through a panic, Ctrl-C or
//! SIGKILL.
//!
//! A small shell script waits on a pipe from this process. The kernel closes the pipe whenever this
//! process exits, and the script then removes the lab's processes, namespaces and directory.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Once;

use anyhow::{Context, Result};
use onemac_testkit::command;

const REMOVE: &str = include_str!("remove.sh");

/// The cleanup shell of one lab.
#[derive(Debug)]
pub(crate) struct Janitor {
    child: Child,
}

impl Janitor {
    /// Starts the cleanup shell. Call this before creating the first namespace.
    ///
    /// Pass `lock` if another run could use the same prefix. It is held until cleanup has finished,
    /// so that the shell never removes a later run's lab with the same name.
    pub(crate) fn spawn(prefix: &str, dir: &Path, lock: Option<File>) -> Result<Self> {
        let child = Command::new("sh")
            .args(["-c", REMOVE, "onemac-lab-janitor", prefix])
            .arg(dir)
            .arg("wait")
            .process_group(0)
            .stdin(Stdio::piped())
            // The shell prints nothing. Passing the lock as stdout just makes the shell inherit it.
            .stdout(lock.map_or_else(Stdio::null, Stdio::from))
            .stderr(Stdio::null())
            .spawn()
            .context("could not start sh, which is to clean up after the lab")?;
        Ok(Self { child })
    }

    /// Cancels the cleanup, so that the lab keeps running after this process exits.
    pub(crate) fn disarm(&mut self) -> Result<()> {
        let mut input = self
            .child
            .stdin
            .take()
            .context("the janitor was dismissed before")?;
        input.write_all(b"keep\n")?;
        drop(input);
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // If the shell has died, nothing more can be done here. The next run will remove the
        // leftovers.
        let _ = self.child.wait();
    }
}

/// Locks a prefix so that no other run can use it. The empty lock file is left behind afterwards.
///
/// # Errors
/// Returns an error if another run holds the lock.
pub(crate) fn lock(prefix: &str) -> Result<File> {
    let path = directory(prefix).with_extension("lock");
    let file = File::create(&path).with_context(|| format!("could not make {}", path.display()))?;
    file.try_lock()
        .with_context(|| format!("another lab named {prefix} is running or being removed"))?;
    Ok(file)
}

/// Removes every namespace whose name starts with `prefix`, the processes in them, and the lab's
/// directory.
///
/// # Errors
/// Returns an error if the shell cannot be started.
pub fn remove(prefix: &str) -> Result<()> {
    let dir = directory(prefix);
    command::run_command(
        Command::new("sh")
            .args(["-c", REMOVE, "onemac-lab-remove", prefix])
            .arg(dir),
    )
    .map(drop)
}

/// Returns the directory of the lab with the given prefix.
pub(crate) fn directory(prefix: &str) -> PathBuf {
    std::env::temp_dir().join(format!("onemac-lab-{}", prefix.trim_end_matches('-')))
}

/// Removes labs left behind by processes that no longer exist. This runs once per process. Labs
/// that were kept on purpose have no process ID in their prefix and are not touched.
pub(crate) fn sweep() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for prefix in dead_prefixes() {
            // Failing to remove a leftover lab is harmless, because names are unique to each run.
            let _ = remove(&prefix);
        }
    });
}

fn dead_prefixes() -> Vec<String> {
    let namespaces = names_in(Path::new("/run/netns"));
    let directories = names_in(&std::env::temp_dir());
    let mut prefixes: Vec<String> = namespaces
        .iter()
        .map(String::as_str)
        .chain(
            directories
                .iter()
                .filter_map(|name| name.strip_prefix("onemac-lab-")),
        )
        .filter_map(numbered_prefix)
        .filter(|(pid, _)| !Path::new(&format!("/proc/{pid}")).exists())
        .map(|(_, prefix)| prefix)
        .collect();
    prefixes.sort();
    prefixes.dedup();
    prefixes
}

fn names_in(dir: &Path) -> Vec<String> {
    fs::read_dir(dir)
        .map(|entries| {
            entries
                .flatten()
                .filter_map(|entry| entry.file_name().into_string().ok())
                .collect()
        })
        .unwrap_or_default()
}

/// Parses a name such as `om<pid>-<n>-h1` into the process ID and the prefix `om<pid>-<n>-`.
fn numbered_prefix(name: &str) -> Option<(u32, String)> {
    let mut parts = name.strip_prefix("om")?.splitn(3, '-');
    let pid: u32 = parts.next()?.parse().ok()?;
    let number: u32 = parts.next()?.parse().ok()?;
    Some((pid, format!("om{pid}-{number}-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_numbered_lab_names() {
        assert_eq!(
            numbered_prefix("om12-3-h1"),
            Some((12, "om12-3-".to_owned()))
        );
        assert_eq!(numbered_prefix("om12-3"), Some((12, "om12-3-".to_owned())));
        for other in ["om-demo-h1", "omega", "om12", "om12-x-h1", "web12-3-h1"] {
            assert_eq!(numbered_prefix(other), None, "{other}");
        }
    }
}
