//! Runs this host's part in [relay mode](crate::relay). In the other link modes, it does nothing.

use onemac_config::Link;
use onemac_core::time::Time;

use super::Agent;
use crate::relay::{LocalState, Relay, RelayAction, ResponderState, Routes};

impl Agent {
    /// Returns the state of relay mode.
    pub fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns what relay mode needs from the driver. Call this after [`Self::poll`] has returned
    /// `None`, and execute the actions in order.
    ///
    /// `spend_arp_budget` counts a frame as [`BACKGROUND`](crate::arp_budget::BACKGROUND) traffic, and
    /// returns whether it may be sent.
    pub fn poll_relay(
        &mut self,
        now: Time,
        responder: ResponderState,
        spend_arp_budget: impl FnMut() -> bool,
    ) -> Vec<RelayAction> {
        if !self.is_relay_mode() {
            return Vec::new();
        }

        let (relay, local) = self.relay_parts();
        let actions = relay.poll(now, local, responder, spend_arp_budget);

        self.delivery.set_idle(self.relay.is_idle(now));
        actions
    }

    /// Returns the routes that the kernel must get before a change of slice states, if any.
    pub fn routes_before_change(&mut self) -> Option<Routes> {
        if !self.is_relay_mode() {
            return None;
        }

        let (relay, local) = self.relay_parts();
        relay.routes_before_change(local)
    }

    /// Records the result of [`RelayAction::CountPackets`], or `None` if the count could not be read.
    pub fn record_packets_to_relay(&mut self, now: Time, packets: Option<u64>) {
        self.relay.record_packets(now, packets);
    }

    /// Returns whether the cluster uses `link: relay`.
    pub fn is_relay_mode(&self) -> bool {
        self.configs.active().link == Link::Relay
    }

    fn relay_parts(&mut self) -> (&mut Relay, LocalState<'_>) {
        let local = LocalState {
            node: &self.node,
            configs: &self.configs,
            tests: self.delivery.relay_tests(),
            lease_until: self.lease_until,
            stop_deadline: self.stop_deadline(),
            is_installing_config: self.is_installing_config(),
            defect: self.defect,
        };
        (&mut self.relay, local)
    }
}
