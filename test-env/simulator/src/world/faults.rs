//! Injects and heals faults.

use onemac_core::node::{Input, Node};

use super::{Event, World};
use crate::clock::MS;
use crate::fault::{Fault, HostSet, Incarnation, PlannedFault};
use crate::name::name;
use crate::network::Impairment;

impl World {
    /// Injects a fault immediately, in addition to the plan.
    pub fn inject_fault(&mut self, fault: Fault) {
        self.plan.push(PlannedFault {
            at: self.now,
            fault,
        });
        self.start_fault(self.plan.len() - 1);
    }

    pub(super) fn start_fault(&mut self, i: usize) {
        let fault = self.plan[i].fault.clone();
        self.log(|| format!("FAULT: {fault:?}"));
        self.with_observer(|observer, world| observer.on_disturbance(world));
        *self.counts.faults.entry(fault.kind()).or_default() += 1;
        if fault.duration_ms() > 0 {
            self.schedule(self.now + fault.duration_ms() * MS, Event::EndFault(i));
        }
        match fault {
            Fault::Kill { host } => self.crash_agent(host),
            Fault::PowerCut { host } => self.power_cut(host),
            Fault::OldSecret { host } => self.hosts[host].has_old_secret = true,
            Fault::Start { host, incarnation } => self.start(host, incarnation),
            Fault::Leave { host } => self.operator(host, Input::Leave),
            Fault::Command { host, command } => self.command(host, command),
            Fault::Pause {
                host,
                ms,
                kernel_continues,
            } => self.pause(host, ms, kernel_continues),
            Fault::Freeze {
                host,
                ms,
                stops_clock,
                queue,
            } => {
                self.pause(host, ms, false);
                let h = &mut self.hosts[host];
                (h.kernel.is_frozen, h.queue_room) = (h.node.is_some(), queue);
                h.clock_stopped_at = Some(self.now).filter(|_| stops_clock && h.kernel.is_frozen);
            }
            Fault::DegradedNetwork {
                loss,
                duplicates,
                slow_ms,
            } => {
                (self.network.loss, self.network.duplicates) = (loss, duplicates);
                self.network.slow_us = slow_ms * 1000;
            }
            Fault::Kernel {
                host,
                slow_ms,
                refuses,
            } => {
                let kernel = &mut self.hosts[host].kernel;
                (kernel.slow_ms, kernel.refuses) = (slow_ms, refuses);
            }
            Fault::KernelStuck { host, ms } => {
                self.hosts[host].kernel.stuck_until = self.now + ms * MS;
                let takes = self.kernel_latency(host);
                self.knowledge.record_kernel_hang(host, self.now, takes);
            }
            Fault::NoRenewals { host, ms } => {
                self.hosts[host].kernel.no_renewals_until = self.now + ms * MS;
            }
            Fault::Replay { of, to, ms } => self.replay(of, to, ms),
            Fault::WallClock { host } => self.hosts[host].kernel.jumped = true,
            Fault::NoCheckpoint { host, ms, removed } => {
                let h = &mut self.hosts[host];
                h.no_checkpoint_until = self.now + ms * MS;
                if removed {
                    h.checkpoint = None;
                }
            }
            Fault::Edit { host, config } => self.hosts[host].file = config,
            Fault::Stage { host, config } => self.stage(host, config, false),
            Fault::Apply { host, config } => self.apply(host, config),
            Fault::ForeignCluster { named, has_secret } => {
                self.start_foreign_cluster(named, has_secret)
            }
            Fault::Upgrade { host } => self.upgrade(host),
            Fault::Restart { host } => self.restart(host, self.hosts[host].agent),
            _ => self.set_fault_active(&fault, true),
        }
    }

    /// Ends a fault that has a limited duration.
    pub(super) fn end_fault(&mut self, i: usize) {
        self.with_observer(|observer, world| observer.on_disturbance(world));
        let fault = self.plan[i].fault.clone();
        self.set_fault_active(&fault, false);
        self.log(|| format!("the end of: {fault:?}"));
    }

