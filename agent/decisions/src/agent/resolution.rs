//! Runs the [address resolution probes](crate::resolution).

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::resolution::{LocalState, Reply, ResolutionMonitor};
use crate::sensors::Sensors;

impl Agent {
    /// Records a machine that the driver has found answering for a VIP before it created the agent.
    pub fn set_vip_holder(&mut self, now: Time, mac: [u8; 6]) {
        self.resolution.set_holder(now, mac);
        self.handle(now, Input::VipProbeReply { by: Some(mac) });
    }

    pub(super) fn read_neighbour_replies(&mut self, now: Time, sensors: &mut impl Sensors) {
        for reply in sensors.neighbour_replies() {
            self.handle_neighbour_reply(now, reply);
        }
    }

    /// Processes an ARP reply or neighbour advertisement from another machine. It may be for a VIP,
    /// or answer a router probe.
    fn handle_neighbour_reply(&mut self, now: Time, reply: Reply) {
        if self.configs.active().is_client_address(reply.address) {
            let (monitor, local) = self.resolution_parts(now);
            monitor.record_reply(&local, reply);
            return;
        }

        let mut routers = self.reachability.router_states();
        if routers.any(|(router, _)| router == reply.address) {
            self.resolution.record_router(reply);
        }
        drop(routers);

        if reply.is_for_this_host {
            self.reachability.handle_reply(reply.address, reply.mac());
        }
    }

    /// Runs a tick of the address resolution probes, and passes any new results to the core.
    pub(super) fn check_resolution(&mut self, now: Time, sensors: &mut impl Sensors) {
        let interface = sensors.interface();
        self.read_neighbour_replies(now, sensors);

        let (monitor, local) = self.resolution_parts(now);
        let (frames, inputs) = monitor.tick(&local, &interface, &mut sensors.arp_budget());

        self.early_outputs
            .push_back(Output::ResolutionProbes(frames));
        self.handle_all(now, inputs);
    }

    /// Returns whether this host replies to clients on behalf of hosts whose own replies are blocked.
    pub fn is_reply_proxy(&self) -> bool {
        self.resolution.is_proxy()
    }

    /// Returns whether this host must send a proxy reply to a client in this slice of `default`.
    pub fn replies_for_owner_of(&self, slice: u32) -> bool {
        self.resolution.replies_for_owner_of(self, slice)
    }

    fn resolution_parts(&mut self, now: Time) -> (&mut ResolutionMonitor, LocalState<'_>) {
        let local = LocalState {
            now,
            node: &self.node,
            config: self.configs.active(),
            name: &self.configs.me.name,
            delivery_probes: self.delivery.history(),
            reachability: &self.reachability,
            defect: self.defect,
        };
        (&mut self.resolution, local)
    }
}
