//! Reads the slice states and the lease back from the kernel.

use std::collections::{BTreeMap, BTreeSet};

use super::renewal;
use crate::{
    desired::{
        CHAINS, CONNECTIONS, EGRESS, HOLDERS, HOSTS, INHERITED4, INHERITED6, LEASE, Lease,
        MORE_CONNECTIONS4, MORE_CONNECTIONS6, RELAYING_HOSTS, RELAYS, Route, Service, SliceState,
        Token, former_name, kind_and_service,
    },
    model::{Family, MacAddr, Ruleset},
    netlink::{Error, Netfilter, Socket, TableId, read},
};

/// State of the slices and the lease in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// States of all slices that are not foreign, by service name.
    pub services: BTreeMap<String, BTreeMap<u32, SliceState>>,
    /// In relay mode, the routes of the slices, by service name.
    pub routes: BTreeMap<String, BTreeMap<u32, Route>>,
    /// The hosts whose delivery probes are let through.
    pub hosts: BTreeSet<MacAddr>,
    /// The hosts that relay misdirected packets.
    pub relaying: BTreeSet<MacAddr>,
    /// The capacity of the connection maps, as in
    /// [`DesiredState::connections`](crate::DesiredState::connections), if there are any.
    pub connections: Option<u32>,
    /// The lease, with its remaining time according to the kernel and its wall-clock deadline.
    pub lease: Option<Lease>,
    /// The token that the rules use to recognise renewal frames.
    pub token: Option<Token>,
    /// The names of the sets and maps in the netdev table.
    set_names: BTreeSet<String>,
}

impl Netfilter {
    /// Reads the state of each slice and the remaining lease. Returns `None` if our rules are not
    /// installed.
    pub fn read_back(&mut self) -> Result<Option<ReadBack>, Error> {
        let table = self.table_id(Family::Netdev);
        let (found, moment) = self.read_consistent(|socket| read_back(socket, table))?;
        self.commits.mark_known(Some(moment));
        Ok(found)
    }

    /// Whether the installed connection maps are those of release 0.11.0
    /// ([`DesiredState::has_former_maps`](crate::DesiredState::has_former_maps)).
    pub fn has_former_maps(&mut self) -> Result<bool, Error> {
        // A table that has any connection map has one of these.
        let names = [INHERITED4, INHERITED6].map(former_name);
        let tables = [Family::Netdev, Family::Inet].map(|family| self.table_id(family));

        let (has_them, _) = self.read_consistent(|socket| {
            let mut sets = Vec::new();
            for table in tables {
                if read::table_userdata(socket, table)?.is_some() {
                    sets.extend(read::sets(socket, table)?);
                }
            }
            Ok(sets.iter().any(|set| names.contains(&set.name.as_str())))
        })?;
        Ok(has_them)
    }
}

/// Finds a map by its name, or by the one that it had in release 0.11.0.
pub(super) fn find_map<'a>(sets: &'a [read::FoundSet], name: &str) -> Option<&'a read::FoundSet> {
    sets.iter()
        .find(|set| set.name == name || set.name == former_name(name))
}

fn read_back(socket: &mut Socket, table: TableId<'_>) -> Result<Option<ReadBack>, Error> {
    if read::table_userdata(socket, table)?.is_none() {
        return Ok(None);
    }

    let sets = read::sets(socket, table)?;
    let mut found = ReadBack {
        services: BTreeMap::new(),
        routes: BTreeMap::new(),
        hosts: BTreeSet::new(),
        relaying: BTreeSet::new(),
        connections: connection_capacity(&sets),
        lease: None,
        token: None,
        set_names: sets.iter().map(|set| set.name.clone()).collect(),
    };
    for set in &sets {
        found.read_set(socket, table, &set.name)?;

        // An interrupted reload can leave `states` half filled, whereas `chains` arrives with the
        // service's rules.
        if let (CHAINS, service) = kind_and_service(&set.name) {
            let states = slices(socket, table, &Service::catch_all(service, false))?;
            found.services.insert(service.to_owned(), states);
        }
    }

    let quanta = read::remaining_timeouts(socket, table, LEASE)?;
    found.lease = renewal::remaining_lease(&sets, &quanta);

    // The token is the only 8-byte comparison in that chain.
    found.token = read::first_cmp_constant(socket, table, EGRESS)?.map(Token::new);
    Ok(Some(found))
}

impl ReadBack {
    /// Whether the netdev table has the same sets as in `ruleset`, going by their names. If not, a
    /// comparison is certain to find a difference.
    pub fn has_sets_of(&self, ruleset: &Ruleset) -> bool {
        let tables = ruleset.tables.iter();
        let netdev = tables.filter(|table| table.family == Family::Netdev);
        let wanted: BTreeSet<&String> = netdev
            .flat_map(|table| &table.sets)
            .map(|set| &set.name)
            .collect();
        self.set_names.iter().eq(wanted)
    }

    /// Adds the state that one set holds, if any.
    fn read_set(
        &mut self,
        socket: &mut Socket,
        table: TableId<'_>,
        set: &str,
    ) -> Result<(), Error> {
        match set {
            HOSTS => self.hosts.extend(mac_set(socket, table, set)?),
            RELAYING_HOSTS => self.relaying.extend(mac_set(socket, table, set)?),
            _ => {}
        }

        let (kind, service) = kind_and_service(set);
        if kind == RELAYS || HOLDERS.contains(&kind) {
            for (slice, mac) in macs(socket, table, set)? {
                let routes = self.routes.entry(service.to_owned()).or_default();
                let route = routes.entry(slice).or_default();
                route.holders.push(mac);
                if kind == RELAYS {
                    route.owner.get_or_insert(mac);
                }
            }
        }
        Ok(())
    }
}

fn connection_capacity(sets: &[read::FoundSet]) -> Option<u32> {
    let overflow =
        find_map(sets, MORE_CONNECTIONS4).or_else(|| find_map(sets, MORE_CONNECTIONS6))?;
    overflow.size?.checked_add(CONNECTIONS)
}

/// Reads a set of MAC addresses.
fn mac_set(socket: &mut Socket, table: TableId<'_>, set: &str) -> Result<Vec<MacAddr>, Error> {
    let elements = read::elements(socket, table, set)?;
    Ok(elements.keys().filter_map(|key| mac(key)).collect())
}

fn mac(bytes: &[u8]) -> Option<MacAddr> {
    bytes.try_into().ok().map(MacAddr)
}

fn number(key: &[u8]) -> Option<u32> {
    key.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

/// Reads a map from slices to MAC addresses.
fn macs(
    socket: &mut Socket,
    table: TableId<'_>,
    map: &str,
) -> Result<BTreeMap<u32, MacAddr>, Error> {
    let elements = read::elements(socket, table, map)?;
    let entries = elements.iter().filter_map(|(key, element)| {
        let slice = number(key)?;
        let host = mac(element.data.as_deref()?)?;
        Some((slice, host))
    });
    Ok(entries.collect())
}

/// Reads all slices of a service that are not foreign.
fn slices(
    socket: &mut Socket,
    table: TableId<'_>,
    service: &Service,
) -> Result<BTreeMap<u32, SliceState>, Error> {
    let relays = macs(socket, table, &service.relays_map())?;

    let mut slices = BTreeMap::new();
    for (slice, code) in macs(socket, table, &service.states_map())? {
        let state = Service::state_of_code(code, relays.get(&slice).copied());
        if state != SliceState::Foreign {
            slices.insert(slice, state);
        }
    }
    Ok(slices)
}
