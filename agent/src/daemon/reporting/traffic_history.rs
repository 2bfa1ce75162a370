//! Copies the packet rates that the hosts publish into the [`History`].

use onemac_core::node::Node;
use onemac_core::time::Time;

use crate::daemon::context::Context;
use crate::gossip::anti_entropy::AntiEntropy;
use crate::observe::history::{History, INTERVAL};
use crate::observe::overview::is_incidental;
use crate::observe::status::PacketRates;
use crate::util::clock;

pub struct TrafficHistory {
    pub history: History,
    due: Time,
}

impl TrafficHistory {
    pub fn new(now: Time) -> Self {
        TrafficHistory {
            history: History::default(),
            // Stay clear of this host's measurements, so that jitter does not skip one.
            due: now + INTERVAL / 4,
        }
    }

    /// Takes a sample if one is due. Call this about once per second.
    pub fn tick(&mut self, now: Time, context: &Context, node: &Node, gossip: &AntiEntropy) {
        if now < self.due {
            return;
        }
        let missed = now.since(self.due).as_secs() / INTERVAL.as_secs();
        self.due = self.due + INTERVAL * (missed as u32 + 1);

        let rates = context.config.hosts.iter().map(|host| {
            let is_alive = host.name == context.host.name || node.is_peer_alive(&host.name);
            let rate = match gossip.traffic_of(&host.name) {
                Some(rates) if is_alive => total(context, rates),
                _ => None,
            };
            (host.name.clone(), rate)
        });

        let unix_s = clock::unix_ns() / 1_000_000_000;
        self.history
            .record(unix_s, missed as usize, rates.collect());
    }
}

/// Adds up the services that the status shows.
fn total(context: &Context, mut rates: PacketRates) -> Option<f64> {
    rates.retain(|service, _| !is_incidental(&context.config, service));
    rates.into_values().reduce(|sum, rate| sum + rate)
}
