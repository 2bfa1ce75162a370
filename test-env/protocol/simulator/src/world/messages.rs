//! Carries messages between agents, turning their output into packets and received packets into
//! reports.

use std::rc::Rc;
use std::sync::Arc;

use onemac_core::node::Input;
use onemac_core::report::{Report, Stamp};
use onemac_decisions::exchange::{Outgoing, Unicast, Via};

use super::{Event, World};
use crate::clock::{MS, nanos};
use crate::name::{index, name};
use crate::network::{Content, Datagram};

/// Maximum number of recorded messages per host.
const RECORDS: usize = 60;

impl World {
    /// Sends a host's own report. Returns whether the cluster has any other hosts.
    pub(super) fn publish(&mut self, host: usize, report: &Report, outgoing: Outgoing) -> bool {
        self.with_observer(|observer, world| observer.on_publish(world, host, report));
        self.hosts[host].report_times.insert(report.stamp, self.now);

        if outgoing.broadcast {
            self.broadcast(host, &outgoing);
        }

        let messages: Vec<Rc<[u8]>> = outgoing.messages.into_iter().map(Rc::from).collect();
        for other in outgoing.unicast_to.iter().filter_map(|to| index(to)) {
            self.send_messages(host, other, &messages);
        }
        self.config.hosts > 1
    }

    fn broadcast(&mut self, host: usize, outgoing: &Outgoing) {
        let Some(agent) = &self.hosts[host].node else {
            return;
        };
        let signed = outgoing
            .messages
            .iter()
            .flat_map(|it| agent.frames().sign(it));
        let frames: Vec<Rc<[u8]>> = signed.map(Rc::from).collect();

        for frame in frames {
            self.record_for_replay(host, &frame);
            for peer in (0..self.config.hosts).filter(|peer| *peer != host) {
                self.send(host, peer, Content::Frame(Rc::clone(&frame)));
            }
        }
    }

    /// Sends an agent's reply to a single host, or the messages that it relays for another host.
    pub(super) fn unicast(&mut self, host: usize, unicast: Unicast) {
        let messages: Vec<Rc<[u8]>> = unicast.messages.into_iter().map(Rc::from).collect();
        if let Some(to) = index(&unicast.to) {
            self.send_messages(host, to, &messages);
        }
    }

    fn send_messages(&mut self, from: usize, to: usize, messages: &[Rc<[u8]>]) {
        let sender = self.hosts[from].agent;
        let receiver = self.hosts[from].peer_agents.get(&to).copied();

        for message in messages {
            // Until the handshake has completed, a greeting is sent instead of the message.
            let bytes = receiver.is_some().then(|| Rc::clone(message));
            let content = Content::Datagram {
                sender,
                receiver,
                bytes,
            };
            self.send(from, to, content);
        }
    }

    /// Authenticates a datagram as the real binary does. A datagram addressed to a different agent
    /// gets a greeting in reply.
    fn authenticate(
        &mut self,
        host: usize,
        from: usize,
        sender: u64,
        receiver: Option<u64>,
    ) -> bool {
        let machine = &mut self.hosts[host];
        if machine.node.is_none() {
            return false;
        }
        if receiver == Some(machine.agent) {
            machine.peer_agents.insert(from, sender);
            return true;
        }

        let greeting = Content::Datagram {
            sender: machine.agent,
            receiver: Some(sender),
            bytes: None,
        };
        self.send(host, from, greeting);
        false
    }

    /// Makes an agent read its queued packets. All reports in them are passed to the core in one
    /// batch.
    pub(super) fn receive(&mut self, host: usize, packets: Vec<Datagram>) {
        let mut frames = Vec::new();
        let mut messages = Vec::new();

        for Datagram { from, content } in packets {
            match content {
                Content::Frame(frame) => frames.push(frame),
                _ if self.hosts[host].uses_old_secret != self.hosts[from].uses_old_secret => {
                    self.fails_authentication(host, from);
                }
                Content::Datagram {
                    sender,
                    receiver,
                    bytes,
                } => {
                    if self.authenticate(host, from, sender, receiver) {
                        messages.extend(bytes.map(|bytes| (name(from), bytes)));
                    }
                }

                Content::ConnectionRequest(request) => {
                    self.handle_list_request(host, from, &request)
                }
                Content::List(list) => self.handle_list(host, from, &list),
                Content::Command(id, command) => self.step(host, |agent, now| {
                    agent.handle_forwarded_command(now, name(from), id, command)
                }),
                Content::Reply(id, result) => {
                    self.step(host, |agent, _| agent.handle_reply(&name(from), id, result))
                }
            }
        }

        if !frames.is_empty() || !messages.is_empty() {
            self.receive_reports(host, &frames, &messages);
        }
    }

