//! Traffic to real servers, by the counters of the rules that forward it.

use crate::{
    model::Family,
    netlink::{Error, Netfilter, read},
    wanted::{Forward, Sent},
};

impl Netfilter {
    /// Reads the traffic to the real servers of these services, by server number. The counters begin anew when the
    /// rules of a service are installed anew.
    pub fn sent<'f>(&mut self, forwards: &'f [Forward]) -> Result<Vec<(&'f str, u32, Sent)>, Error> {
        let mut sent = Vec::new();
        for family in [Family::Netdev, Family::Inet] {
            let of_family = || forwards.iter().filter(|forward| forward.family() == Some(family));
            if of_family().next().is_none() {
                continue;
            }
            let home = self.home(family);
            let counters = read::counters(&mut self.socket, home)?;
            for forward in of_family() {
                let servers = forward.servers.iter();
                sent.extend(servers.filter_map(|server| {
                    Some((forward.service.as_str(), server.id, forward.sent_to(server, &counters)?))
                }));
            }
        }
        Ok(sent)
    }
}
