//! Looks up the real server to which the installed rules send a client. Servers are identified by
//! their [name](crate::RealServer::name), and need not be listed in the [`Forward`].

use std::net::IpAddr;

use super::director_connections::family;
use crate::{
    desired::{FORWARD_SLOTS, Forward},
    netlink::{Error, Netfilter, read},
};

impl Forward {
    /// Returns a client's slot. `seed` is the seed of the slice hash.
    pub fn slot_of(&self, client: IpAddr, port: Option<u16>, seed: u32) -> u32 {
        self.by.slice_of(client, port, FORWARD_SLOTS, !seed)
    }
}

impl Netfilter {
    /// Returns the server with which persistence keeps a client, if there is one.
    pub fn persistent_server(
        &mut self,
        forward: &Forward,
        client: IpAddr,
    ) -> Result<Option<String>, Error> {
        if forward.persistence.is_none() {
            return Ok(None);
        }

        let key = forward.client_key(client);
        let clients = self.persistent_clients(forward)?;
        match clients
            .iter()
            .find(|entry| forward.client_key(entry.client) == key)
        {
            Some(entry) => self.server_in_map(forward, "keeping", entry.server),
            None => Ok(None),
        }
    }

    /// Returns the server of a slot, for the client's IP version.
    pub fn slot_server(
        &mut self,
        forward: &Forward,
        client: IpAddr,
        slot: u32,
    ) -> Result<Option<String>, Error> {
        let map = if client.is_ipv4() { "slots4" } else { "slots6" };
        self.server_in_map(forward, map, slot)
    }

    /// Looks a key up in one of the service's verdict maps, which lead to the servers' chains.
    fn server_in_map(
        &mut self,
        forward: &Forward,
        map: &str,
        key: u32,
    ) -> Result<Option<String>, Error> {
        let service = &forward.service;
        let table = self.table_id(family(forward));
        let mut elements = read::elements(&mut self.socket, table, &format!("{map}_{service}"))?;

        let element = elements.remove(key.to_ne_bytes().as_slice());
        let Some((_, chain)) = element.and_then(|element| element.verdict) else {
            return Ok(None);
        };
        Ok(chain
            .strip_prefix(&format!("to_{service}_"))
            .map(String::from))
    }
}
