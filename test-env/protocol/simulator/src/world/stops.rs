//! Asks agents to stop, and ends the connections that they give up at the stop timeout.

use onemac_core::report::Claims;

use super::World;

impl World {
    /// Asks a running agent to stop, as systemd does.
    pub fn leave(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some((agent, now)) = machine.running_agent(self.now) else {
            return;
        };

        if agent.stop_deadline().is_none() {
            let timeout = agent.configs().active().timing.stop_timeout();
            machine.stop_timeout_at = now + timeout;
        }
        self.step(host, |agent, now| agent.leave(now, true));
    }

    /// Makes a stopping agent give up its connections, as a second signal does.
    pub fn end_stop_wait(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.stop_timeout_at = machine.clock.read(self.now);
        self.step_if_running(host, |agent, now| agent.end_stop_wait(now));
    }

    /// Ends the connections that a stopping agent has given up. Those that it gives up too early
    /// stay alive, so that the checkers report their loss.
    pub(super) fn drop_abandoned_connections(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let Some(agent) = &machine.node else { return };
        let slices = agent.abandoned_slices();
        if slices.is_empty() || machine.clock.read(self.now) < machine.stop_timeout_at {
            return;
        }

        let mut abandoned = Claims::new();
        for (service, slice) in slices {
            abandoned.entry(service.clone()).or_default().insert(*slice);
        }

        let kernel = &mut machine.kernel;
        let remaining = kernel.alive.minus(&self.config.mask(&abandoned));
        self.counts.stop_timeouts += u64::from(remaining != kernel.alive);
        kernel.alive = remaining;
    }
}
