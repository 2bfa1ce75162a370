//! Limits the CPU time of a process with a cgroup, to emulate a small machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::unistd::Pid;

/// The period for which the quota is granted. It is short, so that a server's socket buffer covers the pauses.
const PERIOD: Duration = Duration::from_millis(50);

/// A cgroup with a CPU quota. Dropping it moves the process out and removes the cgroup.
#[derive(Debug)]
pub struct CpuQuota {
    root: &'static Path,
    group: PathBuf,
    pid: Pid,
}

impl CpuQuota {
    /// Limits a process to `percent` of one CPU. The kernel's minimum is 2.
    ///
    /// # Errors
    /// Returns an error if CPU cgroups are unavailable or cannot be modified.
    pub fn apply(name: &str, pid: Pid, percent: u32) -> Result<Self> {
        let v1 = Path::new("/sys/fs/cgroup/cpu");
        let root = if v1.is_dir() { v1 } else { Path::new("/sys/fs/cgroup") };
        let group = root.join(name);
        fs::create_dir(&group).with_context(|| format!("cannot create the cgroup {}", group.display()))?;
        let quota = Self { root, group, pid };
        let (period, allowed) = (PERIOD.as_micros(), (PERIOD * percent / 100).as_micros());
        if v1.is_dir() {
            quota.write("cpu.cfs_period_us", period)?;
            quota.write("cpu.cfs_quota_us", allowed)?;
        } else {
            quota.write("../cgroup.subtree_control", "+cpu")?;
            quota.write("cpu.max", format!("{allowed} {period}"))?;
        }
        quota.write("cgroup.procs", pid)?;
        Ok(quota)
    }

    fn write(&self, file: &str, value: impl ToString) -> Result<()> {
        let path = self.group.join(file);
        fs::write(&path, value.to_string()).with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // This fails if the process has already exited.
        let _ = fs::write(self.root.join("cgroup.procs"), self.pid.to_string());
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("cannot remove {}: {error}", self.group.display());
        }
    }
}
