//! Tells the core and the status where a database may be outdated: on a second primary, or on a host
//! that waits for the last active one after a boot.

use onemac_core::node::Input;
use onemac_core::time::Time;

use super::Agent;

impl Agent {
    /// Returns the services in which a host is barred as a second primary.
    pub fn second_primaries(&self, host: &str) -> Vec<&String> {
        if host == self.configs.me.name {
            return self.healths.bars().iter().collect();
        }

        let details = self.node.details_of(host);
        let barred = details.barred.iter();
        barred
            .filter(|service| !details.awaited_hosts.contains_key(*service))
            .collect()
    }

    /// Returns the hosts that a host waits for after its boot, before it may take over a service.
    pub fn awaited_hosts_of(&self, host: &str, service: &str) -> Vec<String> {
        let awaited = if host == self.configs.me.name {
            self.healths.awaited_hosts().remove(service)
        } else {
            let details = self.node.details_of(host);
            details.awaited_hosts.get(service).cloned()
        };
        awaited.unwrap_or_default()
    }

    /// Returns the last active host of a service, according to a host's record.
    pub fn last_active_host_of(&self, host: &str, service: &str) -> Option<String> {
        let record = if host == self.configs.me.name {
            self.healths.last_active_hosts().remove(service)
        } else {
            self.node.details_of(host).last_active.get(service).cloned()
        };
        record.map(|record| record.host)
    }

    pub(super) fn update_primaries(&mut self, now: Time) {
        let config = self.configs.active();
        let me = &self.configs.me.name;

        let mut inputs = self.healths.update_bars(now, &self.node, config, me);
        let healths = &mut self.healths;
        inputs.extend(healths.update_boot_waits(&self.node, config, me, &self.roles));

        self.report_bars(now);
        self.handle_all(now, inputs);
    }

    /// Tells the core of any change to this host's bars and waits. Call this before the next report,
    /// in which a wait that has ended would look like a bar.
    pub(super) fn report_bars(&mut self, now: Time) {
        let mut services = self.healths.bars().clone();
        services.extend(self.healths.awaited_hosts().into_keys());

        if services != *self.node.bars_of(&self.configs.me.name) {
            self.handle(now, Input::Barred(services));
        }
    }
}
