//! Some switches drop ARP answers whose text names another MAC address than the frame: dynamic ARP inspection, and hypervisors'
//! filters. If that happens at one host's port, another host answers in its place. The answer is the same, so a second one does
//! no harm.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_rules::MacAddr;

use super::wire::{Wire, frames, questions};
use crate::kernel::discovery::{asked, reply, with_router_flag};
use crate::kernel::packet::PacketSocket;

#[derive(Default)]
pub struct StandIn {
    /// Socket for clients' questions, open while it is needed.
    questions: Option<PacketSocket>,
}

/// Returns the host that stands in: of the serving hosts, in the order of their names, the first one whose answers arrive.
pub fn who<'a>(serving: &[&'a str], mute: &BTreeSet<&str>) -> Option<&'a str> {
    serving.iter().copied().filter(|host| !mute.contains(*host)).min()
}

impl StandIn {
    /// Whether this host stands in.
    pub fn is_on(&self) -> bool {
        self.questions.is_some()
    }

    /// Answers the clients of a mute host, if this host stands in.
    pub fn follow(
        &mut self,
        is_ours: bool,
        (index, mac): (u32, MacAddr),
        (vips, cluster_mac, is_router): (&[IpAddr], MacAddr, bool),
        wire: &Wire,
        is_unanswered: impl Fn(IpAddr) -> bool,
    ) {
        self.questions.take_if(|socket| !is_ours || !socket.is_on(index));
        if is_ours && self.questions.is_none() {
            self.questions = questions(index).ok();
        }
        for frame in self.questions.iter().flat_map(frames) {
            let Some((asker, vip)) = asked(&frame).filter(|(_, vip)| vips.contains(vip)) else { continue };
            if asker.0 != mac && is_unanswered(asker.1) {
                wire.send(
                    reply(mac, (vip, cluster_mac), asker).and_then(|it| with_router_flag(it, is_router)),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_host_whose_answers_arrive_stands_in() {
        let serving = ["h3", "h1", "h2"];
        assert_eq!(who(&serving, &["h1"].into()), Some("h2"));
        assert_eq!(who(&serving, &["h1", "h2", "h3"].into()), None);
    }
}
