//! Lends the agent the sockets and counters that it reads while it is polled.

use std::ops::DerefMut;
use std::sync::Arc;

use onemac_core::time::Time;
use onemac_decisions::agent::Output;
use onemac_decisions::arp_budget::ArpBudget;
use onemac_decisions::delivery::{Evidence, Reception, WantedEvidence};
use onemac_decisions::reachability::Routers;
use onemac_decisions::reachability::neighbours::Neighbourhood;
use onemac_decisions::relay::ResponderState;
use onemac_decisions::resolution::{Interface, Reply};
use onemac_decisions::sensors::Sensors;

use super::Driver;
use crate::daemon::context::Context;
use crate::daemon::network::probes::Probes;
use crate::daemon::network::relay::{RelayIo, Surroundings};
use crate::kernel::frames::arp_budget::BUDGET;
use crate::kernel::{Kernel, PathState};
use crate::util::clock;

impl Driver {
    /// Returns the agent's next output.
    pub(super) fn poll_agent(&mut self) -> Option<Output> {
        let mut sensors = HostSensors {
            probes: &mut self.probes,
            relay: &mut self.relay,
            context: &self.context,
            path: &self.path,
            kernel: &self.kernel,
        };
        self.agent.poll(clock::now(), &mut sensors)
    }
}

struct HostSensors<'a> {
    probes: &'a mut Probes,
    relay: &'a mut RelayIo,
    context: &'a Context,
    path: &'a PathState,
    kernel: &'a Arc<Kernel>,
}

impl Sensors for HostSensors<'_> {
    fn interface(&mut self) -> Interface {
        self.probes.interface(self.context, self.path)
    }

    fn neighbour_replies(&mut self) -> Vec<Reply> {
        self.probes.neighbour_replies(self.path)
    }

    fn arp_budget(&mut self) -> impl DerefMut<Target = ArpBudget> {
        BUDGET.lock()
    }

    fn reception(&mut self, now: Time) -> Reception {
        self.probes.receive(now, self.context, self.path)
    }

    fn evidence(&mut self, now: Time, wanted: WantedEvidence) -> Evidence {
        let config = &self.context.config;
        self.probes
            .evidence(now, wanted, config, self.path, self.kernel)
    }

    fn routers(&mut self) -> Routers {
        self.probes
            .routers(&self.context.config, self.path, self.kernel)
    }

    fn watch_neighbours(&mut self, now: Time, peers: &[[u8; 6]]) -> Neighbourhood {
        let around = Surroundings {
            config: &self.context.config,
            path: self.path,
            kernel: self.kernel,
            probes: self.probes,
            peers,
        };
        self.relay.watch_neighbours(now, around)
    }

    fn stop_watching_neighbours(&mut self) {
        self.relay.stop_watching_neighbours();
    }

    fn responder(&mut self) -> ResponderState {
        self.relay.ensure_responder(self.context, self.path)
    }
}
