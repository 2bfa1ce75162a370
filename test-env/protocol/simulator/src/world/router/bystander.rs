//! Relay mode: simulates a machine on the hosts' network that is neither the router nor a client.
//!
//! With [`Config::has_noisy_neighbour`](crate::config::Config::has_noisy_neighbour), it is behind a
//! failed uplink together with the far hosts. Otherwise it is on the router's switch.

use std::mem::take;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;

use onemac_decisions::reachability::neighbours::{Heard, Neighbour, Neighbourhood};

use crate::clock::{MS, SimTime};
use crate::name::name;
use crate::network::{Content, Port, TOTAL_LOSS};
use crate::relay::Bystander;
use crate::world::{Event, Host, NETWORK_INTERVAL, World};

pub(in crate::world) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 255, 3));
const NEIGHBOUR: Neighbour = Neighbour {
    mac: [2, 0, 0, 0, 255, 3],
    address: Some(ADDRESS),
};
/// Interval between the broadcasts of [`Bystander::Talkative`].
const BROADCAST_INTERVAL: SimTime = 3000 * MS;

/// An agent's socket for the frames of other machines.
#[derive(Default)]
pub(in crate::world) struct NeighbourWatch {
    is_open: bool,
    has_reported_known: bool,
    heard: Vec<Heard>,
}

impl NeighbourWatch {
    /// Like the real one, it knows no neighbour at the first call.
    pub(in crate::world) fn poll(&mut self, bystander: Bystander) -> Neighbourhood {
        let mut news = Neighbourhood {
            heard: take(&mut self.heard),
            known: Vec::new(),
        };

        if self.is_open && !self.has_reported_known {
            self.has_reported_known = true;
            news.known
                .extend((bystander == Bystander::Known).then_some(NEIGHBOUR));
        }
        self.is_open = true;
        news
    }

    pub(in crate::world) fn record(&mut self, neighbour: Neighbour, has_replied: bool) {
        if self.is_open {
            self.heard.push(Heard {
                neighbour,
                has_replied,
            });
        }
    }
}

impl World {
    /// Returns whether hosts that the uplink passes nothing to hear the bystander. They take over,
    /// and stop the peers that hear them: a known outage.
    pub fn bystander_hides_failed_uplink(&self) -> bool {
        let is_misled = |host: &Host| host.uplink_loss == TOTAL_LOSS && !host.uplink_blocks;
        self.config.has_bystander_behind_uplink() && self.hosts.iter().any(is_misled)
    }

    /// Returns whether a host's agent is watching for the frames of other machines.
    pub fn watches_neighbours(&self, host: usize) -> bool {
        self.hosts[host].probes.neighbours.is_open
    }

    pub(in crate::world) fn send_bystander_broadcast(&mut self) {
        let is_due = self.now % BROADCAST_INTERVAL < NETWORK_INTERVAL;
        if !is_due || self.config.bystander() != Bystander::Talkative {
            return;
        }

        for host in 0..self.hosts.len() {
            let loss = self.hosts[host].port.inbound.loss;
            if !self.arp_rng.chance(loss) && self.hears_bystander(host) {
                self.hosts[host].probes.neighbours.record(NEIGHBOUR, false);
                self.notify_frame(host);
            }
        }
    }

    pub(in crate::world) fn ask_bystander(&mut self, host: usize) {
        let machine = &self.hosts[host];
        let is_blocked = machine.uplink_blocks && !self.config.has_noisy_neighbour();
        if is_blocked || !machine.can_send_frames() || machine.off_segment > 0 {
            return;
        }

        let reply = Event::Reply {
            host,
            agent: machine.agent,
            from: ADDRESS,
        };
        let Port { inbound, outbound } = machine.port;
        let frame = Content::Frame(Rc::from([0; 64]));
        if let Some(arrival) = outbound.delivery_time(&mut self.arp_rng, self.now, &frame)
            && let Some(at) = inbound.delivery_time(&mut self.arp_rng, arrival + MS, &frame)
        {
            self.schedule(at, reply);
        }
    }

    pub(in crate::world) fn deliver_bystander_reply(&mut self, host: usize) {
        if self.hears_bystander(host) {
            self.hosts[host].probes.neighbours.record(NEIGHBOUR, true);
            self.log(|| format!("  {} gets a reply from the bystander", name(host)));
            self.notify_frame(host);
        }
    }

    /// Returns whether a frame that the host's switch port does not lose gets to it.
    fn hears_bystander(&mut self, host: usize) -> bool {
        let machine = &self.hosts[host];
        let is_lost_in_uplink =
            !self.config.has_noisy_neighbour() && self.arp_rng.chance(machine.uplink_loss);
        machine.receives_segment_frames()
            && !machine.is_hypervisor_queue_full()
            && !is_lost_in_uplink
    }
}
