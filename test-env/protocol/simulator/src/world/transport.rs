//! Carries a packet from its sender, through the impaired ports and links, to an agent's socket.

use onemac_core::node::Input;

use super::{Event, World};
use crate::clock::{MS, SimTime, nanos};
use crate::name::index;
use crate::network::{Content, Datagram};

impl World {
    pub(super) fn send_to(&mut self, from: usize, to: &str, content: Content) {
        if let Some(to) = index(to) {
            self.send(from, to, content);
        }
    }

    /// Sends a packet, which may be delivered once, twice or not at all.
    pub(super) fn send(&mut self, from: usize, to: usize, content: Content) {
        self.counts.datagrams += 1;

        let sender = &self.hosts[from];
        let is_dropped = match content {
            Content::Frame(_) => sender.replies_lost_since.is_some(),
            _ => sender.unknown_peers.contains(&to),
        };
        if is_dropped || sender.cannot_send > 0 {
            return;
        }

        let datagram = Datagram { from, content };
        if self.rng.chance(self.network.duplicates) {
            // The duplicate may be stuck in a queue and arrive much later.
            let delay = if self.rng.chance(200) {
                self.rng.below(3000) * MS
            } else {
                0
            };
            self.transmit(to, datagram.clone(), self.now + delay);
        }
        if !self.rng.chance(self.network.loss) {
            self.transmit(to, datagram, self.now);
        }
    }

    /// Schedules a packet's arrival, unless an impairment on its path drops it.
    fn transmit(&mut self, to: usize, datagram: Datagram, sent_at: SimTime) {
        let unimpaired = sent_at + self.network.random_delay(&mut self.rng);
        let arrival = std::iter::once(&self.hosts[datagram.from].port.outbound)
            .chain(self.network.impairments(datagram.from, to))
            .chain([&self.hosts[to].port.inbound])
            .try_fold(unimpaired, |at, impairment| {
                impairment.delivery_time(&mut self.rng, at, &datagram.content)
            });

        if let Some(at) = arrival {
            self.schedule(at, Event::Arrive { to, datagram });
        }
    }

    pub(super) fn arrive(&mut self, host: usize, datagram: Datagram) {
        let machine = &self.hosts[host];
        let is_frame = matches!(datagram.content, Content::Frame(_));
        let is_on_segment = machine.receives_segment_frames();
        if machine.cannot_receive > 0 || machine.node.is_none() || (is_frame && !is_on_segment) {
            return;
        }

        let uses_service_network = is_frame || !self.config.own_network;
        if uses_service_network && is_on_segment {
            self.notify_frame(host);
        }

        let machine = &mut self.hosts[host];
        if machine.is_hypervisor_queue_full() {
            return;
        }
        if machine.kernel.is_frozen {
            machine.queue_room -= 1;
        }

        if is_frame || !machine.unknown_peers.contains(&datagram.from) {
            self.deliver_to_socket(host, datagram);
        }
    }

    /// Lets the agent read a packet now or, if it is paused or batching its reads, later.
    fn deliver_to_socket(&mut self, host: usize, datagram: Datagram) {
        let machine = &mut self.hosts[host];
        let is_frame = matches!(datagram.content, Content::Frame(_));
        let mut read_at = self.now + self.config.reads_every_ms * MS;
        if is_frame {
            read_at = read_at.max(machine.batch_until);
        }

        if machine.is_paused(self.now) || read_at > self.now {
            machine.socket.push(datagram);
            if machine.socket.len() == 1 && read_at > self.now {
                self.schedule(read_at, Event::Read { host });
            }
            return;
        }

        if is_frame
            && self.config.reads_together
            && let Some(agent) = &machine.node
        {
            machine.batch_until = self.now + nanos(agent.batch_delay());
        }
        self.receive(host, vec![datagram]);
    }

    /// Makes an agent read its queued datagrams. A paused agent reads them when it resumes.
    pub(super) fn read(&mut self, host: usize) {
        if self.hosts[host].is_running(self.now) {
            let socket = std::mem::take(&mut self.hosts[host].socket);
            self.receive(host, socket);
        }
    }

    /// Delivers a frame to the service interface. The agent is notified at most once per heartbeat,
    /// and a paused agent is notified when it resumes.
    pub(super) fn notify_frame(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        if machine.node.is_none()
            || self.now < machine.next_frame_notice_at
            || machine.is_hypervisor_queue_full()
        {
            return;
        }

        // Use a fixed schedule, as the real binary does, so that a frame that arrives slightly
        // early still counts.
        let heartbeat = machine.clock.to_real_duration(self.config.timing.heartbeat);
        if self.now >= machine.next_frame_notice_at + heartbeat {
            machine.next_frame_notice_at = self.now;
        }
        machine.next_frame_notice_at += heartbeat;

        self.feed_when_running(host, Input::Frame);
    }
}
