//! Injects and heals faults.

use onemac_core::node::{Input, Node};

use super::{Event, World};
use crate::clock::MS;
use crate::fault::{Fault, Hosts, Incarnation, Planned};
use crate::name::name;
use crate::network::Damage;

impl World {
    /// Injects a fault immediately, in addition to the plan.
    pub fn befall(&mut self, fault: Fault) {
        self.plan.push(Planned { at: self.now, fault });
        self.fault(self.plan.len() - 1);
    }

    pub(super) fn fault(&mut self, i: usize) {
        let fault = self.plan[i].fault.clone();
        self.tell(|| format!("FAULT: {fault:?}"));
        self.show(|observer, world| observer.stirs(world));
        *self.counts.faults.entry(fault.kind()).or_default() += 1;
        if fault.lasts_ms() > 0 {
            self.at(self.now + fault.lasts_ms() * MS, Event::Mend(i));
        }
        match fault {
            Fault::Kill { host } => self.agent_dies(host),
            Fault::PowerCut { host } => self.power_cut(host),
            Fault::OldSecret { host } => self.hosts[host].has_old_secret = true,
            Fault::Start { host, incarnation } => self.start(host, incarnation),
            Fault::Leave { host } => self.operator(host, Input::Leave),
            Fault::Command { host, command } => self.command(host, command),
            Fault::Pause { host, ms, kernel_goes_on } => self.pause(host, ms, kernel_goes_on),
            Fault::Weather { loss, doubles, slow_ms } => {
                (self.network.loss, self.network.doubles) = (loss, doubles);
                self.network.slow_us = slow_ms * 1000;
            }
            Fault::Kernel { host, slow_ms, refuses } => {
                let kernel = &mut self.hosts[host].kernel;
                (kernel.slow_ms, kernel.refuses) = (slow_ms, refuses);
            }
            Fault::KernelStuck { host, ms } => {
                self.hosts[host].kernel.stuck_until = self.now + ms * MS;
                let takes = self.takes(host);
                self.knowledge.hangs(host, self.now, takes);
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
            Fault::Edit { host, definition } => self.hosts[host].file = definition,
            Fault::Stage { host, definition } => self.stage(host, definition, false),
            Fault::Apply { host, definition } => self.apply(host, definition),
            Fault::Stranger { named, has_secret } => self.stranger_starts(named, has_secret),
            Fault::Upgrade { host } => self.upgrade(host),
            Fault::Restart { host } => self.restart(host, self.hosts[host].agent),
            _ => self.turn(&fault, true),
        }
    }

    /// Ends a fault that has a limited duration.
    pub(super) fn mend(&mut self, i: usize) {
        self.show(|observer, world| observer.stirs(world));
        let fault = self.plan[i].fault.clone();
        self.turn(&fault, false);
        self.tell(|| format!("the end of: {fault:?}"));
    }

    /// Activates or deactivates an ongoing fault.
    fn turn(&mut self, fault: &Fault, begins: bool) {
        let count = |faults: &mut u32| *faults = if begins { *faults + 1 } else { *faults - 1 };
        let none = Damage::default();
        match *fault {
            Fault::Cut { from, to, .. } => self.link(from, to, Damage { loss: 1000, ..none }, begins),
            Fault::Link { from, to, loss, late_ms, .. } => {
                self.link(from, to, Damage { loss, late_ms, ..none }, begins)
            }
            Fault::Narrow { from, to, bytes, .. } => {
                self.link(from, to, Damage { largest: bytes, ..none }, begins)
            }
            Fault::Port { host, into, out, .. } => {
                self.hosts[host].port = if begins { (into, out) } else { (none, none) }
            }
            Fault::Unplug { host, gossip_too, .. } => self.plug(host, !begins, gossip_too),
            Fault::Ill { host, service, .. } => {
                count(&mut self.hosts[host].ill[service]);
                self.tell_health(host, service);
            }
            Fault::Deaf { host, .. } => count(&mut self.hosts[host].deaf),
            Fault::Mute { host, .. } => count(&mut self.hosts[host].mute),
            Fault::Unreached { host, by_nobody, .. } => {
                let h = &mut self.hosts[host];
                [&mut h.unreached]
                    .into_iter()
                    .chain(by_nobody.then_some(&mut h.off_the_wire))
                    .for_each(count);
            }
            Fault::HalfDeaf { host, .. } => count(&mut self.hosts[host].unreached6),
            Fault::Muffled { host, .. } => count(&mut self.hosts[host].muffled),
            Fault::AnswersVanish { host, .. } => self.hosts[host].answers_vanish = begins.then_some(self.now),
            Fault::ForeignOwner { .. } => count(&mut self.foreign_owners),
            Fault::RouterDown { .. } => count(&mut self.router.down),
            _ => {}
        }
    }

    /// Passes an operator command to an agent. A paused agent does not receive it.
    fn operator(&mut self, host: usize, input: Input) {
        if self.hosts[host].awake(self.now) {
            self.feed(host, input);
        }
    }

    pub(super) fn tell_healths(&mut self, host: usize) {
        (0..self.config.services.len()).for_each(|service| self.tell_health(host, service));
    }

    /// Passes the health check result to a host's agent if it has changed.
    fn tell_health(&mut self, host: usize, service: usize) {
        let ill = self.hosts[host].ill[service] > 0;
        let service = self.config.services[service].name.clone();
        let known = |node: &Node| node.as_member().ill.contains(&service);
        if self.hosts[host].node.as_ref().is_none_or(|node| known(node) == ill) {
            return;
        }
        self.operator(host, Input::Health { service, ill: ill.then(|| "the check fails".into()) });
    }

    fn pause(&mut self, host: usize, ms: u64, kernel_goes_on: bool) {
        let until = self.now + ms * MS;
        let h = &mut self.hosts[host];
        if h.node.is_some() && h.paused_until < until {
            h.paused_until = until;
            h.kernel_goes_on = kernel_goes_on;
            self.knowledge.stops(host, self.now);
            self.at(until, Event::Resume { host });
        }
    }

    fn link(&mut self, from: Hosts, to: Hosts, trouble: Damage, begins: bool) {
        let all = self.config.hosts;
        let is_in = |hosts: Hosts, i: usize| hosts & (1 << i) != 0;
        for a in (0..all).filter(|&a| is_in(from, a)) {
            for b in (0..all).filter(|&b| is_in(to, b) && b != a) {
                self.network.trouble(a, b, trouble, begins);
            }
        }
    }

    fn plug(&mut self, host: usize, up: bool, gossip_too: bool) {
        let h = &mut self.hosts[host];
        for reasons in [&mut h.deaf, &mut h.mute].into_iter().filter(|_| gossip_too) {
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
        self.agent_dies(host);
        self.hosts[host].checkpoint = None;
        self.hosts[host].version += 1;
        self.start(host, Incarnation::Later);
    }

    /// Heals all link faults, kernel faults and pauses. Agents with a different configuration are given the correct
    /// one, agents that are leaving are terminated, and agents that are not running are started if `start` returns
    /// `true`.
    pub fn heal(&mut self, start: impl Fn(usize) -> bool) {
        self.tell(|| "everything heals".into());
        self.show(|observer, world| observer.stirs(world));
        self.counts.judged += u64::from(self.observer.heals());
        // A host that is left alone may mistake the silence for isolation until client frames arrive.
        self.config.frames_every_ms = 100;
        self.network.mend();
        // A foreign cluster keeps running, because it must have no effect.
        (self.foreign_owners, self.router.down) = (0, 0);
        self.plan.clear();
        // A datagram that would arrive more than two heartbeats from now is treated as part of the faults and dropped.
        let late = self.now + 2 * self.config.timing.heartbeat.as_nanos() as u64;
        self.queue.retain(|q| match q.0.event {
            Event::Fault(_) | Event::Mend(_) | Event::Restart { .. } | Event::Client => false,
            Event::Arrive { .. } => q.0.at <= late,
            _ => true,
        });
        self.at(self.now, Event::Client);
        let newest = self.newest_file();
        let version = self.hosts.iter().map(|h| h.version).max().unwrap_or_default();
        for host in 0..self.config.hosts {
            self.heal_host(host);
            self.put_right(host, newest, version);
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
        (h.deaf, h.mute, h.unreached, h.off_the_wire, h.plugs) = (0, 0, 0, 0, 0);
        (h.unreached6, h.muffled, h.answers_vanish) = (0, 0, None);
        h.port = Default::default();
        h.unplugged = false;
        h.ill.fill(0);
        if h.paused_until > self.now {
            h.paused_until = self.now;
            self.resume(host);
        }
        if busy {
            self.next_work(host);
        }
        self.operator(host, Input::Link { up: true });
        self.tell_healths(host);
    }

    /// Restores a host to its normal state, as an operator would.
    fn put_right(&mut self, host: usize, definition: u8, version: u8) {
        let weight = self.cluster.hosts[&name(host)];
        self.hosts[host].file = definition;
        self.stage(host, definition, true);
        if !self.hosts[host].is_leaving() {
            self.operator(host, Input::Resume { service: None });
        }
        self.operator(host, Input::Weight(weight));
        let h = &mut self.hosts[host];
        // An agent that is being restarted has missed these commands.
        h.forget();
        let outdated = h.other_definition || h.version < version || h.uses_old_secret;
        (h.version, h.has_old_secret) = (version, false);
        if outdated && h.node.is_some() {
            self.tell(|| format!("{} is given the right definition or version", name(host)));
            self.agent_dies(host);
            self.start(host, Incarnation::Later);
        }
        if self.hosts[host].is_leaving() {
            self.agent_dies(host);
        }
    }

    /// Kills an agent.
    pub fn kill(&mut self, host: usize) {
        self.tell(|| format!("{} dies", name(host)));
        self.agent_dies(host);
    }
}
