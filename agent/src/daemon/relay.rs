//! Carries out the decisions of relay mode: it keeps the kernel's routes current, answers for the VIPs that this host
//! receives, and keeps a stopping agent running while neighbours still send to it.

mod misdirected;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::Link;
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_decisions::relay::{Announcer, Members};
use onemac_rules::{MacAddr, Route};
use tokio::sync::oneshot;

use self::misdirected::Misdirected;
use super::context::Context;
use crate::config::setup;
use crate::kernel::netfilter::{Netfilter, Routes};
use crate::kernel::responder::{Answers, Responder};
use crate::kernel::{Kernel, PathState};
use crate::observe::conditions::{KernelFault, Slot};

/// A stopping agent exits once no neighbour has sent it a packet for this long.
const QUIET: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Relay {
    /// The host that receives each VIP's traffic.
    pub receivers: BTreeMap<IpAddr, String>,
    members: Members,
    /// Whether the kernel's routes reflect `members`.
    is_routed: bool,
    /// The active configuration, and when it became active.
    config: Option<(ConfigId, Time)>,
    responder: Option<Responder>,
    announcer: Announcer,
    linger: Option<Linger>,
    /// Used instead of the other fields in the link modes that flood.
    misdirected: Misdirected,
}

impl Relay {
    /// Applies any change among the hosts. Never blocks.
    pub fn tick(&mut self, now: Time, context: &Context, agent: &Agent, path: &PathState, kernel: &Kernel) {
        let (config, me) = (&context.config, &context.host.name);
        if config.link != Link::Relay {
            return self.misdirected.tick(config, agent, path, &kernel.netfilter);
        }
        let is_new = self.config.is_none_or(|(id, _)| id != agent.config());
        if is_new {
            self.config = Some((agent.config(), now));
        }
        let removed = agent.configs.saved_state().leaving.values();
        let peers = config.hosts.iter().map(|host| &host.name).chain(removed);
        let members = Members::new(agent, me, peers.map(String::as_str));
        if is_new || members != self.members {
            (self.receivers, self.members, self.is_routed) = (members.receivers(config), members, false);
            self.announcer.restart(now);
        }
        // After a restart or a reload, the routes in the kernel are better than incomplete reports.
        let is_informed =
            agent.agreed() || self.config.is_some_and(|(_, at)| now.since(at) >= config.timing.lease);
        if is_informed && !self.is_routed {
            kernel.netfilter.set_routes(self.routes(context, agent));
            self.is_routed = true;
        }
        self.answer(now, context, agent, path);
        if agent.state() == HostState::Left && self.receivers.values().any(|host| host != me) {
            let until = now + config.timing.drain_timeout;
            let linger = self.linger.get_or_insert_with(|| Linger::new(now, until));
            linger.poll(now, &kernel.netfilter);
        } else {
            self.linger = None;
        }
    }

    /// Returns whether this host has left the cluster but should keep relaying.
    pub fn is_lingering(&self, now: Time) -> bool {
        self.linger.as_ref().is_some_and(|linger| now < linger.until && now.since(linger.last_packet) < QUIET)
    }

    fn routes(&self, context: &Context, agent: &Agent) -> Routes {
        // The others treat a host that has left like a client, so the owner sends the copies for it.
        let sends_copies = agent.state() != HostState::Left;
        let of_service = |service: String| {
            let routes =
                self.members.routes(&service, agent.table(&service)).into_iter().map(|(slice, route)| {
                    let holders = route.holders.into_iter().filter(|_| sends_copies).map(MacAddr).collect();
                    (slice, Route { owner: route.owner.map(MacAddr), holders })
                });
            (service, routes.collect())
        };
        Routes {
            hosts: self.members.0.values().filter_map(|member| member.mac).map(MacAddr).collect(),
            services: setup::services(&context.config).into_iter().map(of_service).collect(),
        }
    }

    fn answer(&mut self, now: Time, context: &Context, agent: &Agent, path: &PathState) {
        self.responder.take_if(|responder| !responder.is_bound_to(path.index));
        if self.responder.is_none() && path.carrier {
            let started = Responder::start(path.index);
            let fault =
                started.as_ref().err().map(|error| KernelFault::ResponderFailed { error: error.to_string() });
            context.warnings.set(Slot::RESPONDER, fault);
            self.responder = started.ok();
        }
        let Some(responder) = &self.responder else { return };
        let mine = self.receivers.iter().filter(|(_, host)| **host == context.host.name);
        responder.set(Answers {
            vips: mine.map(|(vip, _)| *vip).collect(),
            mac: path.mac,
            is_router: context.config.router,
            until: agent.lease_until,
        });
        // Do not attract traffic before the kernel knows where to send it. Without a lease, nothing would be sent.
        let has_lease = agent.lease_until.is_some_and(|until| now < until);
        if self.is_routed && has_lease && self.announcer.poll(now) {
            responder.announce();
        }
    }
}

/// Watches the traffic that reaches a host after it has left.
struct Linger {
    until: Time,
    last_packet: Time,
    packets: Option<u64>,
    reading: Option<oneshot::Receiver<Option<u64>>>,
}

impl Linger {
    fn new(now: Time, until: Time) -> Self {
        Linger { until, last_packet: now, packets: None, reading: None }
    }

    fn poll(&mut self, now: Time, netfilter: &Netfilter) {
        match self.reading.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(oneshot::error::TryRecvError::Empty)) => return,
            Some(Ok(packets)) if packets != self.packets => (self.packets, self.last_packet) = (packets, now),
            _ => {}
        }
        self.reading = Some(netfilter.packets_to_relay());
    }
}
