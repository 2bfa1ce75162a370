//! Starts and ends faults.

use onemac_core::node::Input;

use super::{Event, World};
use crate::clock::MS;
use crate::fault::{Fault, HostSet, PlannedFault};
use crate::network::{Impairment, Port, TOTAL_LOSS};

impl World {
    /// Injects a fault immediately, in addition to the plan.
    pub fn inject_fault(&mut self, fault: Fault) {
        self.plan.push(PlannedFault {
            at: self.now,
            fault,
        });
        self.start_fault(self.plan.len() - 1);
    }

    pub(super) fn start_fault(&mut self, index: usize) {
        let fault = self.plan[index].fault.clone();
        self.log(|| format!("FAULT: {fault:?}"));
        self.with_observer(|observer, world| observer.on_disturbance(world));

        self.has_cause_for_doubt |= !fault.is_benign();
        *self.counts.faults.entry(fault.kind()).or_default() += 1;
        if fault.duration_ms() > 0 {
            self.schedule(self.now + fault.duration_ms() * MS, Event::EndFault(index));
        }

        self.apply_fault(fault);
    }

    fn apply_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Kill { host } => self.crash_agent(host),
            Fault::PowerCut { host } => self.power_cut(host),
            Fault::OldSecret { host } => self.hosts[host].has_old_secret = true,
            Fault::Start { host, incarnation } => self.start(host, incarnation),
            Fault::Leave { host } => self.leave(host),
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
            } => self.freeze(host, ms, stops_clock, queue),

            Fault::DegradedNetwork {
                loss,
                duplicates,
                slow_ms,
            } => {
                self.network.loss = loss;
                self.network.duplicates = duplicates;
                self.network.slow_us = slow_ms * 1000;
            }

            Fault::Kernel {
                host,
                slow_ms,
                refuses,
            } => {
                let kernel = &mut self.hosts[host].kernel;
                kernel.slow_ms = slow_ms;
                kernel.refuses = refuses;
            }
            Fault::KernelStuck { host, ms } => {
                self.hosts[host].kernel.stuck_until = self.now + ms * MS;
                let latency = self.kernel_latency(host);
                self.knowledge.record_kernel_hang(host, self.now, latency);
            }
            Fault::NoRenewals { host, ms } => {
                self.hosts[host].kernel.no_renewals_until = self.now + ms * MS;
            }

            Fault::Replay { of, to, ms } => self.replay(of, to, ms),
            Fault::WallClock { host } => self.hosts[host].kernel.has_clock_jumped = true,
            Fault::NoCheckpoint { host, ms, removed } => {
                let machine = &mut self.hosts[host];
                machine.no_checkpoint_until = self.now + ms * MS;
                if removed {
                    machine.checkpoint = None;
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
    pub(super) fn end_fault(&mut self, index: usize) {
        self.with_observer(|observer, world| observer.on_disturbance(world));
        let fault = self.plan[index].fault.clone();
        self.set_fault_active(&fault, false);
        self.log(|| format!("the end of: {fault:?}"));
    }

    /// Activates or deactivates an ongoing fault.
    fn set_fault_active(&mut self, fault: &Fault, is_active: bool) {
        let count = |faults: &mut u32| *faults = if is_active { *faults + 1 } else { *faults - 1 };

        match *fault {
            Fault::Unplug {
                host, gossip_too, ..
            } => {
                if gossip_too {
                    count(&mut self.hosts[host].cannot_receive);
                    count(&mut self.hosts[host].cannot_send);
                }
                count(&mut self.hosts[host].unplug_faults);
                self.report_carrier(host);
            }
            Fault::Unhealthy { host, service, .. } => {
                count(&mut self.hosts[host].health_failures[service]);
                self.report_health(host, service);
            }
            Fault::ServerCrash { host, service, .. } => {
                let server = &mut self.hosts[host].servers[service];
                count(&mut server.crashes);
                if is_active {
                    server.close_socket();
                    self.has_cause_for_doubt = true;
                }
            }
            Fault::TrackedLinkDown { host, .. } => {
                count(&mut self.hosts[host].tracked_link_faults);
                self.report_links(host);
            }

            Fault::CannotReceive { host, .. } => count(&mut self.hosts[host].cannot_receive),
            Fault::CannotSend { host, .. } => count(&mut self.hosts[host].cannot_send),
            Fault::NoDelivery {
                host,
                peer_frames_too,
                ..
            } => {
                count(&mut self.hosts[host].no_delivery);
                if peer_frames_too {
                    count(&mut self.hosts[host].off_segment);
                }
            }
            Fault::NoIpv6Delivery { host, .. } => count(&mut self.hosts[host].no_ipv6_delivery),
            Fault::Ipv6RepliesLost { host, .. } => count(&mut self.hosts[host].ipv6_replies_lost),
            Fault::NoReturnPath { host, .. } => count(&mut self.hosts[host].no_return_path),
            Fault::ProbesLost { host, .. } => count(&mut self.hosts[host].probes_lost),
            Fault::RepliesLost { host, .. } => {
                self.hosts[host].replies_lost_since = is_active.then_some(self.now)
            }

            Fault::ForeignOwner { .. } => count(&mut self.foreign_owners),
            Fault::RouterDown { .. } => {
                count(&mut self.router.down);
                self.neighbours.clear();
            }
            _ => self.set_link_fault_active(fault, is_active),
        }
    }

    fn set_link_fault_active(&mut self, fault: &Fault, is_active: bool) {
        let none = Impairment::default();

        match *fault {
            Fault::Cut { from, to, .. } => {
                self.impair_links(from, to, Impairment::lossy(TOTAL_LOSS), is_active)
            }
            Fault::Link {
                from,
                to,
                loss,
                late_ms,
                ..
            } => {
                let impairment = Impairment {
                    loss,
                    late_ms,
                    ..none
                };
                self.impair_links(from, to, impairment, is_active);
            }
            Fault::SizeLimit {
                from,
                to,
                bytes: largest,
                ..
            } => self.impair_links(from, to, Impairment { largest, ..none }, is_active),
            Fault::Uplink {
                far,
                inbound_loss,
                blocks_outbound,
                ..
            } => self.impair_uplink(far, inbound_loss, blocks_outbound, is_active),

            Fault::Port {
                host,
                into: inbound,
                out: outbound,
                ..
            } if is_active => self.hosts[host].port = Port { inbound, outbound },
            Fault::Port { host, .. } => self.hosts[host].port = Port::default(),
            _ => {}
        }
    }

    fn impair_uplink(
        &mut self,
        far: HostSet,
        inbound_loss: u64,
        blocks_outbound: bool,
        is_active: bool,
    ) {
        for host in self.hosts_in(far) {
            self.hosts[host].uplink_loss = if is_active { inbound_loss } else { 0 };
            self.hosts[host].uplink_blocks = is_active && blocks_outbound;
        }

        let near = !far;
        if inbound_loss > 0 {
            self.impair_links(near, far, Impairment::lossy(inbound_loss), is_active);
        }
        if blocks_outbound {
            self.impair_links(far, near, Impairment::lossy(TOTAL_LOSS), is_active);
        }
    }

    fn impair_links(
        &mut self,
        senders: HostSet,
        receivers: HostSet,
        impairment: Impairment,
        is_active: bool,
    ) {
        for from in self.hosts_in(senders) {
            for to in self.hosts_in(receivers).filter(|&to| to != from) {
                self.network.set_impairment(from, to, impairment, is_active);
            }
        }
    }

    fn hosts_in(&self, set: HostSet) -> impl Iterator<Item = usize> + use<> {
        (0..self.config.hosts).filter(move |host| set & (1 << host) != 0)
    }

    /// Tells a host's agent if its service interface has lost or regained its carrier.
    fn report_carrier(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        let is_unplugged = machine.unplug_faults > 0;
        if machine.unplugged != is_unplugged {
            machine.unplugged = is_unplugged;
            self.feed_if_running(host, Input::Link { up: !is_unplugged });
        }
    }
}
