//! Creates, enters and configures network namespaces.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns, unshare};

/// A network namespace.
#[derive(Clone, Debug)]
pub struct Netns {
    path: PathBuf,
    /// Keeps an anonymous namespace alive.
    _held: Option<Arc<File>>,
}

impl Netns {
    /// Creates an anonymous namespace. It is destroyed once this value and the last process and
    /// socket in it no longer exist.
    ///
    /// # Errors
    /// Returns an error if the caller is not root. Tests that need a namespace should then fail,
    /// because a skipped test would look like a pass.
    pub fn new() -> Result<Self> {
        let made = thread::spawn(|| -> Result<File> {
            unshare(CloneFlags::CLONE_NEWNET)
                .context("cannot make a network namespace: run this as root")?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        });
        let held = made.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        let path = format!("/proc/{}/fd/{}", std::process::id(), held.as_raw_fd()).into();
        Ok(Self {
            path,
            _held: Some(Arc::new(held)),
        })
    }

    /// Refers to a namespace that `ip netns` has created or will create. It is not removed on drop.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self {
            path: Path::new("/run/netns").join(name),
            _held: None,
        }
    }

    /// Returns a path for `ip link … netns PATH`, which is valid as long as this process and this
    /// value exist.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Permanently moves the calling thread into this namespace. Sockets that it opens from now on
    /// belong to the namespace, whichever thread uses them, as do any processes and threads that it
    /// starts.
    ///
    /// # Errors
    /// Returns an error if the namespace no longer exists or the caller is not root.
    pub fn enter(&self) -> Result<()> {
        let path = self.path.display();
        let file = File::open(&self.path).with_context(|| format!("no namespace at {path}"))?;
        setns(file, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("could not enter namespace {path}"))
    }

    /// Runs a closure on a new thread inside this namespace and returns its result. A panic in the
    /// closure is propagated.
    ///
    /// # Errors
    /// Returns an error if the namespace cannot be entered or the closure fails.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.enter()?;
                work()
            });
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Sets sysctls in this namespace, using dotted names as for `sysctl -w`.
    ///
    /// # Errors
    /// Returns an error at the first setting that the kernel does not know or rejects.
    pub fn sysctl(&self, settings: &[(&str, &str)]) -> Result<()> {
        // /proc/sys/net shows the namespace of the thread that opens it.
        self.within(|| {
            settings
                .iter()
                .try_for_each(|(name, value)| sysctl(name, value))
        })
    }
}

/// Sets a sysctl in the calling thread's namespace, using its dotted name.
///
/// # Errors
/// Returns an error if the kernel does not know the setting or rejects the value.
pub fn sysctl(name: &str, value: &str) -> Result<()> {
    let path = format!("/proc/sys/{}", name.replace('.', "/"));
    fs::write(&path, value).with_context(|| format!("could not write {value} to {path}"))
}
