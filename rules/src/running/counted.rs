//! Numbers of accepted and relayed packets, by the counters in the rules.

use std::collections::BTreeMap;

use crate::{
    model::Family,
    netlink::{Error, Netfilter, read},
    wanted::{DELIVERED, RELAYS, SLICES, kind_and_service},
};

/// Packets for one service since its rules were installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    /// All packets for the shared addresses, those of other hosts included.
    pub all: u64,
    /// Packets that this host accepted, including segments of moved slices that conntrack drops afterwards.
    pub accepted: u64,
    /// Packets that it relayed to the new owner of their slice.
    pub relayed: u64,
}

impl Netfilter {
    /// Reads the counts by service; empty if there are no rules. The counters are read one after the other, while packets come.
    pub fn counted(&mut self) -> Result<BTreeMap<String, Counted>, Error> {
        let mut services: BTreeMap<String, Counted> = BTreeMap::new();
        let home = self.home(Family::Netdev);
        read::each_counter(&mut self.socket, home, &mut |chain, names, counter| {
            for name in names {
                let (kind, service) = kind_and_service(name);
                let (service, count): (_, fn(&mut Counted) -> &mut u64) = match kind {
                    SLICES => (service, |counted| &mut counted.all),
                    RELAYS => (service, |counted| &mut counted.relayed),
                    DELIVERED => (kind_and_service(chain).1, |counted| &mut counted.accepted),
                    _ => continue,
                };
                *count(services.entry(service.to_owned()).or_default()) += counter.packets;
            }
        })?;
        Ok(services)
    }
}
