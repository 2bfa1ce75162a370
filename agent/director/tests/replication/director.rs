//! One director: the shipped state machines, driven as the agent drives them.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_director::replication::briefing::{Briefing, Standing};
use onemac_director::replication::{CLOCK_OFFSET, Limits, Message, Peer, Reading, Replica};

use crate::kernel::{CAPACITY, Kernel, SERVICE, Slots};
use crate::unacknowledged::{self, Exception, UnacknowledgedAgent};

const READING_INTERVAL: Duration = Duration::from_secs(2);
const JOINING: Duration = Duration::from_secs(1);
pub const LIMITS: Limits = Limits {
    own: 100,
    inherited: CAPACITY,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Design {
    Current,
    /// The control, whose reports have no times and no acknowledgements.
    Unacknowledged,
}

/// What a director sends. Each design ignores the other's.
pub enum Payload {
    Current(Message),
    Unacknowledged(Vec<Exception>),
}

enum Agent {
    Current(Box<Replica>, Briefing),
    Unacknowledged(UnacknowledgedAgent),
}

impl Agent {
    fn start(design: Design, now: Time) -> Self {
        match design {
            Design::Current => {
                Agent::Current(Box::new(Replica::new(now, LIMITS)), Briefing::default())
            }
            Design::Unacknowledged => Agent::Unacknowledged(UnacknowledgedAgent::default()),
        }
    }
}

pub struct Director {
    /// Its own clock, which restarts at every boot.
    pub now: Time,
    pub kernel: Kernel,
    pub design: Design,
    /// When it was connected to the network, if it is.
    pub connected_at: Option<Time>,
    pub is_drained: bool,
    pub incarnation: u64,
    agent: Agent,
    reading_due: Time,
    slots_changed_at: Option<Time>,
}

impl Director {
    pub fn boot(design: Design, persistence: Option<Duration>, incarnation: u64) -> Self {
        let now = Time::default() + CLOCK_OFFSET;
        Director {
            now,
            kernel: Kernel::new(persistence),
            design,
            connected_at: Some(now),
            is_drained: false,
            incarnation,
            agent: Agent::start(design, now),
            reading_due: now,
            slots_changed_at: None,
        }
    }

    /// Replaces the agent, but keeps the kernel's maps, the slices and the incarnation.
    pub fn restart(&mut self, design: Design) {
        self.design = design;
        self.agent = Agent::start(design, self.now);
        self.reading_due = self.now;
        self.slots_changed_at = None;
        if let Agent::Unacknowledged(agent) = &mut self.agent {
            agent.waits_until = Some(self.now);
        }
    }

    pub fn has_been_connected_for(&self, duration: Duration) -> bool {
        self.connected_at
            .is_some_and(|at| self.now >= at + duration)
    }

    pub fn has_joined(&self) -> bool {
        self.has_been_connected_for(JOINING)
    }

    pub fn as_peer(&self) -> Peer {
        let state = match (self.has_joined(), self.is_drained) {
            (false, _) => HostState::Joining,
            (true, false) => HostState::Serving,
            (true, true) => HostState::Draining,
        };
        Peer {
            incarnation: self.incarnation,
            state,
            replicates: self.design == Design::Current,
        }
    }

    pub fn is_waiting(&self) -> bool {
        match &self.agent {
            Agent::Current(_, briefing) => briefing.is_waiting(SERVICE),
            Agent::Unacknowledged(agent) => agent.waits_until > Some(self.now),
        }
    }

    pub fn is_overflowing(&self) -> bool {
        matches!(&self.agent, Agent::Current(replica, _) if replica.is_overflowing())
    }

    pub fn set_slots(&mut self, slots: Slots) {
        if self.kernel.slots != slots {
            self.kernel.slots = slots;
            self.slots_changed_at = Some(self.now);
            self.reading_due = self.now;
        }
    }

    pub fn follow_cluster(&mut self, peers: BTreeMap<String, Peer>, standing: Standing) {
        match &mut self.agent {
            Agent::Current(replica, briefing) => {
                replica.set_peers(self.now, peers);
                if briefing.update(self.now, SERVICE, standing) {
                    replica.request_briefing(self.now, self.now);
                }
            }
            Agent::Unacknowledged(agent) => {
                if agent.set_peers(self.now, peers) {
                    self.reading_due = self.now;
                }
            }
        }
    }

    pub fn receive(&mut self, from: &str, payload: Payload) {
        match (&mut self.agent, payload) {
            (Agent::Current(replica, _), Payload::Current(message)) => {
                replica.receive(self.now, from, message)
            }
            (Agent::Unacknowledged(_), Payload::Unacknowledged(report)) => {
                unacknowledged::import(&mut self.kernel, self.now, report)
            }
            (Agent::Current(..), Payload::Unacknowledged(_))
            | (Agent::Unacknowledged(_), Payload::Current(_)) => {}
        }
    }

    /// Does what is due, and returns the messages to send.
    pub fn work(&mut self, kernel_fails: bool) -> Vec<(String, Payload)> {
        let now = self.now;
        let reading = self.read_if_due().filter(|_| !kernel_fails);
        let (replica, briefing) = match &mut self.agent {
            Agent::Current(replica, briefing) => (replica, briefing),
            Agent::Unacknowledged(agent) => {
                let reports = reading
                    .iter()
                    .flat_map(|reading| agent.report(now, reading));
                return reports
                    .map(|(to, report)| (to, Payload::Unacknowledged(report)))
                    .collect();
            }
        };

        if let Some(reading) = reading {
            for (map, entry) in replica.record_reading(now, reading) {
                self.kernel.forget(&map, &entry);
            }
        }

        for map in replica.due_maps(now) {
            let edits = replica.reconcile(now, &map, self.kernel.elements(now, &map));
            if kernel_fails {
                replica.record_failed_install(now, &map);
            } else {
                assert!(self.kernel.edit(now, &map, &edits), "{map:?} is full");
            }
        }

        let actions = replica.poll(now);
        if actions.wants_reading {
            self.reading_due = now;
        }
        if let Some(id) = actions.briefed {
            briefing.record_completion(id);
        }

        let messages = actions.messages.into_iter();
        messages
            .map(|(to, message)| (to, Payload::Current(message)))
            .collect()
    }

    fn read_if_due(&mut self) -> Option<Reading> {
        if self.now < self.reading_due {
            return None;
        }
        self.reading_due = self.now + READING_INTERVAL;

        let services =
            [false, true].map(|is_ipv6| self.kernel.read(self.now, is_ipv6, self.slots_changed_at));
        Some(Reading {
            started_at: self.now,
            slots: Some(self.kernel.slots.digest()),
            services: services.into(),
        })
    }
}
