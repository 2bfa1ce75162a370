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
            let counted_here: Vec<&Forward> = forwards
                .iter()
                .filter(|forward| forward.family() == Some(family))
                .collect();
            if counted_here.is_empty() {
                continue;
            }

            let table = self.table_id(family);
            let counters = read::counters(&mut self.socket, table)?;
            for forward in counted_here {
                for server in &forward.servers {
                    if let Some(traffic) = forward.traffic_to(server, &counters) {
                        sent.push((forward.service.as_str(), server.id, traffic));
                    }
                }
            }
        }
        Ok(sent)
    }
}
