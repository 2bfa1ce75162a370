//! Installs rulesets in the kernel, updates their set elements, and reads them back. This module
//! does not know what the rules are for.
//!
//! Every change is a single transaction, so a packet sees either all of it or none of it. Only
//! onemac's own tables are ever referenced. All calls block the thread, but only briefly, because
//! they wait for nothing except the kernel's own work. [`Netfilter`] is not `Send`, so give it a
//! dedicated thread.

mod commits;
mod compare;
mod conntrack;
mod conntrack_overflows;
mod difference;
mod error;
mod frames;
mod hook_probe;
pub(crate) mod intervals;
pub(crate) mod keys;
mod object;
pub(crate) mod read;
mod repair;
mod socket;
mod transaction;

use std::net::IpAddr;

use nix::net::if_::if_nametoindex;

pub use self::{
    commits::Commits,
    conntrack::{Connection, Side, TcpState},
    conntrack_overflows::ConntrackOverflows,
    difference::Difference,
    error::Error,
    frames::Renewed,
};
use self::{
    commits::Snapshot,
    frames::Frames,
    repair::ExistingTable,
    transaction::{FinishedTransaction, Transaction},
};
pub(crate) use self::{
    object::{RawElement, TableId},
    socket::Socket,
};
use crate::model::*;

/// All families in which onemac may ever have created a table. [`Netfilter::remove`] removes the
/// tables in each.
const FAMILIES: [Family; 5] = [
    Family::Netdev,
    Family::Inet,
    Family::Arp,
    Family::Ip,
    Family::Ip6,
];

/// Maximum number of attempts at a read that keeps being interrupted by commits from other
/// processes.
const READ_ATTEMPTS: u32 = 10;

/// A connection to nf_tables in the network namespace in which it was opened.
pub struct Netfilter {
    pub(crate) socket: Socket,
    pub(crate) commits: Commits,
    pub(crate) frames: Frames,
    /// Name of our tables.
    table: &'static str,
    /// The sets that count as empty when our tables are read back.
    pub(crate) unread_sets: &'static [&'static str],
}

impl Netfilter {
    /// Opens the socket. This needs no privileges, but making changes does.
    pub fn open() -> Result<Self, Error> {
        Self::open_shared(Commits::default())
    }

    /// Opens an additional connection for another thread. The connections share `commits`, so
    /// neither treats the other's commits as external changes.
    pub fn open_shared(commits: Commits) -> Result<Self, Error> {
        Ok(Self {
            socket: Socket::open()?,
            commits,
            frames: Frames::default(),
            table: TABLE,
            unread_sets: &[],
        })
    }

    /// Uses `table` as the name of our tables instead of [`TABLE`].
    pub fn with_table_name(self, table: &'static str) -> Self {
        Self { table, ..self }
    }

