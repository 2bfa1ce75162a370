//! Reads the slice states and the lease back from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::renewal;
use crate::{
    desired::{
        EGRESS, HOLDERS, HOSTS, LEASE, Lease, RELAYING_HOSTS, RELAYS, REMOTE_CONNECTIONS4,
        REMOTE_CONNECTIONS6, Route, SLICES, Service, SliceState, Token, kind_and_service,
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
    /// The lease, with its remaining time according to the kernel and its wall-clock deadline.
    pub lease: Option<Lease>,
    /// The token that the rules use to recognise renewal frames.
    pub token: Option<Token>,
}

impl Netfilter {
    /// Reads the state of each slice, the connections on other hosts, and the remaining lease.
    /// Returns `None` if our rules are not installed.
    pub fn read_back(&mut self) -> Result<Option<ReadBack>, Error> {
        let home = self.table_id(Family::Netdev);
        let (found, moment) = self.read_consistent(|socket| read_back(socket, home))?;
        self.commits.mark_known(Some(moment));
        Ok(found)
    }
}

fn read_back(socket: &mut Socket, home: TableId<'_>) -> Result<Option<ReadBack>, Error> {
    if read::table_userdata(socket, home)?.is_none() {
        return Ok(None);
    }
    let sets = read::sets(socket, home)?;
    let (mut services, mut elsewhere) = (BTreeMap::new(), BTreeSet::new());
    let (mut hosts, mut relaying) = (BTreeSet::new(), BTreeSet::new());
    let mut routes: BTreeMap<String, BTreeMap<u32, Route>> = BTreeMap::new();
    for set in &sets {
        if [REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6].contains(&set.name.as_str()) {
            let clients = read::elements(socket, home, &set.name)?;
            elsewhere.extend(clients.keys().filter_map(|key| keys::client(key)));
        }
        for (name, macs) in [(HOSTS, &mut hosts), (RELAYING_HOSTS, &mut relaying)] {
            if set.name == name {
                let found = read::elements(socket, home, name)?;
                macs.extend(
                    found
                        .keys()
                        .filter_map(|key| Some(MacAddr(key.as_slice().try_into().ok()?))),
                );
            }
        }
        let (kind, name) = kind_and_service(&set.name);
        if kind == RELAYS || HOLDERS.contains(&kind) {
            for (slice, mac) in macs(socket, home, &set.name)? {
                let route = routes
                    .entry(name.to_owned())
                    .or_default()
                    .entry(slice)
                    .or_default();
                route.holders.push(mac);
                route.owner = route.owner.or((kind == RELAYS).then_some(mac));
            }
        }
        if kind == SLICES {
            services.insert(
                name.to_owned(),
                slices(socket, home, &Service::catch_all(name, false))?,
            );
        }
    }
    let lease = renewal::remaining_lease(&sets, &read::remaining_timeouts(socket, home, LEASE)?);
    // The token is the only 8-byte comparison in that chain.
    let token = read::first_cmp_constant(socket, home, EGRESS)?.map(Token::new);
    Ok(Some(ReadBack {
        services,
        routes,
        elsewhere,
        hosts,
        relaying,
        lease,
        token,
    }))
}

fn number(key: &[u8]) -> Option<u32> {
    key.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

/// Reads a map from slices to MAC addresses.
fn macs(
    socket: &mut Socket,
    home: TableId<'_>,
    map: &str,
) -> Result<BTreeMap<u32, MacAddr>, Error> {
    let elements = read::elements(socket, home, map)?;
    let all = elements.iter();
    Ok(all
        .filter_map(|(key, e)| Some((number(key)?, MacAddr(e.data.as_deref()?.try_into().ok()?))))
        .collect())
}

/// Reads all slices of a service that are not foreign.
fn slices(
    socket: &mut Socket,
    home: TableId<'_>,
    service: &Service,
) -> Result<BTreeMap<u32, SliceState>, Error> {
    let relays = macs(socket, home, &service.relays_map())?;
    let mut slices = BTreeMap::new();
    for (key, element) in read::elements(socket, home, &service.slices_map())? {
        let (Some(n), Some((_, chain))) = (number(&key), element.verdict) else {
            continue;
        };
        match Service::state_of(&chain, relays.get(&n).copied()) {
            SliceState::Foreign => {}
            state => drop(slices.insert(n, state)),
        }
    }
    Ok(slices)
}