    fn receive_reports(
        &mut self,
        host: usize,
        frames: &[Rc<[u8]>],
        messages: &[(String, Rc<[u8]>)],
    ) {
        let machine = &mut self.hosts[host];
        let Some(agent) = &mut machine.node else {
            return;
        };
        let now = machine.clock.read(self.now);

        let in_frames = agent.read_frames(frames).into_iter();
        let in_frames = in_frames.map(|message| (Via::Frame, message));
        let in_datagrams = messages
            .iter()
            .map(|(from, bytes)| (Via::Datagram(from), &**bytes));

        // The recording shows which of the reports get as far as the core.
        agent.set_recording(true);
        agent.receive(now, in_frames.chain(in_datagrams));
        let inputs = agent.take_recording();
        agent.set_recording(false);

        for (_, input) in inputs {
            self.record_received(host, input);
        }
        self.follow_up(host);
    }

    /// Notifies an agent of a datagram signed with a different secret, with the same rate limit as
    /// the real socket.
    fn fails_authentication(&mut self, host: usize, from: usize) {
        let due = self.hosts[host]
            .unauthenticated_from
            .entry(from)
            .or_default();
        if self.now >= *due {
            *due = self.now + nanos(onemac_core::node::UNAUTHENTICATED_INTERVAL);
            self.feed(host, Input::Unauthenticated { host: name(from) });
        }
    }

    /// Records the reports that a core has received.
    fn record_received(&mut self, host: usize, input: Input) {
        match input {
            Input::ReportsReceived(reports) => {
                for heard in reports {
                    let Some(of) = index(&heard.report.host) else {
                        continue;
                    };

                    self.update_knowledge(host, of, heard.stamp);
                    self.log(|| format!("  {} hears {} {:?}", name(host), name(of), heard.stamp));
                    self.hosts[host]
                        .latest_reports
                        .insert(of, Arc::clone(&heard.report));
                }
            }
            Input::OtherVersion {
                host: of, stamp, ..
            } => {
                self.log(|| format!("  {} hears another version: {of} {stamp:?}", name(host)));
                if let Some(of) = index(&of) {
                    self.update_knowledge(host, of, stamp);
                }
            }
            _ => {}
        }
    }

    fn update_knowledge(&mut self, host: usize, of: usize, stamp: Stamp) {
        let latency = self.kernel_latency(host);
        if let Some(&sent_at) = self.hosts[of].report_times.get(&stamp) {
            self.knowledge
                .record_update(host, of, (stamp.incarnation, sent_at), self.now, latency);
        }
    }

    /// Records some of a host's frames for later replay.
    fn record_for_replay(&mut self, host: usize, bytes: &Rc<[u8]>) {
        if let Some(records) = self.recorded_frames.get_mut(host)
            && records.len() < RECORDS
            && self.rng.chance(300)
        {
            records.push(Rc::clone(bytes));
        }
    }

    /// Delivers a host's old frames again, in their original order.
    pub(super) fn replay(&mut self, of: usize, to: usize, ms: u64) {
        let records = self.recorded_frames.get(of).cloned().unwrap_or_default();
        // The fault that delayed the frames releases them almost simultaneously.
        let burst = nanos(self.config.timing.heartbeat) / 3;
        let gap = burst.min(ms * MS) / (records.len() as u64 + 1);

        for (i, bytes) in records.into_iter().enumerate() {
            let datagram = Datagram {
                from: of,
                content: Content::Frame(bytes),
            };
            self.schedule(self.now + gap * i as u64, Event::Arrive { to, datagram });
        }
    }
}
