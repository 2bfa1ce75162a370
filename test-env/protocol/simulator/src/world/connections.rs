//! Simulates clients, which open connections to the hosts that serve them and close them at any
//! time.

use onemac_core::node::{ConntrackScan, Input};
use onemac_core::report::Claims;

use super::World;
use crate::config::CONNECTIONS_CLOSE_PERMILLE;
use crate::mask::Mask;

/// The probability that an agent with moving slices scans conntrack in one check interval.
const SCAN_PERMILLE: u64 = 200;

impl World {
    /// Drops the connections of a host whose lease has expired, because other hosts may have
    /// responded to them by now.
    ///
    /// In a run with nothing but pauses, they last until another host resets them.
    pub(super) fn drop_connections_if_expired(&mut self, host: usize) {
        let machine = &self.hosts[host];
        if machine.has_lease(self.now) {
            return;
        }

        let lost = if self.keeps_paused_connections {
            self.reset_connections(host)
        } else {
            machine.kernel.alive
        };
        self.counts.connection_losses += u64::from(!lost.is_empty());
        if self.keeps_paused_connections && !lost.is_empty() {
            self.observer.on_connections_reset(host, &lost, self.now);
        }

        let kernel = &mut self.hosts[host].kernel;
        kernel.alive = kernel.alive.minus(&lost);
    }

    /// Returns the slices in which other hosts reset a host's connections, or have asked their
    /// kernels to. Hosts that have just woken up with a stopped clock are ignored, as in the check
    /// for resets.
    fn reset_connections(&self, host: usize) -> Mask {
        let kernel = &self.hosts[host].kernel;

        self.other_hosts(host)
            .map(|(_, peer)| peer)
            .filter(|peer| peer.has_lease(self.now) || peer.kernel.has_pending_renewal())
            .filter(|peer| self.now > peer.outdated_lease_until)
            .flat_map(|peer| peer.kernel.current_and_queued(&self.config))
            .map(|states| states.resets_of(&kernel.alive, host, kernel))
            .collect()
    }

    /// Opens and closes connections, and lets agents scan conntrack.
    pub(super) fn churn_connections(&mut self) {
        let with_clients = self.slices_with_clients();
        for (host, served) in self.served_slices().iter().enumerate() {
            self.drop_connections_if_expired(host);
            self.drop_refused_connections(host);
            self.update_drain_timeouts(host);
            self.forget_old_orphans(host);

            let in_use = served.and(&with_clients);
            self.hosts[host].kernel.connect(&in_use, self.now);
            if self.rng.chance(self.close_permille(host)) {
                self.hosts[host].kernel.alive = Mask::default();
            }

            if self.wants_scan(host) && self.rng.chance(SCAN_PERMILLE) {
                self.scan_conntrack(host);
            }
        }
    }

    /// Drops the connections in slices that are neither accepted nor moving.
    fn drop_refused_connections(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let kernel = &mut machine.kernel;
        let open_slices = kernel.installed.accepted.or(&kernel.installed.connections);
        let refused = kernel.alive.minus(&open_slices);
        kernel.alive = kernel.alive.minus(&refused);

        let cut = refused.minus(&machine.drain_timeouts.expired);
        if !cut.is_empty() {
            self.counts.connection_losses += 1;
            self.observer.on_connections_cut(host, &cut, self.now);

            let given_up = cut.and(&self.tracked_slices(host));
            self.observer
                .on_connections_given_up(host, &given_up, self.now);
        }
    }

    /// Returns the probability that a host's connections close now. A leaving host waits for its
    /// last one, so slow connections are hurried there.
    fn close_permille(&self, host: usize) -> u64 {
        let usual = self.config.connections_end;
        if usual > 0 && self.hosts[host].is_leaving() {
            usual.max(CONNECTIONS_CLOSE_PERMILLE)
        } else {
            usual
        }
    }

    fn wants_scan(&self, host: usize) -> bool {
        let machine = &self.hosts[host];
        let mut moving = machine
            .node
            .iter()
            .flat_map(|it| it.moving_slices().values());
        machine.is_running(self.now) && moving.any(|slices| !slices.is_empty())
    }

    fn scan_conntrack(&mut self, host: usize) {
        let machine = &self.hosts[host];

        let mut alive = Claims::new();
        for (index, service) in self.config.services.iter().enumerate() {
            let bits = self.config.slices_of(index);
            let in_use = machine.kernel.alive.iter().filter(|bit| bits.contains(bit));
            let slices = in_use.map(|bit| bit - bits.start).collect();
            alive.insert(service.name.clone(), slices);
        }

        let scan = ConntrackScan {
            at: machine.clock.read(self.now),
            alive,
            ..ConntrackScan::default()
        };
        self.feed(host, Input::Scanned(scan));
    }
}
