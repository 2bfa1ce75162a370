//! Installs the reset guard, through a socket of its own.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use crate::{
    desired::{DesiredState, reset_guard},
    model::{Edit, Table},
    netlink::{Commits, Error, Netfilter, TableId},
};

/// How long a packet that has arrived without our rules may take to cause its reset. That takes
/// microseconds, unless the CPU is taken away in between.
const IN_FLIGHT: Duration = Duration::from_millis(100);

/// A table that `nft flush ruleset` skips, and that drops the VIPs' resets for unknown connections
/// while the other tables are missing. The kernel deletes it when its socket is closed.
pub struct ResetGuard {
    connection: Netfilter,
    installed: Option<Table>,
}

impl ResetGuard {
    /// Opens a socket, but installs nothing yet.
    pub fn open(commits: Commits) -> Result<Self, Error> {
        Ok(Self {
            connection: Netfilter::open_shared(commits)?,
            installed: None,
        })
    }

    /// Continues with the socket, and so with the table, of an earlier guard.
    pub fn adopt(socket: BorrowedFd<'_>, commits: Commits) -> Result<Self, Error> {
        let guard = Self::open(commits)?;
        guard.connection.socket.replace_with(socket)?;
        Ok(guard)
    }

    /// Creates or updates the table. The other tables must have these VIPs already. It costs no
    /// request if they have not changed.
    pub fn install(&mut self, wanted: &DesiredState) -> Result<(), Error> {
        let table = reset_guard::table(wanted);
        if self.installed.as_ref() == Some(&table) {
            return Ok(());
        }

        self.connection.recreate_table(&table)?;
        self.installed = Some(table);
        Ok(())
    }

    /// Keeps the guard dropping resets although the other tables return, until [`Self::release`].
    pub fn hold(&mut self) -> Result<(), Error> {
        self.edit(reset_guard::hold(None))
    }

    /// Lets resets pass again, once the packets that have missed the other tables are gone.
    pub fn release(&mut self) -> Result<(), Error> {
        self.edit(reset_guard::hold(Some(IN_FLIGHT)))
    }

    fn edit(&mut self, edit: Edit) -> Result<(), Error> {
        let Some(table) = &self.installed else {
            return Ok(());
        };
        let edits = [(TableId::from(table), &[edit][..])];
        self.connection.edit("change the reset guard", &edits, &[])
    }
}

impl AsFd for ResetGuard {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.connection.socket.fd()
    }
}
