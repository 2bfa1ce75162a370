//! Reads the traffic sent to real servers from the counters of the forwarding rules.

use crate::{
    desired::{Forward, ServerTraffic},
    model::Family,
    netlink::{Error, Netfilter, read},
};

impl Netfilter {
    /// Reads the traffic sent to each real server of these services, by server ID. The counters
    /// reset when a service's rules are reinstalled.
    pub fn server_traffic<'f>(
        &mut self,
        forwards: &'f [Forward],
    ) -> Result<Vec<(&'f str, u32, ServerTraffic)>, Error> {
        let mut sent = Vec::new();
        for family in [Family::Netdev, Family::Inet] {
            let of_family = || {
                forwards
                    .iter()
                    .filter(|forward| forward.family() == Some(family))
            };
            if of_family().next().is_none() {
                continue;
            }
            let home = self.table_id(family);
            let counters = read::counters(&mut self.socket, home)?;
            for forward in of_family() {
                let servers = forward.servers.iter();
                sent.extend(servers.filter_map(|server| {
                    Some((
                        forward.service.as_str(),
                        server.id,
                        forward.traffic_to(server, &counters)?,
                    ))
                }));
            }
        }
        Ok(sent)
    }
}
