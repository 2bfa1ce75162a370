//! Updates to installed rules: slice states, connections on other hosts, and the lease.
//!
//! [`crate::desired`] computes which elements differ and interprets those in the kernel, while
//! [`crate::netlink`] writes and reads them. This is the only module that uses both.

mod batches;
mod comparison;
mod counters;
mod persistence;
mod probes;
mod readback;
mod renewal;
mod server_lookup;
mod server_traffic;
mod shared_maps;

pub use self::comparison::Sighting;
pub use self::counters::PacketCounts;
pub use self::persistence::{ForwardedConnections, PersistentClient, StoredConnection};
pub use self::probes::ProbeArrivals;
pub use self::readback::ReadBack;
pub use self::renewal::Renewal;
pub use self::shared_maps::{SharedEdit, SharedKey, SharedMap, SharedValue};
use crate::{
    desired::{self, DesiredState},
    model::{ChainEdit, Edit, Family},
    netlink::{Error, Netfilter, read},
};

/// Maximum number of changed elements per transaction. If any process is listening for changes,
/// the kernel holds a page for each element until the transaction ends.
const MAX_BATCH_ELEMENTS: usize = 16_384;
/// The same for a move of slices. Each of its transactions makes the kernel validate the maps of
/// all services, so their number must not grow with the services. This is enough to replace 1,024
/// slices in each of 64 services.
const MAX_MOVE_ELEMENTS: usize = 131_072;
/// The machine's memory for each element of a move, so that those pages take at most an eighth of it.
/// A listener in any network namespace causes them, so there is no telling whether one exists.
const MEMORY_PER_MOVE_ELEMENT: u64 = 8 * 4096;
/// Upper bound for the size of a slice's element in a transaction.
const ELEMENT_BYTES: usize = 128;

impl Netfilter {
    /// Updates slice states and the connections on other hosts, renews the lease, and adds or
    /// removes temporary chains, all in one transaction. Only the differences between `from` and
    /// `to` are touched. A change to many thousands of slices is split into several transactions at
    /// service boundaries.
    ///
    /// `from` must match the kernel's state. A slice whose verdict differs from `from` goes
    /// unnoticed, but a missing slice, connection or table fails the whole update. The kernel is
    /// then out of sync with the agent, which should call [`install`](Self::install).
    ///
    /// `from` and `to` must have the same services, because different services need different
    /// tables and therefore a reinstall. All other differences also need a reinstall and are
    /// ignored here.
    ///
    /// The lease in `from` is ignored. If `to` has no lease, the running lease is left alone.
    /// Otherwise the lease in `to` replaces it, even if it ends earlier.
    ///
    /// Each lookup sees either all or none of the transaction, but a packet performs several
    /// lookups. A packet already on its way to the chain of
    /// [`SliceState::Successor`](crate::SliceState::Successor) may find that its connection was
    /// removed from [`DesiredState::remote_connections`] together with that state. To avoid this,
    /// remove the connections in a later update, since nothing else uses them.
    /// [`DesiredState::just_moved`] does the same for a packet on its way to conntrack.
    pub fn change(&mut self, from: &DesiredState, to: &DesiredState) -> Result<(), Error> {
        let edits =
            desired::edits(from, to).map_err(|service| Error::ServiceNotInstalled { service })?;
        let transactions = self.pack_into_transactions(edits);
        let local_client_edits = desired::local::clients::edits(from, to);
        let chain_edits = desired::chain_edits(from, to);

        let netdev = self.table_id(Family::Netdev);
        let inet = self.table_id(Family::Inet);
        for (index, netdev_edits) in transactions.iter().enumerate() {
            let is_first = index == 0;
            let is_last = index == transactions.len() - 1;
            let inet_edits = if is_last {
                local_client_edits.as_slice()
            } else {
                &[]
            };

            // Add chains in the first transaction, before any slice needs them, and remove them in
            // the last.
            let due_chains: Vec<_> = chain_edits
                .iter()
                .filter(|edit| match edit {
                    ChainEdit::Add(_) => is_first,
                    ChainEdit::Remove(_) => is_last,
                })
                .map(|edit| (inet, edit.clone()))
                .collect();

            self.edit(
                "change the slices",
                &[(netdev, netdev_edits), (inet, inet_edits)],
                &due_chains,
            )?;
        }
        Ok(())
    }

    /// Packs the groups from [`desired::edits`] into one or more transactions. No group is split.
    fn pack_into_transactions(&self, groups: Vec<Vec<Edit>>) -> Vec<Vec<Edit>> {
        // Connections on other hosts do not count towards the limit. However many there are, they
        // must change together with their slices.
        let mut groups = groups.into_iter();
        let mut current = groups.next().unwrap_or_default();
        let mut elements = 0;

        let limit = self.move_elements();

        let mut transactions = Vec::new();
        for service_edits in groups {
            let added = count_elements(&service_edits);
            if elements + added > limit {
                transactions.push(std::mem::take(&mut current));
                elements = 0;
            }
            current.extend(service_edits);
            elements += added;
        }

        transactions.push(current);
        transactions
    }

    /// Returns the number of changed elements per transaction of a move.
    fn move_elements(&self) -> usize {
        let memory = nix::sys::sysinfo::sysinfo().map_or(0, |machine| machine.ram_total());
        let affordable = (memory / MEMORY_PER_MOVE_ELEMENT) as usize;
        self.limit_to_send_buffer(affordable.clamp(MAX_BATCH_ELEMENTS, MAX_MOVE_ELEMENTS))
    }

    /// Returns the number of changed elements per transaction.
    fn batch_elements(&self) -> usize {
        self.limit_to_send_buffer(MAX_BATCH_ELEMENTS)
    }

    fn limit_to_send_buffer(&self, elements: usize) -> usize {
        match self.socket.send_limit {
            Some(bytes) => elements.min(bytes / ELEMENT_BYTES),
            None => elements,
        }
    }

    /// Whether the table that contains the mask has been removed or replaced. This is the cheapest
    /// check available.
    pub fn rules_missing(&mut self) -> Result<bool, Error> {
        let table = self.table_id(Family::Netdev);
        let comment = read::table_userdata(&mut self.socket, table)?;
        Ok(comment.is_none_or(|comment| comment.is_empty()))
    }
}

fn count_elements(edits: &[Edit]) -> usize {
    let sizes = edits.iter().map(|edit| edit.out.len() + edit.into.len());
    sizes.sum()
}
