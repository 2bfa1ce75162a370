//! Runs the [address resolution probes](crate::resolution).

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;
use crate::arp_budget::ArpBudget;
use crate::resolution::{Interface, LocalState, Reply, ResolutionMonitor, Transmit};

impl Agent {
    /// Records a machine that the driver has found answering for a VIP before it created the agent.
    pub fn set_vip_holder(&mut self, now: Time, mac: [u8; 6]) {
        self.resolution.set_holder(now, mac);
        self.handle(now, Input::VipProbeReply { by: Some(mac) });
    }

    /// Processes an ARP reply or neighbour advertisement from another machine. It may be for a VIP,
    /// or answer a router probe.
    pub fn handle_neighbour_reply(&mut self, now: Time, reply: Reply) {
        if self.configs.active().vips.contains(&reply.address) {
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

    /// Returns whether [`Self::check_resolution`] is due. An earlier call only costs CPU time.
    pub fn is_resolution_due(&self, now: Time) -> bool {
        now >= self.resolution.next_deadline()
    }

    /// Runs a tick of the address resolution probes, and passes any new results to the core. Returns
    /// the frames to send. All received replies must first be passed to
    /// [`Self::handle_neighbour_reply`].
    pub fn check_resolution(
        &mut self,
        now: Time,
        interface: Interface<'_>,
        budget: &mut ArpBudget,
    ) -> Vec<Transmit> {
        let (monitor, local) = self.resolution_parts(now);
        let (frames, inputs) = monitor.tick(&local, interface, budget);

        self.handle_all(now, inputs);
        frames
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
