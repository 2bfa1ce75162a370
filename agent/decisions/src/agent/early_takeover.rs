//! Feeds [`crate::early_takeover`], and passes its decisions on to the driver.

use std::collections::BTreeMap;

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::early_takeover::{EarlyTakeovers, Facts};

impl Agent {
    /// Records that the DNS server of a service has closed the socket that it had at its last passed
    /// check. Look for that once per heartbeat.
    pub fn record_closed_port(&mut self, now: Time, service: &str) {
        if self.early_takeover.record_closed_port(now, service) {
            self.handle(now, Input::DetailsChanged);
        }
    }

    /// Returns the last [`Output::EarlyTakeover`].
    pub fn early_takeovers(&self) -> &EarlyTakeovers {
        self.early_takeover.current()
    }

    /// Returns how often this host has begun to answer early, for each service that may do so.
    pub fn early_takeover_counts(&self) -> BTreeMap<String, u64> {
        self.early_takeover.counts()
    }

    /// Follows a new configuration. An emulated earlier release has no early takeover.
    pub(super) fn sync_early_takeover(&mut self) {
        if self.exchange.has_current_protocol() {
            self.early_takeover.sync(self.configs.active());
        }
    }

    pub(super) fn update_early_takeover(&mut self, now: Time) {
        let facts = Facts {
            node: &self.node,
            config: self.configs.active(),
            me: &self.configs.me.name,
            has_lease: self.lease_until.is_some_and(|until| now < until),
            healths: &self.healths,
            receivers: self.is_relay_mode().then(|| self.relay.receivers()),
        };

        if let Some(takeovers) = self.early_takeover.update(now, facts) {
            self.outputs
                .push_back(Output::EarlyTakeover(takeovers.clone()));
        }
    }
}
