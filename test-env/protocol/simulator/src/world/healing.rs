//! Ends a run's fault phase, by healing every fault and undoing what the operator did.

use onemac_core::node::Input;
use onemac_decisions::commands::AdminCommand;

use super::{Event, Host, World};
use crate::clock::nanos;
use crate::config::BUSY_CLIENT_INTERVAL_MS;
use crate::fault::Incarnation;
use crate::kernel::Kernel;
use crate::name::name;
use crate::network::Port;

impl World {
    /// Heals all link faults, kernel faults and pauses. Agents with a different configuration are
    /// given the correct one, agents that are leaving are terminated, and agents that are not
    /// running are started if `start` returns `true`.
    pub fn heal(&mut self, start: impl Fn(usize) -> bool) {
        self.log(|| "everything heals".into());
        self.with_observer(|observer, world| observer.on_disturbance(world));
        self.counts.impact_checked += u64::from(self.observer.on_heal());

        // A foreign cluster keeps running, because it must have no effect.
        self.network.clear_faults();
        self.foreign_owners = 0;
        if std::mem::take(&mut self.router.down) > 0 {
            self.neighbours.clear();
        }
        self.cancel_plan();

        // A host that is left alone may mistake the silence for isolation until client frames
        // arrive.
        self.config.frames_every_ms = BUSY_CLIENT_INTERVAL_MS;
        self.schedule(self.now, Event::Client);

        let newest = self.newest_file();
        let version = self.hosts.iter().map(|it| it.version).max().unwrap_or(0);
        for host in 0..self.config.hosts {
            self.heal_host(host);
            self.restore_host(host, newest, version);
            if start(host) {
                self.start(host, Incarnation::Later);
            }
        }
    }

    fn cancel_plan(&mut self) {
        self.plan.clear();

        // A datagram that would arrive later than this is treated as part of the faults.
        let last_arrival = self.now + 2 * nanos(self.config.timing.heartbeat);
        self.queue.retain(|at, event| match event {
            Event::Fault(_) | Event::EndFault(_) | Event::Restart { .. } | Event::Client => false,
            Event::Arrive { .. } => at <= last_arrival,
            _ => true,
        });
    }

    fn heal_host(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.clear_faults();

        let has_queued_requests = !machine.kernel.queue.is_empty();
        if machine.is_paused(self.now) {
            machine.paused_until = self.now;
            self.resume(host);
        }
        if has_queued_requests {
            self.schedule_kernel(host);
        }

        self.feed_if_running(host, Input::Link { up: true });
        self.report_all_health(host);
    }

    /// Restores a host to its normal state, as an operator would.
    fn restore_host(&mut self, host: usize, config: u8, version: u8) {
        let weight = self.cluster.hosts[&name(host)];
        self.hosts[host].file = config;
        self.stage(host, config, true);

        if !self.hosts[host].is_leaving() {
            let resume = AdminCommand::Resume { service: None };
            self.step_if_running(host, |agent, now| agent.submit_command(now, None, resume));
        }
        // The command would refuse a weight of 0 until another host has recovered.
        self.feed_if_running(host, Input::Weight(weight));

        let machine = &mut self.hosts[host];
        // An agent that is being restarted has missed these commands.
        machine.clear_saved_state();

        let is_outdated =
            machine.has_other_config || machine.version < version || machine.uses_old_secret;
        machine.version = version;
        machine.has_old_secret = false;
        if is_outdated && machine.node.is_some() {
            self.log(|| format!("{} is given the right config or version", name(host)));
            self.crash_agent(host);
            self.start(host, Incarnation::Later);
        }

        if self.hosts[host].is_leaving() {
            self.crash_agent(host);
        }
    }
}

impl Host {
    fn clear_faults(&mut self) {
        self.kernel.slow_ms = Kernel::USUAL_DELAY_MS;
        self.kernel.refuses = 0;
        self.kernel.stuck_until = 0;
        self.kernel.no_renewals_until = 0;
        self.no_checkpoint_until = 0;
        self.health_failures.fill(0);
        for server in &mut self.servers {
            server.crashes = 0;
        }
        self.tracked_link_faults = 0;

        self.unplug_faults = 0;
        self.unplugged = false;
        self.port = Port::default();
        self.uplink_loss = 0;
        self.uplink_blocks = false;

        self.cannot_receive = 0;
        self.no_delivery = 0;
        self.no_ipv6_delivery = 0;
        self.off_segment = 0;

        self.cannot_send = 0;
        self.no_return_path = 0;
        self.probes_lost = 0;
        self.replies_lost_since = None;
        self.ipv6_replies_lost = 0;
    }
}
