//! Counts packets by client in bounded memory, with the Misra-Gries algorithm.
//!
//! When the table is full, a new client takes one credit from every entry, and entries without
//! credit are removed. A client that sends more than one in [`CAPACITY`] packets always remains.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::classify::ClientPacket;

const CAPACITY: usize = 16_384;

/// A client and a service.
type Key<'a> = (IpAddr, &'a str);

#[derive(Default)]
pub struct Tally<'a> {
    clients: HashMap<Key<'a>, Count<'a>>,
    pub packets: u64,
    pub by_host: BTreeMap<&'a str, u64>,
    /// The most packets that any client's count can lack.
    pub max_undercount: u64,
}

#[derive(Default)]
pub struct Count<'a> {
    /// Packets since the client last entered the table.
    pub packets: u64,
    /// The hosts that serve them, sorted.
    pub hosts: Vec<&'a str>,
    credit: u64,
}

impl<'a> Tally<'a> {
    pub fn add(&mut self, packet: &ClientPacket<'a>) {
        self.packets += 1;
        if let Some(host) = packet.host {
            *self.by_host.entry(host).or_default() += 1;
        }

        let key = (packet.client, packet.service);
        if self.clients.len() == CAPACITY && !self.clients.contains_key(&key) {
            self.evict_quiet_clients();
            return;
        }

        let count = self.clients.entry(key).or_default();
        count.packets += 1;
        count.credit += 1;
        if let Some(host) = packet.host
            && let Err(position) = count.hosts.binary_search(&host)
        {
            count.hosts.insert(position, host);
        }
    }

    fn evict_quiet_clients(&mut self) {
        self.max_undercount += 1;
        self.clients.retain(|_, count| {
            count.credit -= 1;
            count.credit > 0
        });
    }

    /// Returns the clients with the most packets, busiest first.
    pub fn busiest(&self, limit: usize) -> Vec<(Key<'a>, &Count<'a>)> {
        let mut clients: Vec<_> = self
            .clients
            .iter()
            .map(|(key, count)| (*key, count))
            .collect();
        clients.sort_by_key(|(key, count)| (Reverse(count.packets), *key));
        clients.truncate(limit);
        clients
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn late_heavy_client_is_found_among_a_million_others() {
        let from = |address: u32| ClientPacket {
            client: Ipv4Addr::from_bits(address).into(),
            service: "dns",
            host: Some("a"),
        };
        let heavy = from(u32::MAX);

        let mut tally = Tally::default();
        for address in 0..1_000_000 {
            tally.add(&from(address));
            if address >= 500_000 && address % 1000 == 0 {
                tally.add(&heavy);
            }
            assert!(tally.clients.len() <= CAPACITY);
        }

        let ((client, _), count) = tally.busiest(1)[0];
        assert_eq!(client, heavy.client);
        assert!((500 - tally.max_undercount..=500).contains(&count.packets));
        assert_eq!(tally.by_host["a"], 1_000_500);
    }
}
