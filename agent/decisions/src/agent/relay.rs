//! Runs this host's part in [relay mode](crate::relay). In the other link modes, it does nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::Link;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::relay::{LocalState, Refresh, Relay, Routes};
use crate::roles::holds;
use crate::sensors::Sensors;

impl Agent {
    /// Returns the state of relay mode.
    pub fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns the host to which neighbours send the traffic for each client address that has one.
    /// That is the receiver of a VIP, and the active host of a floating address.
    pub fn client_address_receivers(&self) -> BTreeMap<IpAddr, String> {
        let mut receivers = self.relay.receivers().clone();
        for (service, entry) in self.configs.active().floating_addresses() {
            if let Some(host) = self.claimant_of(&service.name) {
                receivers.insert(entry.address, host.to_owned());
            }
        }
        receivers
    }

    /// Returns the live host that claims an active/standby service.
    fn claimant_of(&self, service: &str) -> Option<&str> {
        if holds(&self.node.own_claims(), service) {
            return Some(&self.configs.me.name);
        }

        let hosts = self.configs.active().hosts.iter();
        let mut reports = hosts.filter_map(|host| self.node.live_report(&host.name));
        let report = reports.find(|report| holds(&report.claims, service))?;
        Some(&report.host)
    }

    /// Queues what relay mode needs from the driver.
    pub(super) fn run_relay(&mut self, now: Time, sensors: &mut impl Sensors) {
        if !self.is_relay_mode() {
            return;
        }

        let responder = sensors.responder();
        let spend_arp_budget = |limit| sensors.arp_budget().spend(now, limit);
        let (relay, local) = self.relay_parts();
        let actions = relay.poll(now, local, responder, spend_arp_budget);
        self.outputs.extend(actions.into_iter().map(Output::Relay));

        self.delivery.set_idle(self.relay.is_idle(now));
    }

    /// Returns the routes that the kernel must get before a change of slice states, if any.
    pub(super) fn routes_before_change(&mut self) -> Option<Routes> {
        if !self.is_relay_mode() {
            return None;
        }

        let (relay, local) = self.relay_parts();
        relay.routes_before_change(local)
    }

    /// Records the result of [`CountPackets`](crate::relay::RelayAction::CountPackets), or `None`
    /// if the count could not be read.
    pub fn record_packets_to_relay(&mut self, now: Time, packets: Option<u64>) {
        self.relay.record_packets(now, packets);
    }

    /// Returns whether announcements of the services' `addresses` must be repeated. They have this
    /// host's own MAC address in every link mode.
    pub fn address_refresh(&self) -> Refresh {
        let mut services = self.configs.active().services.iter();
        if services.all(|service| service.addresses.is_empty()) {
            return Refresh::Unneeded;
        }
        Refresh::of(&self.node, &self.configs)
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
