//! Reads the slice states and the lease back from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::renewal;
use crate::{
    desired::{
        EGRESS, HOSTS, LEASE, Lease, REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6, SLICES, Service, SliceState,
        Token, kind_and_service,
    },
    model::{Family, MacAddr},
    netlink::{Error, Netfilter, Socket, TableId, keys, read},
};

/// State of the slices and the lease in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBack {
    /// States of all slices that are not foreign, by service name.
    pub services: BTreeMap<String, BTreeMap<u32, SliceState>>,
    /// Clients whose connections are on other hosts, as in [`Wanted::remote_connections`](crate::Wanted::elsewhere).
    pub elsewhere: BTreeSet<(IpAddr, u16)>,
    /// The hosts whose delivery probes are let through.
    pub hosts: BTreeSet<MacAddr>,
    /// The lease, with its remaining time according to the kernel and its wall-clock deadline.
    pub lease: Option<Lease>,
    /// The token that the rules use to recognise renewal frames.
    pub token: Option<Token>,
}

impl Netfilter {
    /// Reads the state of each slice, the connections on other hosts, and the remaining lease. Returns `None` if our
    /// rules are not installed.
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
    let mut hosts = BTreeSet::new();
    for set in &sets {
        if [REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6].contains(&set.name.as_str()) {
            let clients = read::elements(socket, home, &set.name)?;
            elsewhere.extend(clients.keys().filter_map(|key| keys::client(key)));
        }
        if set.name == HOSTS {
            let found = read::elements(socket, home, HOSTS)?;
            hosts.extend(found.keys().filter_map(|key| Some(MacAddr(key.as_slice().try_into().ok()?))));
        }
        if let (SLICES, name) = kind_and_service(&set.name) {
            services.insert(name.to_owned(), slices(socket, home, &Service::catch_all(name, false))?);
        }
    }
    let lease = renewal::remaining_lease(&sets, &read::remaining_timeouts(socket, home, LEASE)?);
    // The token is the only 8-byte comparison in that chain.
    let token = read::first_cmp_constant(socket, home, EGRESS)?.map(Token::new);
    Ok(Some(ReadBack { services, elsewhere, hosts, lease, token }))
}

/// Reads all slices of a service that are not foreign.
fn slices(
    socket: &mut Socket,
    home: TableId<'_>,
    service: &Service,
) -> Result<BTreeMap<u32, SliceState>, Error> {
    let number = |key: &[u8]| key.first_chunk().map(|b| u32::from_ne_bytes(*b));
    let relays: BTreeMap<u32, MacAddr> = read::elements(socket, home, &service.relays_map())?
        .iter()
        .filter_map(|(key, e)| Some((number(key)?, MacAddr(e.data.as_deref()?.try_into().ok()?))))
        .collect();
    let mut slices = BTreeMap::new();
    for (key, element) in read::elements(socket, home, &service.slices_map())? {
        let (Some(n), Some((_, chain))) = (number(&key), element.verdict) else { continue };
        match Service::state_of(&chain, relays.get(&n).copied()) {
            SliceState::Foreign => {}
            state => drop(slices.insert(n, state)),
        }
    }
    Ok(slices)
}
