//! Updates to installed rules: slice states, connections on other hosts, and the lease.
//!
//! [`crate::desired`] computes which elements differ and interprets those in the kernel, while
//! [`crate::netlink`] writes and reads them. This is the only module that uses both.
//!
//! In normal operation, only set elements and the temporary chains change. When a chain is deleted,
//! the kernel drops any packets that are waiting in an NFQUEUE. Before Linux 6.17, a lookup during
//! a commit can miss an element that is being replaced. That can drop a packet, but never accepts
//! one by mistake.

mod batches;
mod comparison;
#[cfg(test)]
mod container_tests;
mod counters;
mod director_connections;
mod probes;
mod readback;
mod remote_connections;
mod renewal;
mod reset_guard;
mod server_lookup;
mod server_traffic;
mod shared_maps;
mod splitting;

pub use self::comparison::Sighting;
pub use self::counters::PacketCounts;
pub use self::director_connections::{ForwardedConnections, PersistentClient, StoredConnection};
pub use self::probes::ProbeArrivals;
pub use self::readback::ReadBack;
pub use self::renewal::Renewal;
pub use self::reset_guard::ResetGuard;
pub use self::shared_maps::{SharedEdit, SharedKey, SharedMap, SharedValue};
use crate::{
    desired::{self, DesiredState},
    model::{ChainEdit, Family},
    netlink::{Error, Netfilter, read},
};

impl Netfilter {
    /// Updates slice states and the connections on other hosts, renews the lease, and adds or
    /// removes temporary chains, all in one transaction. Only the differences between `from` and
    /// `to` are touched. A change to many thousands of slices is split into several transactions.
    /// All elements of one slice change in the same one.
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
        let mut groups =
            desired::edits(from, to).map_err(|service| Error::ServiceNotInstalled { service })?;
        let common = groups.remove(0);

        // Connections on other hosts do not count towards the limit. However many there are, they
        // must be in place when their slices change.
        let mut transactions = splitting::pack(groups, self.batch_elements());
        transactions[0].splice(..0, common);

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
                    ChainEdit::Add(_) | ChainEdit::Fill(_) => is_first,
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

    /// Whether the table that contains the mask has been removed or replaced. This is the cheapest
    /// check available.
    pub fn rules_missing(&mut self) -> Result<bool, Error> {
        let table = self.table_id(Family::Netdev);
        let comment = read::table_userdata(&mut self.socket, table)?;
        Ok(comment.is_none_or(|comment| comment.is_empty()))
    }
}