    /// Returns the identifier of our table in the given family.
    pub(crate) fn table_id(&self, family: Family) -> TableId<'static> {
        TableId {
            family,
            table: self.table,
        }
    }

    /// Returns the transaction counter, to be passed to [`open_shared`](Self::open_shared) when
    /// opening another connection.
    pub fn commits(&self) -> Commits {
        self.commits.clone()
    }

    /// Replaces our tables with those in `ruleset`, then reads them back and compares. Any of our
    /// tables that is not in `ruleset` is removed.
    ///
    /// This is a single transaction, so no packet sees an intermediate state. If the tables have
    /// the same structure, objects that are already correct are kept. Only in that case are no
    /// in-flight packets lost. Otherwise each table is deleted and recreated within the
    /// transaction. Running leases are restarted.
    pub fn install(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        self.replace(ruleset)?;
        self.confirm(ruleset)
    }

    /// Reads back a ruleset that was just installed, and returns an error if there is any
    /// difference.
    pub(crate) fn confirm(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        match self.verify(ruleset) {
            Ok(differences) if differences.is_empty() => Ok(()),
            Ok(differences) => Err(Error::VerificationFailed { differences }),
            // The kernel accepted the ruleset. `disturbed` keeps reporting that it has not been
            // verified.
            Err(Error::ConcurrentModification { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Like [`install`](Self::install), but does not read the rules back.
    /// [`needs_verification`](Self::needs_verification) returns true until the ruleset is verified.
    pub fn replace(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        ensure_interfaces_exist(ruleset)?;

        let superfluous = self.existing_tables(Some(ruleset))?;
        let unread_sets = self.unread_sets;
        let found = match self.read_consistent(|socket| read_tables(socket, ruleset, unread_sets)) {
            Ok((found, _)) => found,
            // Tables that cannot be read cannot be repaired, so recreate them.
            Err(Error::ConcurrentModification { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };

        if self.write_tables(ruleset, &superfluous, &found).is_err() {
            // Fall back to recreating the tables if another process has changed them or is
            // changing them now.
            self.write_tables(ruleset, &superfluous, &[])?;
        }
        self.commits.mark_known(None);
        Ok(())
    }

    /// Deletes the `superfluous` tables and writes those of `ruleset`, in one transaction. A table
    /// is repaired if `found` has a compatible one at the same index, and otherwise recreated.
    fn write_tables(
        &mut self,
        ruleset: &Ruleset,
        superfluous: &[TableId<'_>],
        found: &[Option<read::FoundTable>],
    ) -> Result<(), Error> {
        self.commit("install the ruleset", |transaction| {
            for table_id in superfluous {
                transaction.delete(*table_id)?;
            }

            for (index, table) in ruleset.tables.iter().enumerate() {
                match found.get(index) {
                    Some(Some(found)) if found.is_compatible_with(table) => {
                        repair::repair(transaction, table, found)?;
                    }
                    _ => transaction.replace(table)?,
                }
            }
            Ok(())
        })
    }

    /// Updates our tables from one ruleset to another in a single transaction that touches only the
    /// differences. Nothing is read back, so `from` must match the kernel's state. Any relevant
    /// mismatch fails the transaction. Returns false without changing anything if the rulesets are
    /// incompatible, in which case use [`install`](Self::install).
    ///
    /// Sets that are populated by packets, including the lease, are left unchanged.
    pub fn update(&mut self, from: &Ruleset, to: &Ruleset) -> Result<bool, Error> {
        let are_compatible = to.tables.iter().all(|new| {
            let old = from.table(new.family, &new.name);
            old.is_none_or(|old| old.is_compatible_with(new))
        });
        if !are_compatible {
            return Ok(false);
        }

        self.commit("change the rules", |transaction| {
            for old in &from.tables {
                if to.table(old.family, &old.name).is_none() {
                    transaction.delete(TableId::from(old))?;
                }
            }

            for new in &to.tables {
                match from.table(new.family, &new.name) {
                    Some(old) => repair::repair(transaction, new, old)?,
                    None => transaction.replace(new)?,
                }
            }
            Ok(())
        })?;
        Ok(true)
    }

    /// Reads our tables back and compares them with `ruleset`. An empty result means that the
    /// kernel has exactly these rules. Handles, counter values and expired elements are ignored.
    pub fn verify(&mut self, ruleset: &Ruleset) -> Result<Vec<Difference>, Error> {
        for _ in 0..READ_ATTEMPTS {
            let before = self.commits.now(&mut self.socket)?;
            let listing = read_tables(&mut self.socket, ruleset, self.unread_sets);
            let Some(found) = none_if_interrupted(listing)? else {
                continue;
            };

            let mut differences: Vec<_> = self
                .existing_tables(Some(ruleset))?
                .into_iter()
                .map(compare::unexpected_table)
                .collect();
            for (table, found) in ruleset.tables.iter().zip(&found) {
                differences.extend(compare::table(table, found.as_ref())?);
            }

            // Commits by other processes do not normally affect our tables, so one during the read
            // is harmless if everything matched. A difference, however, may have been caused by
            // such a commit.
            if differences.is_empty() || self.generation()? == before.generation {
                self.commits.mark_known(Some(before));
                return Ok(differences);
            }
        }

        Err(Error::ConcurrentModification {
            attempts: READ_ATTEMPTS,
        })
    }

    /// Adds and removes set elements and chains in a single transaction. The transaction fails if
    /// anything to be removed does not exist.
    pub(crate) fn edit(
        &mut self,
        what: &str,
        tables: &[(TableId<'_>, &[Edit])],
        chains: &[(TableId<'_>, ChainEdit)],
    ) -> Result<(), Error> {
        self.commit(what, |transaction| {
            for (table, edit) in chains {
                transaction.edit_chain(*table, edit)?;
            }
            for &(table, edits) in tables {
                for edit in edits {
                    transaction.edit(table, edit)?;
                }
            }
            Ok(())
        })
    }

    /// Creates one table anew, and leaves all others alone.
    pub(crate) fn recreate_table(&mut self, table: &Table) -> Result<(), Error> {
        self.commit("install a table", |transaction| transaction.replace(table))
    }

    /// Adds sets without their elements, in a single transaction.
    pub(crate) fn add_empty_sets(
        &mut self,
        table_id: TableId<'_>,
        sets: &[&Set],
    ) -> Result<(), Error> {
        self.commit("install the ruleset", |transaction| {
            sets.iter()
                .try_for_each(|set| transaction.set(table_id, set))
        })
    }

    /// Removes the `old` elements from a map and adds the `new` ones, in a single transaction. It
    /// fails if a key has other data than expected, but not if an old element has expired.
    pub(crate) fn swap_elements(
        &mut self,
        what: &str,
        table_id: TableId<'_>,
        map: &str,
        mut old: Vec<RawElement>,
        new: &[RawElement],
    ) -> Result<(), Error> {
        self.commit(what, |transaction| {
            // Adding an element first compares its data, and makes sure that it can be removed.
            transaction.add_raw(table_id, map, &old)?;
            for element in &mut old {
                element.data = None;
            }
            transaction.remove_raw(table_id, map, &old)?;

            transaction.add_raw(table_id, map, new)
        })
    }

    /// Returns the tracked TCP connections to `vips` in any state, or those to any address if
    /// `others` is set.
    ///
    /// This reads every conntrack entry in the network namespace, which can be slow if there are
    /// many. It also makes the kernel load conntrack, so call it only on hosts with a tracked
    /// service.
    pub fn connections(&mut self, vips: &[IpAddr], others: bool) -> Result<Vec<Connection>, Error> {
        conntrack::connections(&mut self.socket, vips, others)
    }

    /// Calls `each` for every connection whose destination this host translates, without its age.
    /// Like [`Self::connections`], this makes the kernel load conntrack.
    pub fn visit_dnat_connections(
        &mut self,
        each: &mut dyn FnMut(Connection),
    ) -> Result<(), Error> {
        conntrack::visit_dnat_connections(&mut self.socket, each)
    }

    /// Deletes the conntrack entries of the stale connections to `vips`, so that a server is
    /// selected again for each client's next packet. Returns the other connections, without their
    /// ages. Those that this host has opened from a VIP are never deleted.
    pub fn sweep_connections(
        &mut self,
        vips: &[IpAddr],
        is_stale: &dyn Fn(&Connection) -> bool,
    ) -> Result<Vec<Connection>, Error> {
        conntrack::sweep_connections(&mut self.socket, vips, is_stale)
    }

    /// Deletes the conntrack entries of the connections that `is_selected` accepts, and returns
    /// their number.
    ///
    /// # Errors
    /// Returns an error if the kernel cannot list or delete the entries.
    pub fn delete_connections(
        &mut self,
        vips: &[IpAddr],
        is_selected: &dyn Fn(&Connection) -> bool,
    ) -> Result<usize, Error> {
        conntrack::delete_connections(&mut self.socket, vips, is_selected)
    }

    /// Whether any of our tables exists.
    pub fn exists(&mut self) -> Result<bool, Error> {
        Ok(!self.existing_tables(None)?.is_empty())
    }

    /// Removes our tables in a single transaction. Returns whether there were any.
    pub fn remove(&mut self) -> Result<bool, Error> {
        let existing = self.existing_tables(None)?;
        if existing.is_empty() {
            return Ok(false);
        }

        self.commit("remove the tables", |transaction| {
            for table_id in existing {
                transaction.delete(table_id)?;
            }
            Ok(())
        })?;
        Ok(true)
    }

    /// Returns our tables that exist in the kernel, excluding those in `except`.
    fn existing_tables(
        &mut self,
        except: Option<&Ruleset>,
    ) -> Result<Vec<TableId<'static>>, Error> {
        let mut existing = Vec::new();
        for table_id in FAMILIES.map(|family| self.table_id(family)) {
            let is_wanted = except
                .is_some_and(|ruleset| ruleset.table(table_id.family, table_id.table).is_some());
            if !is_wanted && read::table_userdata(&mut self.socket, table_id)?.is_some() {
                existing.push(table_id);
            }
        }
        Ok(existing)
    }

    /// Returns the number of transactions that have changed the ruleset of this network namespace.
    pub fn generation(&mut self) -> Result<u32, Error> {
        read::generation(&mut self.socket)
    }

    /// Whether another process has committed since our last commit or verification. The commit may
    /// be harmless (a container's firewall) or an `nft flush ruleset`, so the caller should verify
    /// the rules. Costs one small request.
    pub fn needs_verification(&mut self) -> Result<bool, Error> {
        self.commits.has_external_changes(&mut self.socket)
    }

    /// Whether every chain that `ruleset` attaches to an interface is still attached to it. Costs
    /// one listing of the chains.
    ///
    /// Linux 6.1 deletes such a chain when its interface is deleted or leaves the namespace. That is
    /// no transaction, so [`needs_verification`](Self::needs_verification) does not notice it.
    pub fn are_chains_attached(&mut self, ruleset: &Ruleset) -> Result<bool, Error> {
        let Some(table) = ruleset.table(Family::Netdev, self.table) else {
            return Ok(true);
        };

        for _ in 0..READ_ATTEMPTS {
            let listing = read::chains(&mut self.socket, TableId::from(table));
            if let Some(found) = none_if_interrupted(listing)? {
                return Ok(compare::has_base_chains(table, &found));
            }
        }

        Err(Error::ConcurrentModification {
            attempts: READ_ATTEMPTS,
        })
    }

    fn commit(
        &mut self,
        what: &str,
        write: impl FnOnce(&mut Transaction) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut transaction = Transaction::new(self.socket.next_sequence());
        write(&mut transaction)?;
        if transaction.is_empty() {
            return Ok(());
        }

        let finished: FinishedTransaction = transaction.finish();
        self.frames.known_present = 0..0;
        self.commits.commit(|| self.socket.commit(&finished, what))
    }

    /// Reads a consistent snapshot of several objects, and returns it with the point in time at
    /// which it was taken.
    pub(crate) fn read_consistent<T>(
        &mut self,
        mut read: impl FnMut(&mut Socket) -> Result<T, Error>,
    ) -> Result<(T, Snapshot), Error> {
        for _ in 0..READ_ATTEMPTS {
            let before = self.commits.now(&mut self.socket)?;
            if let Some(found) = none_if_interrupted(read(&mut self.socket))?
                && self.generation()? == before.generation
            {
                return Ok((found, before));
            }
        }

        Err(Error::ConcurrentModification {
            attempts: READ_ATTEMPTS,
        })
    }
}

/// Returns `None` if another process committed while the kernel was sending its reply.
pub(crate) fn none_if_interrupted<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Receive { source, .. }) if source.kind() == std::io::ErrorKind::Interrupted => {
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Reads each table of a ruleset from the kernel. Missing tables are returned as `None`.
fn read_tables(
    socket: &mut Socket,
    ruleset: &Ruleset,
    unread_sets: &[&str],
) -> Result<Vec<Option<read::FoundTable>>, Error> {
    ruleset
        .tables
        .iter()
        .map(|table| read::table(socket, TableId::from(table), unread_sets))
        .collect()
}

/// Fails if a chain is to be attached to an interface that does not exist.
fn ensure_interfaces_exist(ruleset: &Ruleset) -> Result<(), Error> {
    let chains = ruleset.tables.iter().flat_map(|table| &table.chains);
    let hooks = chains.filter_map(|chain| chain.hook.as_ref());
    for device in hooks.filter_map(Hook::interface) {
        interface_index(device)?;
    }
    Ok(())
}

fn interface_index(device: &str) -> Result<u32, Error> {
    if_nametoindex(device).map_err(|_| Error::NoInterface {
        device: device.into(),
    })
}

#[cfg(fuzzing)]
pub use conntrack::fuzz::entry as fuzz_conntrack;
