//! Reads and edits the maps that receive other hosts' connections and persistent clients.
//!
//! A large map takes long to read or write, so all lifetimes count from the start of the call.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::director_connections::{address, family};
use super::readback::find_map;
use crate::{
    desired::{
        CLOSING, CONNECTIONS4, CONNECTIONS6, Forward, INHERITED4, INHERITED6, MORE_CONNECTIONS4,
        MORE_CONNECTIONS6, connection, connection_key,
    },
    model::{Data, Family},
    netlink::{Error, Netfilter, RawElement, TableId, read},
};

/// Maximum number of edits per transaction. Slices cannot move while one is in progress.
const BATCH_EDITS: usize = 1024;

/// A map whose values are server IDs. There is one for each IP version.
#[derive(Clone, Copy, Debug)]
pub enum SharedMap<'a> {
    /// The inherited connections of direct routing.
    Direct,
    /// The inherited connections of NAT.
    Nat,
    /// The persistent clients of a service.
    Clients(&'a Forward),
}

/// A key of a [`SharedMap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedKey {
    /// The client's and the VIP's end of a connection.
    Connection((IpAddr, u16), (IpAddr, u16)),
    /// The address of a client or of its subnet.
    Client(IpAddr),
}

/// A value of a [`SharedMap`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedValue {
    /// ID of the real server.
    pub server: u32,
    /// Time until the element expires.
    pub left: Duration,
}

/// A change to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedEdit {
    /// The key.
    pub key: SharedKey,
    /// The server of the element to remove, which may have expired.
    pub old: Option<u32>,
    /// The element to add.
    pub new: Option<SharedValue>,
}

impl SharedEdit {
    /// Returns an edit for [`Netfilter::forget_connections`].
    pub fn forgetting(key: SharedKey, server: u32, is_closing: bool) -> Self {
        let stored = if is_closing { server | CLOSING } else { server };
        SharedEdit {
            key,
            old: Some(stored),
            new: None,
        }
    }
}

impl SharedMap<'_> {
    fn family(self) -> Family {
        match self {
            SharedMap::Direct => Family::Netdev,
            SharedMap::Nat => Family::Inet,
            SharedMap::Clients(forward) => family(forward),
        }
    }

    fn name(self, is_ipv6: bool) -> String {
        let [v4, v6] = match self {
            SharedMap::Direct | SharedMap::Nat => [INHERITED4, INHERITED6].map(str::to_owned),
            SharedMap::Clients(forward) => forward.client_maps(),
        };
        if is_ipv6 { v6 } else { v4 }
    }

    fn decode(self, key: &[u8], server: u32) -> Option<SharedKey> {
        if let SharedMap::Clients(_) = self {
            return address(key).map(SharedKey::Client);
        }

        let (connection, _) = connection(key, &server.to_ne_bytes())?;
        Some(SharedKey::Connection(connection.client, connection.at))
    }

    fn encode(self, key: SharedKey) -> Option<Vec<u8>> {
        match (key, self) {
            (SharedKey::Connection(client, at), _) => connection_key(client, at),
            (SharedKey::Client(client), SharedMap::Clients(forward)) => {
                // Single clients from before a change of `netmask` would collide in their subnet.
                let key = forward.client_key(client);
                (address(&key) == Some(client)).then_some(key)
            }
            (SharedKey::Client(_), _) => None,
        }
    }
}

impl Netfilter {
    /// Reads a map. Returns `None` if the rules do not have it.
    pub fn shared_elements(
        &mut self,
        map: SharedMap<'_>,
        is_ipv6: bool,
    ) -> Result<Option<Vec<(SharedKey, SharedValue)>>, Error> {
        let start = Instant::now();
        let table = self.table_id(map.family());
        let sets = read::sets(&mut self.socket, table)?;
        let Some(installed) = find_map(&sets, &map.name(is_ipv6)) else {
            return Ok(None);
        };

        let mut elements = Vec::new();
        for (key, mark) in read::expiring_marks(&mut self.socket, table, &installed.name)? {
            let value = SharedValue {
                server: mark.value,
                left: mark.left_at(start),
            };
            elements.extend(map.decode(&key, mark.value).map(|key| (key, value)));
        }
        Ok(Some(elements))
    }

    /// Edits a map in several transactions. One fails if the map is full, or if a key has a server
    /// that its edit does not expect. The others are still applied.
    pub fn edit_shared(
        &mut self,
        map: SharedMap<'_>,
        is_ipv6: bool,
        edits: &[SharedEdit],
    ) -> Result<(), Error> {
        self.edit_in_batches(self.table_id(map.family()), &map.name(is_ipv6), map, edits)
    }

    /// Removes connections from the maps in which this host's direct routing has stored them.
    pub fn forget_connections(&mut self, is_ipv6: bool, edits: &[SharedEdit]) -> Result<(), Error> {
        let table = self.table_id(Family::Netdev);
        let names = if is_ipv6 {
            [CONNECTIONS6, MORE_CONNECTIONS6]
        } else {
            [CONNECTIONS4, MORE_CONNECTIONS4]
        };

        let [first, second] =
            names.map(|name| self.edit_in_batches(table, name, SharedMap::Direct, edits));
        first.and(second)
    }

    fn edit_in_batches(
        &mut self,
        table: TableId<'_>,
        name: &str,
        map: SharedMap<'_>,
        edits: &[SharedEdit],
    ) -> Result<(), Error> {
        if edits.is_empty() {
            return Ok(());
        }

        let start = Instant::now();
        // Another program's commit can interrupt the listing, which must not fail the edits.
        let sets = read::sets(&mut self.socket, table).unwrap_or_default();
        let name = find_map(&sets, name).map_or(name, |installed| &installed.name);
        let batch_edits = (self.batch_elements() / 2).clamp(1, BATCH_EDITS);

        let mut result = Ok(());
        for batch in edits.chunks(batch_edits) {
            let elapsed = start.elapsed();
            let mut old = Vec::new();
            let mut new = Vec::new();
            for edit in batch {
                let Some(key) = map.encode(edit.key) else {
                    continue;
                };
                if let Some(server) = edit.old {
                    old.push(raw_element(key.clone(), server, None));
                }
                if let Some(value) = edit.new {
                    new.push(raw_element(
                        key,
                        value.server,
                        Some(value.left.saturating_sub(elapsed)),
                    ));
                }
            }

            let what = "store the connections that other hosts have reported";
            result = result.and(self.swap_elements(what, table, name, old, &new));
        }
        result
    }
}

fn raw_element(key: Vec<u8>, server: u32, left: Option<Duration>) -> RawElement {
    // The kernel rounds a timeout down to its tick, and takes zero for no timeout.
    const MIN_LEFT_MS: u64 = 10;
    // Packets extend an element's life, but not its timeout. The kernel refuses a saved ruleset in
    // which an element has more time left than that.
    const AMPLE_TIMEOUT_MS: u64 = 365 * 24 * 3600 * 1000;

    let left_ms = left.map(|left| (left.as_millis() as u64).max(MIN_LEFT_MS));
    RawElement {
        key,
        timeout_ms: left_ms.map(|left_ms| left_ms.max(AMPLE_TIMEOUT_MS)),
        left_ms,
        data: Some(Data::Mark(server)),
        ends_interval: false,
    }
}
