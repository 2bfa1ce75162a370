//! Keeps the [`ResetGuard`] installed, and carries it across `onemac restart`.
//!
//! The guard's table ends with its socket, so the next agent gets that socket as its standard
//! input. No other descriptor would do: all others are marked close-on-exec whenever a command
//! starts.
//!
//! There is no guard while no agent runs, as after a crash or in the middle of
//! `systemctl restart onemac`. If the ruleset is flushed then, the host resets the connections that
//! it relays, and those of its own programs to other hosts. The latter can also be reset by a saved
//! ruleset that contains onemac's tables, until the agent has corrected them.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sys::socket::{NetlinkAddr, getsockname};
use onemac_rules::netlink::{Commits, Error};
use onemac_rules::{DesiredState, ResetGuard};
use parking_lot::Mutex;

/// A duplicate of the guard's socket, for the thread that executes the next agent.
static SOCKET: Mutex<Option<OwnedFd>> = Mutex::new(None);

/// The netfilter thread's guard. The host can serve without it, so a failure only removes it until
/// the next [`Self::ensure`].
pub(super) struct Guard {
    commits: Commits,
    installed: Option<ResetGuard>,
    has_warned: bool,
}

impl Guard {
    /// Takes over the previous agent's guard, if it has passed one on.
    pub(super) fn inherit(commits: Commits) -> Self {
        let socket = take_socket_from_stdin();
        let adopt = |socket: OwnedFd| ResetGuard::adopt(socket.as_fd(), commits.clone()).ok();
        let installed = socket.and_then(adopt);

        Guard {
            commits,
            installed,
            has_warned: false,
        }
    }

    /// Installs the guard for the VIPs of `wanted`, whose rules must be in the kernel.
    pub(super) fn ensure(&mut self, wanted: &DesiredState) {
        if self.installed.is_none() {
            match ResetGuard::open(self.commits.clone()) {
                Ok(guard) => self.installed = Some(guard),
                Err(error) => self.fail(&error),
            }
        }
        self.change(|guard| guard.install(wanted));

        let mut socket = SOCKET.lock();
        if let (None, Some(guard)) = (&*socket, &self.installed) {
            *socket = guard.as_fd().try_clone_to_owned().ok();
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        self.installed.is_none()
    }

    /// See [`ResetGuard::hold`].
    pub(super) fn hold(&mut self) {
        self.change(ResetGuard::hold);
    }

    /// See [`ResetGuard::release`].
    pub(super) fn release(&mut self) {
        self.change(ResetGuard::release);
    }

    /// Closes the socket, upon which the kernel deletes the table.
    pub(super) fn remove(&mut self) {
        self.installed = None;
        *SOCKET.lock() = None;
    }

    fn change(&mut self, change: impl FnOnce(&mut ResetGuard) -> Result<(), Error>) {
        if let Some(guard) = &mut self.installed
            && let Err(error) = change(guard)
        {
            self.fail(&error);
        }
    }

    fn fail(&mut self, error: &Error) {
        self.remove();

        if !self.has_warned {
            self.has_warned = true;
            tracing::warn!(
                "{error}; the agent keeps trying, and until it succeeds, `nft flush ruleset` can \
                 reset connections"
            );
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Returns the socket to give to the next agent as its standard input.
pub fn socket_for_next_agent() -> Option<OwnedFd> {
    SOCKET.lock().as_ref()?.try_clone().ok()
}

/// Returns the standard input if it is a netlink socket, and puts `/dev/null` in its place.
pub fn take_socket_from_stdin() -> Option<OwnedFd> {
    let stdin = io::stdin();
    getsockname::<NetlinkAddr>(stdin.as_raw_fd()).ok()?;

    let socket = stdin.as_fd().try_clone_to_owned().ok();
    if let Ok(null) = File::open("/dev/null") {
        let _ = nix::unistd::dup2_stdin(null);
    }
    socket
}
