//! What a simulated agent reads from its host while it is polled.

use std::mem::take;
use std::ops::DerefMut;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::agent::Output;
use onemac_decisions::arp_budget::ArpBudget;
use onemac_decisions::delivery::{Evidence, Reception, WantedEvidence};
use onemac_decisions::reachability::Routers;
use onemac_decisions::reachability::default_router::DefaultRoutes;
use onemac_decisions::reachability::neighbours::Neighbourhood;
use onemac_decisions::relay::ResponderState;
use onemac_decisions::resolution::{Interface, Reply};
use onemac_decisions::sensors::{NoSockets, Sensors};

use super::probes::ProbeSockets;
use super::return_path::ReturnPath;
use super::router::bystander::NeighbourWatch;
use super::{World, resolution, router};
use crate::config::Config;

impl World {
    /// Returns an agent's next output.
    pub(super) fn poll(&mut self, host: usize) -> Option<Output> {
        let tapped_clients = self.tapped_clients(host);
        let bypassing_frames = self.bypassing_frames(host);

        let machine = &mut self.hosts[host];
        let agent = machine.node.as_mut()?;
        let now = machine.clock.read(self.now);
        if !self.config.probes {
            return agent.poll(now, &mut NoSockets::default());
        }

        let mut sensors = HostSensors {
            config: &self.config,
            host,
            has_carrier: !machine.unplugged,
            has_return_path: machine.no_return_path == 0,
            return_path: &mut machine.return_path,
            default_routes: &machine.default_routes,
            tapped_clients,
            bypassing_frames,
            probes: &mut machine.probes,
            arp_replies: &mut machine.arp_replies,
            arp_budget: &mut machine.arp_budget,
        };
        agent.poll(now, &mut sensors)
    }

    /// Returns the IP versions of the client frames that an agent's tap sees, if it is open.
    fn tapped_clients(&self, host: usize) -> PerVersion<bool> {
        let is_open = self.hosts[host].probes.collector.is_tap_open;
        let bypassing = self.bypassing_frames(host);
        let arrives = |version| *bypassing.get(version) || self.gets_client_frames(host, version);

        let [v4, v6] = IpVersion::BOTH.map(|version| is_open && arrives(version));
        PerVersion { v4, v6 }
    }

    /// Returns the IP versions whose frames arrive at a host without passing its rules.
    fn bypassing_frames(&self, host: usize) -> PerVersion<bool> {
        let is_bypassed = self.hosts[host].are_rules_bypassed();
        PerVersion {
            v4: is_bypassed,
            v6: is_bypassed && self.config.is_dual_stack,
        }
    }
}

struct HostSensors<'a> {
    config: &'a Config,
    host: usize,
    has_carrier: bool,
    has_return_path: bool,
    return_path: &'a mut ReturnPath,
    default_routes: &'a PerVersion<Option<DefaultRoutes>>,
    tapped_clients: PerVersion<bool>,
    bypassing_frames: PerVersion<bool>,
    probes: &'a mut ProbeSockets,
    arp_replies: &'a mut Vec<Reply>,
    arp_budget: &'a mut ArpBudget,
}

impl Sensors for HostSensors<'_> {
    fn interface(&mut self) -> Interface {
        resolution::interface(self.config, self.host, self.has_carrier)
    }

    fn neighbour_replies(&mut self) -> Vec<Reply> {
        take(self.arp_replies)
    }

    fn arp_budget(&mut self) -> impl DerefMut<Target = ArpBudget> {
        &mut *self.arp_budget
    }

    fn reception(&mut self, _: Time) -> Reception {
        let has_gossip_address = !self.config.own_network;
        self.probes.read(has_gossip_address)
    }

    fn evidence(&mut self, now: Time, wanted: WantedEvidence) -> Evidence {
        let collector = &mut self.probes.collector;
        let mut evidence =
            collector.collect(now, wanted, self.tapped_clients, self.bypassing_frames);

        self.return_path.check(now, self.has_return_path, wanted);
        evidence.cannot_serve = self.return_path.losses;
        evidence
    }

    fn routers(&mut self) -> Routers {
        Routers {
            addresses: router::addresses(self.config),
            can_probe: PerVersion {
                v4: self.has_carrier,
                v6: self.has_carrier && self.config.is_dual_stack,
            },
            default_routes: self.default_routes.clone(),
        }
    }

    fn watch_neighbours(&mut self, _: Time, _: &[[u8; 6]]) -> Neighbourhood {
        self.probes.neighbours.poll(self.config.bystander())
    }

    fn stop_watching_neighbours(&mut self) {
        self.probes.neighbours = NeighbourWatch::default();
    }

    fn responder(&mut self) -> ResponderState {
        ResponderState::Running
    }
}
