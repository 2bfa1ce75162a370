//! Changes while the rules are installed: slices, connections that live elsewhere, the lease.
//!
//! [`crate::wanted`] knows which elements differ and the meaning of the kernel's; [`crate::netlink`] writes and reads
//! them. This is the one place that uses both.

mod counted;
mod kept;
mod portions;
mod probed;
mod readback;
mod renewal;
mod sent;

pub use self::counted::Counted;
pub use self::kept::{Forwarded, KeptClient};
pub use self::probed::Probed;
pub use self::readback::ReadBack;
pub use self::renewal::Renewal;
use crate::{
    model::{ChainEdit, Family},
    netlink::{Error, Netfilter, read},
    wanted::{self, Wanted},
};

/// Limit of changed elements in one transaction. Other programs wait for each transaction, and the kernel holds a page for each
/// element if any program listens. But each transaction makes it examine the maps of all services, so there must be few.
const AT_ONCE: usize = 16_384;

impl Netfilter {
    /// Changes the states of slices and the connections that live elsewhere, and renews the lease, all in one
    /// transaction, with the chains that exist only at times. Only differences between `from` and `to` are touched. A
    /// change of many thousand slices is several transactions, each for whole services.
    ///
    /// `from` must be the kernel's state: a slice that has another verdict than `from` says is not noticed, but a slice
    /// or connection that is missing, or a table that is not there, fails the whole. Then the kernel is not as the
    /// agent believes, and it should [`install`](Self::install). Both must have the same services: others need other
    /// tables, and so an installation. All other differences need one too: they are ignored here. Without a lease in
    /// `to` the running one is left alone; that of `from` does not matter. A lease in `to` is exactly what runs
    /// afterwards, also if it ends earlier than the one before.
    ///
    /// Each look-up sees the whole transaction or nothing of it, but a packet makes several. A packet that was on its
    /// way to the chain of [`SliceState::Heir`](crate::SliceState::Heir) may find a connection gone from
    /// [`Wanted::elsewhere`] that went with that state. To be free of that, leave the connections until a later change:
    /// nothing else looks at them. [`Wanted::just_moved`] does the same for a packet on its way to conntrack.
    pub fn change(&mut self, from: &Wanted, to: &Wanted) -> Result<(), Error> {
        let edits = wanted::edits(from, to).map_err(|service| Error::OtherServices { service })?;
        // Connections that live elsewhere do not count: however many, they change together with their slices.
        let mut edits = edits.into_iter();
        let (mut transactions, mut open, mut elements) = (Vec::new(), edits.next().unwrap_or_default(), 0);
        for of_service in edits {
            let more: usize = of_service.iter().map(|edit| edit.out.len() + edit.into.len()).sum();
            if elements + more > AT_ONCE {
                transactions.push(std::mem::take(&mut open));
                elements = 0;
            }
            open.extend(of_service);
            elements += more;
        }
        transactions.push(open);
        let programs = wanted::local_clients::edits(from, to);
        let chains = wanted::chain_edits(from, to);
        let (netdev, inet) = (self.home(Family::Netdev), self.home(Family::Inet));
        let last = transactions.len() - 1;
        transactions.iter().enumerate().try_for_each(|(n, edits)| {
            let programs = if n == last { programs.as_slice() } else { &[] };
            // A chain comes with the first slice that needs it, and goes with the last.
            let is_due = |edit: &ChainEdit| n == if matches!(edit, ChainEdit::Add(_)) { 0 } else { last };
            let due: Vec<_> =
                chains.iter().filter(|edit| is_due(edit)).map(|edit| (inet, edit.clone())).collect();
            self.edit("change the slices", &[(netdev, edits), (inet, programs)], &due)
        })
    }

    /// Whether the table with the mask is gone, or replaced by another; the quickest check of all.
    pub fn are_gone(&mut self) -> Result<bool, Error> {
        let home = self.home(Family::Netdev);
        let comment = read::table_userdata(&mut self.socket, home)?;
        Ok(comment.is_none_or(|comment| comment.is_empty()))
    }
}