    /// Activates or deactivates an ongoing fault.
    fn set_fault_active(&mut self, fault: &Fault, begins: bool) {
        let count = |faults: &mut u32| *faults = if begins { *faults + 1 } else { *faults - 1 };
        let none = Impairment::default();
        match *fault {
            Fault::Cut { from, to, .. } => {
                self.link(from, to, Impairment { loss: 1000, ..none }, begins)
            }
            Fault::Uplink {
                far,
                inbound_loss,
                blocks_outbound,
                ..
            } => {
                for (_, h) in self
                    .hosts
                    .iter_mut()
                    .enumerate()
                    .filter(|(host, _)| far & (1 << host) != 0)
                {
                    (h.uplink_loss, h.uplink_blocks) = if begins {
                        (inbound_loss, blocks_outbound)
                    } else {
                        (0, false)
                    };
                }
                if inbound_loss > 0 {
                    self.link(
                        !far,
                        far,
                        Impairment {
                            loss: inbound_loss,
                            ..none
                        },
                        begins,
                    );
                }
                if blocks_outbound {
                    self.link(far, !far, Impairment { loss: 1000, ..none }, begins);
                }
            }
            Fault::Link {
                from,
                to,
                loss,
                late_ms,
                ..
            } => self.link(
                from,
                to,
                Impairment {
                    loss,
                    late_ms,
                    ..none
                },
                begins,
            ),
            Fault::SizeLimit {
                from, to, bytes, ..
            } => self.link(
                from,
                to,
                Impairment {
                    largest: bytes,
                    ..none
                },
                begins,
            ),
            Fault::Port {
                host, into, out, ..
            } => self.hosts[host].port = if begins { (into, out) } else { (none, none) },
            Fault::Unplug {
                host, gossip_too, ..
            } => self.plug(host, !begins, gossip_too),
            Fault::Unhealthy { host, service, .. } => {
                count(&mut self.hosts[host].health_failures[service]);
                self.report_health(host, service);
            }
            Fault::CannotReceive { host, .. } => count(&mut self.hosts[host].cannot_receive),
            Fault::CannotSend { host, .. } => count(&mut self.hosts[host].cannot_send),
            Fault::NoDelivery {
                host,
                peer_frames_too,
                ..
            } => {
                let h = &mut self.hosts[host];
                [&mut h.no_delivery]
                    .into_iter()
                    .chain(peer_frames_too.then_some(&mut h.off_segment))
                    .for_each(count);
            }
            Fault::NoIpv6Delivery { host, .. } => count(&mut self.hosts[host].no_ipv6_delivery),
            Fault::Ipv6RepliesLost { host, .. } => count(&mut self.hosts[host].ipv6_replies_lost),
            Fault::NoReturnPath { host, .. } => count(&mut self.hosts[host].no_return_path),
            Fault::ProbesLost { host, .. } => count(&mut self.hosts[host].probes_lost),
            Fault::RepliesLost { host, .. } => {
                self.hosts[host].replies_lost_since = begins.then_some(self.now)
            }
            Fault::ForeignOwner { .. } => count(&mut self.foreign_owners),
            Fault::RouterDown { .. } => count(&mut self.router.down),
            _ => {}
        }
    }

    /// Passes an operator command to an agent. A paused agent does not receive it.
    fn operator(&mut self, host: usize, input: Input) {
        if self.hosts[host].is_running(self.now) {
            self.feed(host, input);
        }
    }

    pub(super) fn report_all_health(&mut self, host: usize) {
        (0..self.config.services.len()).for_each(|service| self.report_health(host, service));
    }

    /// Passes the health check result to a host's agent if it has changed.
    fn report_health(&mut self, host: usize, service: usize) {
        let is_unhealthy = self.hosts[host].health_failures[service] > 0;
        let service = self.config.services[service].name.clone();
        let known = |node: &Node| node.as_member().unhealthy.contains(&service);
        if self.hosts[host]
            .node
            .as_ref()
            .is_none_or(|node| known(node) == is_unhealthy)
        {
            return;
        }
        self.operator(
            host,
            Input::Health {
                service,
                health_failure: is_unhealthy.then(|| "the check fails".into()),
            },
        );
    }

    fn pause(&mut self, host: usize, ms: u64, kernel_goes_on: bool) {
        let until = self.now + ms * MS;
        let h = &mut self.hosts[host];
        if h.node.is_some() && h.paused_until < until {
            h.paused_until = until;
            h.kernel_continues = kernel_goes_on;
            self.knowledge.record_stop(host, self.now);
            self.schedule(until, Event::Resume { host });
        }
    }

    fn link(&mut self, from: HostSet, to: HostSet, trouble: Impairment, begins: bool) {
        let all = self.config.hosts;
        let is_in = |hosts: HostSet, i: usize| hosts & (1 << i) != 0;
        for a in (0..all).filter(|&a| is_in(from, a)) {
            for b in (0..all).filter(|&b| is_in(to, b) && b != a) {
                self.network.set_impairment(a, b, trouble, begins);
            }
        }
    }

