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
        let agent = self.hosts[host].node.iter().filter(|_| outgoing.broadcast);
        let frames = agent.flat_map(|agent| {
            outgoing
                .messages
                .iter()
                .flat_map(|message| agent.frames.sign(message))
        });
        for frame in frames.map(Rc::from).collect::<Vec<_>>() {
            self.record(host, &frame);
            for other in (0..self.config.hosts).filter(|other| *other != host) {
                self.send(
                    other,
                    Datagram {
                        from: host,
                        content: Content::Frame(Rc::clone(&frame)),
                    },
                );
            }
        }
        let messages: Vec<Rc<[u8]>> = outgoing.messages.into_iter().map(Rc::from).collect();
        for other in outgoing.unicast_to.iter().filter_map(|to| index(to)) {
            self.send_messages(host, other, &messages);
        }
        self.config.hosts > 1
    }

    /// Sends an agent's reply to a single host, or the messages that it relays for another host.
    pub(super) fn unicast(&mut self, host: usize, unicast: Unicast) {
        let messages: Vec<Rc<[u8]>> = unicast.messages.into_iter().map(Rc::from).collect();
        if let Some(to) = index(&unicast.to) {
            self.send_messages(host, to, &messages);
        }
    }

    fn send_messages(&mut self, from: usize, to: usize, messages: &[Rc<[u8]>]) {
        let agents = (
            self.hosts[from].agent,
            self.hosts[from]
                .agents
                .get(&to)
                .copied()
                .unwrap_or_default(),
        );
        for bytes in messages {
            // Until the handshake has completed, a greeting is sent instead of the message.
            let bytes = Some(Rc::clone(bytes)).filter(|_| agents.1 != 0);
            self.send(
                to,
                Datagram {
                    from,
                    content: Content::Datagram { agents, bytes },
                },
            );
        }
    }

    /// Authenticates a datagram as the real binary does. A datagram addressed to a different agent
    /// gets a greeting in reply.
    fn authenticate(&mut self, host: usize, from: usize, agents: (u64, u64)) -> bool {
        let h = &mut self.hosts[host];
        let is_ours = agents.1 == h.agent;
        if is_ours {
            h.agents.insert(from, agents.0);
        } else {
            let content = Content::Datagram {
                agents: (h.agent, agents.0),
                bytes: None,
            };
            self.send(
                from,
                Datagram {
                    from: host,
                    content,
                },
            );
        }
        is_ours
    }

    /// Makes an agent read its queued packets. All reports in them are passed to the core in one
    /// batch.
    pub(super) fn receive(&mut self, host: usize, packets: Vec<Datagram>) {
        let (mut frames, mut messages) = (Vec::new(), Vec::new());
        for Datagram { from, content } in packets {
            match content {
                Content::Frame(frame) => frames.push(frame),
                _ if self.hosts[host].uses_old_secret != self.hosts[from].uses_old_secret => {
                    self.fails_authentication(host, from);
                }
                Content::Datagram { agents, bytes } => {
                    if self.hosts[host].node.is_some() && self.authenticate(host, from, agents) {
                        messages.extend(bytes.map(|bytes| (name(from), bytes)));
                    }
                }
                Content::ConnectionRequest(ask) => self.handle_list_request(host, from, &ask),
                Content::List(list) => self.handle_list(host, from, &list),
                Content::Command(id, command) => self.step(host, |agent, now| {
                    agent.handle_forwarded_command(now, name(from), id, command)
                }),
                Content::Reply(id, result) => {
                    self.step(host, |agent, _| agent.handle_reply(&name(from), id, result))
                }
            }
        }
        let h = &mut self.hosts[host];
        let Some(agent) = h
            .node
            .as_mut()
            .filter(|_| messages.len() + frames.len() > 0)
        else {
            return;
        };
        let now = h.clock.read(self.now);
        agent.set_recording(true);
        let framed = agent
            .frames
            .read(now, &frames)
            .into_iter()
            .map(|message| (Via::Frame, message));
        agent.receive(
            now,
            framed.chain(
                messages
                    .iter()
                    .map(|(from, bytes)| (Via::Datagram(from), &**bytes)),
            ),
        );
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
        let takes = self.kernel_latency(host);
        if let Some(&said) = self.hosts[of].report_times.get(&stamp) {
            self.knowledge
                .record_update(host, of, (stamp.incarnation, said), self.now, takes);
        }
    }

    /// Records some of a host's frames for later replay.
    fn record(&mut self, host: usize, bytes: &Rc<[u8]>) {
        if let Some(records) = self.records.get_mut(host).filter(|r| r.len() < RECORDS)
            && self.rng.chance(300)
        {
            records.push(Rc::clone(bytes));
        }
    }

    /// Delivers a host's old frames again, in their original order.
    pub(super) fn replay(&mut self, of: usize, to: usize, ms: u64) {
        let records = self.records.get(of).cloned().unwrap_or_default();
        // The fault that delayed the frames releases them almost simultaneously.
        let all = nanos(self.config.timing.heartbeat) / 3;
        let gap = all.min(ms * MS) / (records.len() as u64 + 1);
        for (i, bytes) in records.into_iter().enumerate() {
            let datagram = Datagram {
                from: of,
                content: Content::Frame(bytes),
            };
            self.schedule(self.now + gap * i as u64, Event::Arrive { to, datagram });
        }
    }
}
