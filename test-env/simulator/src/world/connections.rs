//! Simulates clients, which open connections to the hosts that serve them and close them at any
//! time.

use onemac_core::node::{ConntrackScan, Input};
use onemac_core::report::Claims;

use super::World;
use crate::config::CONNECTIONS_CLOSE_PERMILLE;
use crate::mask::Mask;

impl World {
    /// Drops the connections of a host whose lease has expired, because other hosts may have
    /// responded to them by now.
    ///
    /// In a run with nothing but pauses, they last until another host resets them.
    pub(super) fn drop_connections_if_expired(&mut self, host: usize) {
        let h = &self.hosts[host];
        if h.kernel.is_lease_valid(h.clock.read(self.now)) {
            return;
        }
        let lost = if self.keeps_paused_connections {
            self.reset_connections(host)
        } else {
            h.kernel.alive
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
        let has_lease = |it: &super::Host| {
            it.kernel.is_lease_valid(it.clock.read(self.now)) || it.kernel.has_pending_renewal()
        };
        let others = self
            .hosts
            .iter()
            .enumerate()
            .filter(|(i, other)| *i != host && has_lease(other))
            .filter(|(_, other)| self.now > other.outdated_lease_until);
        let states = others.flat_map(|(_, other)| other.kernel.current_and_queued(&self.config));
        states.fold(Mask::default(), |reset, states| {
            reset.or(&states.resets_of(&kernel.alive, host, kernel))
        })
    }

    /// Opens and closes connections, and lets agents scan conntrack.
    pub(super) fn churn_connections(&mut self) {
        let serves = self.served_slices();
        for (host, served) in serves.iter().enumerate() {
            self.drop_connections_if_expired(host);
            // A leaving host waits for its last connection to close, which takes forever in runs
            // where connections never close.
            let leaves = self.hosts[host].is_leaving() && self.config.connections_end > 0;
            let least = if leaves {
                CONNECTIONS_CLOSE_PERMILLE
            } else {
                0
            };
            let gone = self.rng.chance(self.config.connections_end.max(least));
            let kernel = &mut self.hosts[host].kernel;
            // Connections in slices that are neither accepted nor moving are refused and
            // permanently lost.
            let reached = kernel
                .holds
                .accepted
                .or(&kernel.holds.connections)
                .or(&kernel.holds.incoming);
            let cut = kernel.alive.minus(&reached);
            if !cut.is_empty() {
                self.counts.connection_losses += 1;
                self.observer.on_connections_cut(host, &cut, self.now);
            }
            kernel.alive = kernel.alive.and(&reached);
            kernel.connect(served, self.now);
            if gone {
                kernel.alive = Mask::default();
            }
            let moves = |h: &super::Host| {
                h.node
                    .as_ref()
                    .is_some_and(|n| n.moving_slices().values().any(|slices| !slices.is_empty()))
            };
            if moves(&self.hosts[host])
                && self.hosts[host].is_running(self.now)
                && self.rng.chance(200)
            {
                self.scan_conntrack(host);
            }
        }
    }

    fn scan_conntrack(&mut self, host: usize) {
        let h = &self.hosts[host];
        let slices = self.config.slices;
        let of = |i: usize| {
            h.kernel
                .alive
                .iter()
                .filter(move |bit| bit / slices == i as u32)
        };
        let services = self.config.services.iter().enumerate();
        let alive: Claims = services
            .map(|(i, s)| (s.name.clone(), of(i).map(|bit| bit % slices).collect()))
            .collect();
        let scan = ConntrackScan {
            at: h.clock.read(self.now),
            alive,
            ..ConntrackScan::default()
        };
        self.feed(host, Input::Scanned(scan));
    }
}
