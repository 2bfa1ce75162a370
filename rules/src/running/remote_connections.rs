//! Reads the connections on other hosts apart from the rules. Tens of thousands of them take the
//! kernel a large part of a lease to list.

use std::net::IpAddr;

use crate::{
    desired::{REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6},
    model::Family,
    netlink::{Error, Netfilter, keys, read},
};

const SETS: &[&str] = &[REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6];

impl Netfilter {
    /// Makes installations and comparisons take the sets of
    /// [`DesiredState::remote_connections`](crate::DesiredState::remote_connections) to be empty,
    /// without reading them. A ruleset that has no such connections then leaves those in the kernel
    /// alone, unless their table has to be recreated.
    pub fn ignoring_remote_connections(mut self) -> Self {
        self.unread_sets = SETS;
        self
    }

    /// Calls `each` for every client whose connection the kernel knows to be on another host.
    pub fn visit_remote_connections(
        &mut self,
        each: &mut dyn FnMut((IpAddr, u16)),
    ) -> Result<(), Error> {
        let table = self.table_id(Family::Netdev);
        for set in SETS {
            read::each_key(&mut self.socket, table, set, &mut |key| {
                if let Some(client) = keys::client(key) {
                    each(client);
                }
            })?;
        }
        Ok(())
    }
}
