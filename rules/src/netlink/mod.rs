//! Installs rulesets in the kernel, changes the elements of their sets, and reads them back. Their purpose is not known
//! here.
//!
//! Every change is one transaction: a packet sees all of it or nothing. Only the project's own tables are
//! ever named. Everything here is quick (it never waits for anything but the kernel's own work) and blocks
//! the thread meanwhile; [`Netfilter`] is not `Send`, so give it a thread of its own.

mod commits;
mod compare;
mod conntrack;
mod difference;
mod error;
mod frames;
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
    conntrack::{Connection, Lost, TcpState},
    difference::Difference,
    error::Error,
    frames::Renewed,
};
use self::{
    commits::Moment,
    frames::Frames,
    repair::Present,
    transaction::{Finished, Transaction},
};
pub(crate) use self::{
    object::{Home, RawElement},
    socket::Socket,
};
use crate::model::*;

/// Families of all tables that onemac may ever have made; [`Netfilter::remove`] removes them.
const FAMILIES: [Family; 3] = [Family::Netdev, Family::Inet, Family::Arp];

/// Maximum number of reads, each started over because another program committed meanwhile.
const READ_ATTEMPTS: u32 = 10;

/// The kernel's nf_tables in the network namespace in which it was opened.
pub struct Netfilter {
    pub(crate) socket: Socket,
    pub(crate) commits: Commits,
    pub(crate) frames: Frames,
    /// Name of our tables.
    table: &'static str,
}

impl Netfilter {
    /// Opens the socket. Needs no privilege; the first change does.
    pub fn open() -> Result<Self, Error> {
        Self::beside(Commits::default())
    }

    /// Opens another connection, for another thread: a commit of one is no disturbance for the other.
    pub fn beside(commits: Commits) -> Result<Self, Error> {
        Ok(Self { socket: Socket::open()?, commits, frames: Frames::default(), table: TABLE })
    }

    /// Takes the tables of this name for ours, in place of [`TABLE`].
    pub fn named(self, table: &'static str) -> Self {
        Self { table, ..self }
    }

