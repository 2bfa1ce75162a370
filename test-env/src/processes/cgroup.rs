//! Temporary cgroups, with version 1 or 2 of the kernel's interface.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::unistd::Pid;

const ROOT: &str = "/sys/fs/cgroup";
/// The period for which a CPU quota is granted. It is short, so that a server's socket buffer
/// covers the pauses.
const CPU_PERIOD: Duration = Duration::from_millis(50);

/// A cgroup with one controller. Dropping it moves its processes out and removes it.
#[derive(Debug)]
pub struct Cgroup {
    path: PathBuf,
    is_v1: bool,
}

impl Cgroup {
    /// Creates a cgroup that is limited to `percent` of one CPU. The kernel's minimum is 2.
    ///
    /// # Errors
    /// Returns an error if CPU cgroups are unavailable or cannot be modified.
    pub fn with_cpu_quota(name: &str, percent: u32) -> Result<Self> {
        let group = Self::create("cpu", name)?;
        let (period, allowed) = (
            CPU_PERIOD.as_micros(),
            (CPU_PERIOD * percent / 100).as_micros(),
        );
        if group.is_v1 {
            group.write("cpu.cfs_period_us", period)?;
            group.write("cpu.cfs_quota_us", allowed)?;
        } else {
            group.write("cpu.max", format!("{allowed} {period}"))?;
        }
        Ok(group)
    }

    /// Creates a cgroup whose processes share `bytes` of memory.
    ///
    /// # Errors
    /// Returns an error if memory cgroups are unavailable or cannot be modified.
    pub fn with_memory_limit(name: &str, bytes: u64) -> Result<Self> {
        let group = Self::create("memory", name)?;
        group.write(
            if group.is_v1 {
                "memory.limit_in_bytes"
            } else {
                "memory.max"
            },
            bytes,
        )?;
        if group.is_v1 {
            // Also charge a process's existing memory to the cgroup, both anonymous pages and
            // mapped files.
            let _ = group.write("memory.move_charge_at_immigrate", 3);
        }
        Ok(group)
    }

    /// Moves a process into the cgroup.
    ///
    /// # Errors
    /// Returns an error if the process does not exist.
    pub fn add(&self, pid: Pid) -> Result<()> {
        self.write("cgroup.procs", pid)
    }

    /// Returns the file to which a process writes its ID to join the cgroup.
    #[must_use]
    pub fn members_file(&self) -> PathBuf {
        self.path.join("cgroup.procs")
    }

    fn create(controller: &str, name: &str) -> Result<Self> {
        let v1_root = Path::new(ROOT).join(controller);
        let is_v1 = v1_root.is_dir();
        if !is_v1 {
            // If the controller cannot be enabled, setting the limit fails.
            let _ = fs::write(
                Path::new(ROOT).join("cgroup.subtree_control"),
                format!("+{controller}"),
            );
        }
        let path = if is_v1 { v1_root } else { ROOT.into() }.join(name);
        fs::create_dir(&path)
            .with_context(|| format!("cannot create the cgroup {}", path.display()))?;
        Ok(Self { path, is_v1 })
    }

    fn write(&self, file: &str, value: impl ToString) -> Result<()> {
        let path = self.path.join(file);
        fs::write(&path, value.to_string())
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for pid in fs::read_to_string(self.members_file())
            .unwrap_or_default()
            .lines()
        {
            // This fails if the process has exited in the meantime.
            let _ = fs::write(self.path.with_file_name("cgroup.procs"), pid);
        }
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}
