//! Detects problems with the links between hosts.

use super::{Detector, about_hosts};
use crate::daemon::network::probes::report::misses_large_probes;
use crate::daemon::network::transports::expects_unknown_senders;
use crate::observe::conditions::Condition;

/// Number of consecutive missed frames that indicates a fault. Peers send a frame on the VIP's
/// segment with every heartbeat.
const MISSED_FRAMES: u32 = 100;

impl Detector<'_> {
    pub(super) fn link_faults(&self) -> Vec<Condition> {
        let Detector { now, agent, .. } = *self;

        let small_mtu = agent
            .exchange()
            .small_mtu_hosts(now)
            .filter(|host| misses_large_probes(agent, host))
            .map(String::from)
            .collect();

        let limit = self.config.timing.heartbeat * MISSED_FRAMES;
        let can_tell = self.is_serving() && now.since(agent.started()) > limit;
        let elsewhere = self.peer_names(|host| {
            let last_frame = agent.exchange().last_frame_from(&host.name);
            let sends_no_frames = last_frame.is_none_or(|at| now.since(at) > limit);
            can_tell
                && host.alive
                && sends_no_frames
                && !self.reachable_without_frames.contains(host.name.as_str())
        });

        let interface = self.host.interface.clone();
        let conditions = [
            about_hosts(small_mtu, |hosts| Condition::SmallMtu { hosts }),
            about_hosts(elsewhere, |hosts| Condition::NotOnSegment {
                hosts,
                interface,
            }),
        ];
        conditions.into_iter().flatten().collect()
    }

    pub(super) fn rejected_messages(&self) -> Vec<Condition> {
        let [forged, replayed, unknown, undecodable] = self.rejected_datagrams;
        let last_sender = if unknown > 0 && !expects_unknown_senders(self.agent) {
            self.last_unknown_sender
        } else {
            None
        };

        let mut conditions = Vec::new();
        if replayed > 0 || last_sender.is_some() {
            let last_sender = last_sender.map(|address| address.to_string());
            conditions.push(Condition::RejectedDatagrams {
                forged,
                replayed,
                unknown,
                last_sender,
                gossip_port: self.gossip_port(),
            });
        }

        if undecodable > 0 {
            conditions.push(Condition::UndecodableMessages { count: undecodable });
        }
        conditions
    }
}