    /// Our table of a family.
    pub(crate) fn home(&self, family: Family) -> Home<'static> {
        Home { family, table: self.table }
    }

    /// The count of transactions, for a connection [`beside`](Self::beside) this one.
    pub fn commits(&self) -> Commits {
        self.commits.clone()
    }

    /// Replaces our tables by these, then reads them back and compares. A table of ours that is not among them is
    /// removed.
    ///
    /// One transaction: no packet sees anything in between. If the tables are of the same shape, objects that are as
    /// wanted stay; only then no packet is lost that is on its way at that moment. Else each table is deleted and made
    /// anew in that transaction. Running leases start over.
    pub fn install(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        self.replace(ruleset)?;
        self.confirm(ruleset)
    }

    /// Reads a ruleset back that was just installed; any difference is an error.
    pub(crate) fn confirm(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        match self.verify(ruleset) {
            Ok(differences) if differences.is_empty() => Ok(()),
            Ok(differences) => Err(Error::NotAsInstalled { differences }),
            // The kernel has accepted the ruleset; `disturbed` goes on reporting that it was not read back.
            Err(Error::Unsteady { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Like [`install`](Self::install), but reads nothing back: [`disturbed`](Self::disturbed) is true until the
    /// ruleset is verified.
    pub fn replace(&mut self, ruleset: &Ruleset) -> Result<(), Error> {
        let hooks = ruleset.tables.iter().flat_map(|t| &t.chains).filter_map(|c| c.hook.as_ref());
        for device in hooks.filter_map(Hook::device) {
            device_index(device)?;
        }
        let superfluous = self.there(Some(ruleset))?;
        let found = match self.steadily(|socket| read_tables(socket, ruleset)) {
            Ok((found, _)) => found,
            // Tables that cannot be read cannot be repaired, so they are made anew.
            Err(Error::Unsteady { .. }) => ruleset.tables.iter().map(|_| None).collect(),
            Err(error) => return Err(error),
        };
        let mut write = |repair: bool| {
            self.commit("install the ruleset", |transaction| {
                superfluous.iter().try_for_each(|home| transaction.delete(*home))?;
                for (table, found) in ruleset.tables.iter().zip(&found) {
                    match found {
                        Some(found) if repair && found.fits(table) => {
                            repair::repair(transaction, table, found)?;
                        }
                        _ => transaction.replace(table)?,
                    }
                }
                Ok(())
            })
        };
        // If another program has changed the tables, or is changing them now, they are made anew.
        write(true).or_else(|_| write(false))?;
        self.commits.known(None);
        Ok(())
    }

    /// Changes our tables from one ruleset to another, in one transaction that touches only the differences. Nothing is
    /// read back: `from` must be the kernel's state, and a deviation that matters fails the transaction. Returns false,
    /// with nothing done, if one cannot become the other: then use [`install`](Self::install).
    ///
    /// Sets that packets fill are left as they are, the lease among them.
    pub fn turn(&mut self, from: &Ruleset, to: &Ruleset) -> Result<bool, Error> {
        let same = |(from, to): (&Table, &Table)| {
            (from.family, &from.name) == (to.family, &to.name) && from.fits(to)
        };
        if from.tables.len() != to.tables.len() || !from.tables.iter().zip(&to.tables).all(same) {
            return Ok(false);
        }
        self.commit("change the rules", |transaction| {
            from.tables
                .iter()
                .zip(&to.tables)
                .try_for_each(|(from, to)| repair::repair(transaction, to, from))
        })?;
        Ok(true)
    }

    /// Reads our tables back and compares them with the wanted ones: no difference means that the kernel holds exactly
    /// these. Handles, the values of counters, and elements that have expired do not count.
    pub fn verify(&mut self, ruleset: &Ruleset) -> Result<Vec<Difference>, Error> {
        for _ in 0..READ_ATTEMPTS {
            let before = self.commits.now(&mut self.socket)?;
            let Some(found) = uninterrupted(read_tables(&mut self.socket, ruleset))? else { continue };
            let mut differences: Vec<_> =
                self.there(Some(ruleset))?.into_iter().map(compare::superfluous).collect();
            for (table, found) in ruleset.tables.iter().zip(&found) {
                differences.extend(compare::table(table, found.as_ref())?);
            }
            // Other programs' commits do not change our tables. So one during the read does not matter if all was found
            // as wanted; but a difference may be its effect.
            if differences.is_empty() || self.generation()? == before.generation {
                self.commits.known(Some(before));
                return Ok(differences);
            }
        }
        Err(Error::Unsteady { attempts: READ_ATTEMPTS })
    }

    /// Takes elements out of sets of tables and puts others in, and adds or removes chains, all in one transaction, which
    /// fails if one of those that are to go is not there.
    pub(crate) fn edit(
        &mut self,
        what: &str,
        tables: &[(Home<'_>, &[Edit])],
        chains: &[(Home<'_>, ChainEdit)],
    ) -> Result<(), Error> {
        let mut edits = tables.iter().flat_map(|(table, edits)| edits.iter().map(|edit| (*table, edit)));
        self.commit(what, |transaction| {
            chains.iter().try_for_each(|(table, edit)| transaction.edit_chain(*table, edit))?;
            edits.try_for_each(|(table, edit)| transaction.edit(table, edit))
        })
    }

    /// Puts elements in the kernel's form into maps of a table, all in one transaction.
    pub(crate) fn add(
        &mut self,
        what: &str,
        home: Home<'_>,
        elements: &[(&String, Vec<RawElement>)],
    ) -> Result<(), Error> {
        self.commit(what, |transaction| {
            elements.iter().try_for_each(|(map, elements)| transaction.add_raw(home, map, elements))
        })
    }

    /// The TCP connections to these addresses that conntrack knows, in any state; with `others` those to any address.
    ///
    /// All entries of the network namespace are read, which takes some time if there are many. Makes the
    /// kernel load conntrack: only for hosts on which a service is tracked.
    pub fn connections(&mut self, vips: &[IpAddr], others: bool) -> Result<Vec<Connection>, Error> {
        conntrack::connections(&mut self.socket, vips, others)
    }

    /// Deletes the conntrack entries that lead from these addresses to those servers, so that each client gets a server
    /// anew with its next packet; returns the number of entries.
    pub fn let_go(&mut self, vips: &[IpAddr], servers: &[Lost]) -> Result<usize, Error> {
        conntrack::let_go(&mut self.socket, vips, servers)
    }

    /// Whether any of our tables is there.
    pub fn exists(&mut self) -> Result<bool, Error> {
        Ok(!self.there(None)?.is_empty())
    }

    /// Removes our tables, in one transaction; returns whether there were any.
    pub fn remove(&mut self) -> Result<bool, Error> {
        let there = self.there(None)?;
        if there.is_empty() {
            return Ok(false);
        }
        self.commit("remove the tables", |transaction| {
            there.iter().try_for_each(|home| transaction.delete(*home))
        })?;
        Ok(true)
    }

    /// Returns our tables that exist in the kernel, except those of a ruleset.
    fn there(&mut self, except: Option<&Ruleset>) -> Result<Vec<Home<'static>>, Error> {
        let mut there = Vec::new();
        for home in FAMILIES.map(|family| self.home(family)) {
            let is_wanted = except.is_some_and(|ruleset| ruleset.table(home.family, home.table).is_some());
            if !is_wanted && read::table_userdata(&mut self.socket, home)?.is_some() {
                there.push(home);
            }
        }
        Ok(there)
    }

    /// Number of transactions that this network namespace has seen, from all programs.
    pub fn generation(&mut self) -> Result<u32, Error> {
        read::generation(&mut self.socket)
    }

    /// Whether another program has committed since our last commit or verification. That may be harmless (a container's
    /// firewall) or `nft flush ruleset`: verify. One small request.
    pub fn disturbed(&mut self) -> Result<bool, Error> {
        self.commits.disturbed(&mut self.socket)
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
        let finished: Finished = transaction.finish();
        self.frames.stood = 0..0;
        self.commits.commit(|| self.socket.commit(&finished, what))
    }

    /// Reads several objects as of one moment, and returns that moment too.
    pub(crate) fn steadily<T>(
        &mut self,
        mut read: impl FnMut(&mut Socket) -> Result<T, Error>,
    ) -> Result<(T, Moment), Error> {
        for _ in 0..READ_ATTEMPTS {
            let before = self.commits.now(&mut self.socket)?;
            match uninterrupted(read(&mut self.socket))? {
                Some(found) if self.generation()? == before.generation => return Ok((found, before)),
                _ => {}
            }
        }
        Err(Error::Unsteady { attempts: READ_ATTEMPTS })
    }
}

/// Returns `None` if another program committed in the middle of the kernel's answer.
pub(crate) fn uninterrupted<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Receive { source, .. }) if source.kind() == std::io::ErrorKind::Interrupted => Ok(None),
        read => read.map(Some),
    }
}

/// Reads each table of a ruleset from the kernel; `None` for one that is missing.
fn read_tables(socket: &mut Socket, ruleset: &Ruleset) -> Result<Vec<Option<read::Found>>, Error> {
    ruleset.tables.iter().map(|table| read::table(socket, Home::from(table))).collect()
}

fn device_index(device: &str) -> Result<u32, Error> {
    if_nametoindex(device).map_err(|_| Error::NoDevice { device: device.into() })
}
