//! Simulates machines outside the cluster: a foreign cluster on the same segment, and a machine
//! that already has the VIP.

use std::rc::Rc;

use onemac_core::node::{Action, Input, Node, StartParams};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Output};
use onemac_decisions::configs::{Configs, SavedState};
use onemac_decisions::frames::Frames;

use super::{Event, Host, World};
use crate::config::RunKind;
use crate::files::{self, SECRET};
use crate::network::{Content, Datagram};

impl World {
    /// Starts a foreign cluster's agent. Its incarnation is later than any of ours, so a host that
    /// trusted its reports would yield to it.
    pub(super) fn start_foreign_cluster(&mut self, named: usize, has_secret: bool) {
        let (file, now) = (
            files::foreign_cluster_file(&self.config, named),
            Time(self.now),
        );
        let frames = Frames::new(
            &file.config.cluster,
            &[if has_secret { SECRET } else { [8; 32] }],
            [8; 6],
        );
        let me = file.config.hosts[0].clone();
        let configs = Configs::new(file, SECRET, me, String::new(), SavedState::default());
        let node = Node::start(
            StartParams {
                incarnation: 1 << 40,
                ..configs.start_params()
            },
            now,
        );
        self.foreign_agent = Some((Agent::new(now, node, configs, frames, [8; 8]), named));
    }

    /// Lets the foreign agent send any messages that are due, and notifies joining hosts of whether
    /// another machine responds for the VIP.
    pub(super) fn step_foreign_machines(&mut self) {
        (0..self.hosts.len()).for_each(|host| self.check_vip_in_use(host));
        let (now, mut frames) = (Time(self.now), Vec::new());
        let Some((agent, from)) = &mut self.foreign_agent else {
            return;
        };
        agent.handle(now, Input::Tick);
        while let Some(output) = agent.poll(now) {
            match output {
                Output::Report(_, outgoing) => {
                    frames.extend(outgoing.messages.iter().flat_map(|m| agent.frames.sign(m)))
                }
                Output::Action(Action::Apply(change)) => agent.handle(
                    now,
                    Input::Committed {
                        change: change.id,
                        ok: true,
                    },
                ),
                Output::Action(Action::Renew { lease_until }) => {
                    agent.handle(now, Input::Renewed { until: lease_until })
                }
                _ => {}
            }
        }
        let from = *from;
        for content in frames
            .into_iter()
            .map(|frame| Content::Frame(Rc::from(frame)))
        {
            for to in 0..self.hosts.len() {
                if let Some(at) =
                    self.hosts[to]
                        .port
                        .0
                        .delivery_time(&mut self.rng, self.now, &content)
                {
                    self.schedule(
                        at,
                        Event::Arrive {
                            to,
                            datagram: Datagram {
                                from,
                                content: content.clone(),
                            },
                        },
                    );
                }
            }
        }
    }

    /// Notifies a joining host of whether a foreign owner responds for the VIP.
    pub(super) fn check_vip_in_use(&mut self, host: usize) {
        let joins = self.hosts[host]
            .node
            .as_ref()
            .is_some_and(|agent| agent.state() == HostState::Joining);
        // The kernel that accepts the joining host's slice responds as well. This only matters if
        // the hosts' files may differ.
        let slice = (self.config.services.len() as u32 - 1) * self.config.slices
            + host as u32 % self.config.slices;
        let accepts = |other: usize| other != host && self.accepted_slices(other).contains(slice);
        let may_not_hear =
            self.config.kind == RunKind::Admin || self.hosts.iter().any(|h| h.uses_old_secret);
        let is_answered = joins
            && (self.foreign_owners > 0
                || may_not_hear && (0..self.hosts.len()).any(accepts)
                || self.hears_unsolicited_reply(host));
        let h = &mut self.hosts[host];
        let now = h.clock.read(self.now);
        if !h.is_running(self.now) {
            return h.vip_holder.resume(now);
        }
        if is_answered {
            h.vip_holder
                .record_reply(now, super::relay::VIPS[0], [8; 6]);
        }
        if let Some(input) = h.vip_holder.poll(now, joins) {
            self.feed(host, input);
        }
    }

    /// Returns whether a serving host's unsolicited ARP reply reaches a host, which keeps that host
    /// from starting to serve.
    ///
    /// Safety must not depend on these replies, so they are simulated only in half of the runs with
    /// persistent faults, where they might prolong an outage.
    fn hears_unsolicited_reply(&mut self, to: usize) -> bool {
        let receiver = &self.hosts[to];
        let can_receive =
            receiver.cannot_receive + receiver.off_segment == 0 && !receiver.unplugged;
        let is_simulated =
            self.config.kind == RunKind::Persistent && self.config.seed.is_multiple_of(2);
        let arrives = |(from, sender): (usize, &Host)| {
            sender.is_running(self.now)
                && sender
                    .node
                    .as_ref()
                    .is_some_and(|agent| agent.may_advertise_vips())
                && sender.can_send_frames()
                && self
                    .network
                    .impairments(from, to)
                    .iter()
                    .chain([&sender.port.1, &receiver.port.0])
                    .all(|it| !self.rng.chance(it.loss))
        };
        is_simulated && can_receive && self.hosts.iter().enumerate().any(arrives)
    }
}
