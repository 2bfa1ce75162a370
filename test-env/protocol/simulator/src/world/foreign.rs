//! Simulates a foreign cluster on the same segment.

use std::rc::Rc;

use onemac_core::node::{Action, Input, Node, StartParams};
use onemac_core::time::Time;
use onemac_decisions::agent::{Agent, Output};
use onemac_decisions::configs::{Configs, SavedState};
use onemac_decisions::frames::Frames;
use onemac_decisions::sensors::NoSockets;

use super::{Event, World};
use crate::files::{self, SECRET};
use crate::network::{Content, Datagram};

const FOREIGN_SECRET: [u8; 32] = [8; 32];
/// The MAC address of every machine that claims to be a host, or to have a VIP.
pub(super) const FOREIGN_MAC: [u8; 6] = [8; 6];

impl World {
    /// Starts a foreign cluster's agent. Its incarnation is later than any of ours, so a host that
    /// trusted its reports would yield to it.
    pub(super) fn start_foreign_cluster(&mut self, named: usize, has_secret: bool) {
        let file = files::foreign_cluster_file(&self.config, named);
        let secret = if has_secret { SECRET } else { FOREIGN_SECRET };
        let frames = Frames::new(&file.config.cluster, &[secret], FOREIGN_MAC);
        let me = file.config.hosts[0].clone();
        let configs = Configs::new(file, SECRET, me, String::new(), SavedState::default());

        let now = Time(self.now);
        let params = StartParams {
            incarnation: 1 << 40,
            ..configs.start_params()
        };
        let agent = Agent::new(now, Node::start(params, now), configs, frames, [8; 8]);
        self.foreign_agent = Some((agent, named));
    }

    /// Lets the foreign agent send any messages that are due.
    pub(super) fn step_foreign_cluster(&mut self) {
        let Some((agent, from)) = &mut self.foreign_agent else {
            return;
        };
        let from = *from;
        for content in tick_foreign_agent(agent, Time(self.now)) {
            self.flood_foreign_frame(&Datagram { from, content });
        }
    }

    fn flood_foreign_frame(&mut self, frame: &Datagram) {
        for to in 0..self.hosts.len() {
            let impairment = self.hosts[to].port.inbound;
            if let Some(at) = impairment.delivery_time(&mut self.rng, self.now, &frame.content) {
                let datagram = frame.clone();
                self.schedule(at, Event::Arrive { to, datagram });
            }
        }
    }
}

/// Runs a foreign agent, whose kernel confirms everything at once, and returns its frames.
fn tick_foreign_agent(agent: &mut Agent, now: Time) -> Vec<Content> {
    agent.handle(now, Input::Tick);

    let mut frames = Vec::new();
    while let Some(output) = agent.poll(now, &mut NoSockets::default()) {
        match output {
            Output::Report(_, outgoing) => {
                let signed = outgoing
                    .messages
                    .iter()
                    .flat_map(|it| agent.frames().sign(it));
                frames.extend(signed.map(|frame| Content::Frame(Rc::from(frame))));
            }
            Output::Action(Action::Apply(change)) => {
                let change = change.id;
                agent.handle(now, Input::Committed { change, ok: true });
            }
            Output::Action(Action::Renew { lease_until }) => {
                agent.handle(now, Input::Renewed { until: lease_until })
            }
            _ => {}
        }
    }
    frames
}
