//! Reads the slice states and the lease back from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::renewal;
use crate::{
    desired::{
        CHAINS, CONNECTIONS, EGRESS, HOLDERS, HOSTS, LEASE, Lease, MORE_CONNECTIONS4,
        MORE_CONNECTIONS6, RELAYING_HOSTS, RELAYS, REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6, Route,
        SLICES, STATES, Service, SliceState, Token, kind_and_service,
    },
    model::{Family, MacAddr},
    netlink::{Error, Netfilter, Socket, TableId, keys, read},
};

/// State of the slices and the lease in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// States of all slices that are not foreign, by service name.
    pub services: BTreeMap<String, BTreeMap<u32, SliceState>>,
    /// In relay mode, the routes of the slices, by service name.
    pub routes: BTreeMap<String, BTreeMap<u32, Route>>,
    /// Clients whose connections are on other hosts, as in
    /// [`DesiredState::remote_connections`](crate::DesiredState::remote_connections).
    pub elsewhere: BTreeSet<(IpAddr, u16)>,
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
    /// Whether the table has the maps that the rules use for slices. That of release 0.9.0 does not.
    pub has_state_maps: bool,
}

impl Netfilter {
    /// Reads the state of each slice, the connections on other hosts, and the remaining lease.
    /// Returns `None` if our rules are not installed.
    pub fn read_back(&mut self) -> Result<Option<ReadBack>, Error> {
        let table = self.table_id(Family::Netdev);
        let (found, moment) = self.read_consistent(|socket| read_back(socket, table))?;
        self.commits.mark_known(Some(moment));
        Ok(found)
    }
}

fn read_back(socket: &mut Socket, table: TableId<'_>) -> Result<Option<ReadBack>, Error> {
    if read::table_userdata(socket, table)?.is_none() {
        return Ok(None);
    }

    let sets = read::sets(socket, table)?;
    let mut found = ReadBack {
        services: BTreeMap::new(),
        routes: BTreeMap::new(),
        elsewhere: BTreeSet::new(),
        hosts: BTreeSet::new(),
        relaying: BTreeSet::new(),
        connections: connection_capacity(&sets),
        lease: None,
        token: None,
        has_state_maps: sets
            .iter()
            .any(|set| kind_and_service(&set.name).0 == CHAINS),
    };
    for set in &sets {
        found.read_set(socket, table, &set.name)?;

        let (kind, service) = kind_and_service(&set.name);
        if kind == source_of_states(&sets, service) {
            let states = slices(
                socket,
                table,
                &set.name,
                &Service::catch_all(service, false),
            )?;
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
    /// Adds the state that one set holds, if any.
    fn read_set(
        &mut self,
        socket: &mut Socket,
        table: TableId<'_>,
        set: &str,
    ) -> Result<(), Error> {
        match set {
            REMOTE_CONNECTIONS4 | REMOTE_CONNECTIONS6 => {
                let elements = read::elements(socket, table, set)?;
                let clients = elements.keys().filter_map(|key| keys::client(key));
                self.elsewhere.extend(clients);
            }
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

/// Returns the kind of map from which to read a service's slices. An interrupted upgrade or reload
/// can leave `states` half filled, whereas `chains` arrives with the service's rules.
fn source_of_states(sets: &[read::FoundSet], service: &str) -> &'static str {
    let has_rules = sets
        .iter()
        .any(|set| kind_and_service(&set.name) == (CHAINS, service));
    if has_rules { STATES } else { SLICES }
}

fn connection_capacity(sets: &[read::FoundSet]) -> Option<u32> {
    let overflow = sets
        .iter()
        .find(|set| [MORE_CONNECTIONS4, MORE_CONNECTIONS6].contains(&set.name.as_str()))?;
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

/// Reads all slices of a service that are not foreign, from its map `states` or `slices`.
fn slices(
    socket: &mut Socket,
    table: TableId<'_>,
    map: &str,
    service: &Service,
) -> Result<BTreeMap<u32, SliceState>, Error> {
    let relays = macs(socket, table, &service.relays_map())?;

    let mut slices = BTreeMap::new();
    for (key, element) in read::elements(socket, table, map)? {
        let Some(slice) = number(&key) else {
            continue;
        };

        let relay = relays.get(&slice).copied();
        let state = match (element.data.as_deref().and_then(mac), element.verdict) {
            (Some(code), _) => Service::state_of_code(code, relay),
            (None, Some((_, chain))) => Service::state_of(&chain, relay),
            (None, None) => SliceState::Foreign,
        };
        if state != SliceState::Foreign {
            slices.insert(slice, state);
        }
    }
    Ok(slices)
}
