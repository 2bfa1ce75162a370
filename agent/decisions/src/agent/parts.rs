//! Read access to the parts of an agent, and the settings that the driver passes on to them.

use onemac_core::report::EncodedFault;
use onemac_core::time::Time;

use super::Agent;
use crate::configs::Configs;
use crate::exchange::Exchange;
use crate::frames::{Frames, Key};
use crate::health::HealthTracker;
use crate::overload::Overloads;
use crate::reachability::Reachability;

impl Agent {
    /// Returns the active and staged configs.
    pub fn configs(&self) -> &Configs {
        &self.configs
    }

    /// Returns what signs the frames for the service network.
    pub fn frames(&self) -> &Frames {
        &self.frames
    }

    /// Returns the state of the message exchange with other hosts.
    pub fn exchange(&self) -> &Exchange {
        &self.exchange
    }

    /// Returns the health of the services.
    pub fn healths(&self) -> &HealthTracker {
        &self.healths
    }

    /// Returns the load of the services.
    pub fn overloads(&self) -> &Overloads {
        &self.overloads
    }

    /// Returns the state of the router probes.
    pub fn reachability(&self) -> &Reachability {
        &self.reachability
    }

    /// Returns the faults that affect this host's clients.
    pub fn faults(&self) -> &[EncodedFault] {
        &self.faults
    }

    /// Returns when this agent started.
    pub fn started(&self) -> Time {
        self.started
    }

    /// Returns when the hosts last agreed on a view.
    pub fn last_agreed(&self) -> Time {
        self.last_agreed
    }

    /// Returns the time until which the kernel keeps serving without this agent.
    pub fn lease_until(&self) -> Option<Time> {
        self.lease_until
    }

    /// Sets the faults that affect this host's clients, which are sent with its next report.
    pub fn set_faults(&mut self, faults: Vec<EncodedFault>) {
        self.faults = faults;
    }

    /// Replaces the keys for frames on the service network.
    pub fn set_frame_keys(&mut self, keys: &[Key]) {
        self.frames.set_keys(keys);
    }

    /// Sets the current name of the service interface.
    pub fn set_interface_name(&mut self, name: &str) {
        name.clone_into(&mut self.configs.interface);
    }

    /// Records whether gossip uses another network than the service interface.
    pub fn set_dedicated_network(&mut self, is_dedicated: bool) {
        self.exchange.set_dedicated_network(is_dedicated);
    }

    /// Records that applying the config file with this text has failed or was rolled back.
    pub fn forget_applied(&mut self, text: &str) {
        self.configs.forget_applied(text);
    }

    /// Returns the authentic messages in frames from the service network. Pass them to
    /// [`Self::receive`].
    pub fn read_frames<'a>(&mut self, frames: &'a [impl AsRef<[u8]>]) -> Vec<&'a [u8]> {
        self.frames.read(frames)
    }

    /// Returns whether frames from another cluster that uses our secret have arrived since the last
    /// call.
    pub fn take_secret_reuse_detected(&mut self) -> bool {
        self.frames.take_secret_reuse_detected()
    }
}