    fn plug(&mut self, host: usize, up: bool, gossip_too: bool) {
        let h = &mut self.hosts[host];
        for reasons in [&mut h.cannot_receive, &mut h.cannot_send]
            .into_iter()
            .filter(|_| gossip_too)
        {
            *reasons = if up { *reasons - 1 } else { *reasons + 1 };
        }
        h.plugs = if up { h.plugs - 1 } else { h.plugs + 1 };
        let up = h.plugs == 0;
        if h.unplugged == up {
            h.unplugged = !up;
            self.operator(host, Input::Link { up });
        }
    }

    /// Terminates the agent and starts one with the next protocol version.
    fn upgrade(&mut self, host: usize) {
        self.crash_agent(host);
        self.hosts[host].checkpoint = None;
        self.hosts[host].version += 1;
        self.start(host, Incarnation::Later);
    }

    /// Heals all link faults, kernel faults and pauses. Agents with a different configuration are
    /// given the correct one, agents that are leaving are terminated, and agents that are not
    /// running are started if `start` returns `true`.
    pub fn heal(&mut self, start: impl Fn(usize) -> bool) {
        self.log(|| "everything heals".into());
        self.with_observer(|observer, world| observer.on_disturbance(world));
        self.counts.impact_checked += u64::from(self.observer.on_heal());
        // A host that is left alone may mistake the silence for isolation until client frames
        // arrive.
        self.config.frames_every_ms = 100;
        self.network.clear_faults();
        // A foreign cluster keeps running, because it must have no effect.
        (self.foreign_owners, self.router.down) = (0, 0);
        self.plan.clear();
        // A datagram that would arrive more than two heartbeats from now is treated as part of the
        // faults and dropped.
        let late = self.now + 2 * self.config.timing.heartbeat.as_nanos() as u64;
        self.queue.retain(|q| match q.0.event {
            Event::Fault(_) | Event::EndFault(_) | Event::Restart { .. } | Event::Client => false,
            Event::Arrive { .. } => q.0.at <= late,
            _ => true,
        });
        self.schedule(self.now, Event::Client);
        let newest = self.newest_file();
        let version = self
            .hosts
            .iter()
            .map(|h| h.version)
            .max()
            .unwrap_or_default();
        for host in 0..self.config.hosts {
            self.heal_host(host);
            self.restore_host(host, newest, version);
            if start(host) {
                self.start(host, Incarnation::Later);
            }
        }
    }

    fn heal_host(&mut self, host: usize) {
        let h = &mut self.hosts[host];
        h.kernel.slow_ms = 3;
        h.kernel.refuses = 0;
        h.kernel.stuck_until = 0;
        h.kernel.no_renewals_until = 0;
        h.no_checkpoint_until = 0;
        let busy = !h.kernel.queue.is_empty();
        (
            h.cannot_receive,
            h.cannot_send,
            h.no_delivery,
            h.off_segment,
            h.plugs,
        ) = (0, 0, 0, 0, 0);
        (
            h.no_ipv6_delivery,
            h.no_return_path,
            h.probes_lost,
            h.replies_lost_since,
        ) = (0, 0, 0, None);
        h.ipv6_replies_lost = 0;
        (h.port, h.uplink_loss, h.uplink_blocks) = Default::default();
        h.unplugged = false;
        h.health_failures.fill(0);
        if h.paused_until > self.now {
            h.paused_until = self.now;
            self.resume(host);
        }
        if busy {
            self.schedule_kernel(host);
        }
        self.operator(host, Input::Link { up: true });
        self.report_all_health(host);
    }

    /// Restores a host to its normal state, as an operator would.
    fn restore_host(&mut self, host: usize, config: u8, version: u8) {
        let weight = self.cluster.hosts[&name(host)];
        self.hosts[host].file = config;
        self.stage(host, config, true);
        if !self.hosts[host].is_leaving() {
            self.operator(host, Input::Resume { service: None });
        }
        self.operator(host, Input::Weight(weight));
        let h = &mut self.hosts[host];
        // An agent that is being restarted has missed these commands.
        h.clear_saved_state();
        let outdated = h.other_config || h.version < version || h.uses_old_secret;
        (h.version, h.has_old_secret) = (version, false);
        if outdated && h.node.is_some() {
            self.log(|| format!("{} is given the right definition or version", name(host)));
            self.crash_agent(host);
            self.start(host, Incarnation::Later);
        }
        if self.hosts[host].is_leaving() {
            self.crash_agent(host);
        }
    }

    /// Kills an agent.
    pub fn kill(&mut self, host: usize) {
        self.log(|| format!("{} dies", name(host)));
        self.crash_agent(host);
    }
}
