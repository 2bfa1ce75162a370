//! Carries out the decisions of relay mode: it keeps the kernel's routes current, answers for the
//! VIPs that this host receives, and keeps a stopping agent running while neighbours still send to
//! it.

mod misdirected;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::Link;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::relay::{self as decisions, BrokenPaths, Outage, OwnVips, RelayRole};
use onemac_rules::{MacAddr, Route};
use tokio::sync::oneshot::{self, error::TryRecvError};

use self::misdirected::Misdirected;
use super::conntrack_scan::ConntrackScanner;
use super::context::Context;
use super::probes::Probes;
use crate::kernel::frames::arp_budget;
use crate::kernel::frames::responder::{Answers, Responder};
use crate::kernel::netfilter::{Netfilter, Routes};
use crate::kernel::{Kernel, PathState};
use crate::observe::conditions::codes::network::{RELAYED_PACKETS_DROPPED, TRAFFIC_NOT_MOVED};
use crate::observe::conditions::{ClientFault, KernelFault};
use crate::observe::problems::ProblemId;

/// How long an outage must last before it is reported. A service and the receiver of its VIP do not
/// move at quite the same time.
const OUTAGE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of hosts and of services that the warning names, because it travels in this
/// host's reports.
const NAMES_MAX: usize = 8;

#[derive(Default)]
pub struct Relay {
    pub role: RelayRole,
    /// The receivers that were last written to the log.
    logged: BTreeMap<IpAddr, String>,
    responder: Option<Responder>,
    /// The VIPs that this host has announced since it became their receiver, and those whose next
    /// announcement is due.
    announced: std::collections::BTreeSet<IpAddr>,
    to_announce: Vec<IpAddr>,
    /// The pending request for the number of packets to relay.
    reading: Option<oneshot::Receiver<Option<u64>>>,
    next_reading: Time,
    /// Since when the network has been dropping the packets that are relayed to this host's slices.
    outage_since: Option<Time>,
    /// Whether the relay test has found all other hosts behind a router, and what the kernel was
    /// last told about that.
    are_all_routed: bool,
    is_relaying_off: bool,
    /// Used instead of the other fields in the link modes that flood.
    misdirected: Misdirected,
}

impl Relay {
    /// Applies any change among the hosts to the kernel's routes. Never blocks.
    pub fn update_routes(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) {
        if context.config.link != Link::Relay {
            self.misdirected
                .tick(&context.config, agent, path, &kernel.netfilter);
            return;
        }

        if let Some(routes) = self.role.tick(now, agent) {
            self.log_receivers();
            kernel.netfilter.set_routes(kernel_routes(routes));
        }
    }

    /// Keeps answering for this host's VIPs, and watches the relayed traffic after a drain or stop.
    /// Never blocks.
    pub fn tick(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        path: &PathState,
        kernel: &Kernel,
    ) {
        if context.config.link != Link::Relay {
            return;
        }

        self.answer(now, context, agent, path);
        self.count_packets(now, &kernel.netfilter);

        if self.is_relaying_off != self.are_all_routed {
            self.is_relaying_off = self.are_all_routed;
            kernel.netfilter.set_network_routed(self.are_all_routed);
        }

        let fault = ClientFault::TrafficNotMoved {
            is_relayed: !self.role.is_network_routed,
        };
        context.warnings.set(
            &TRAFFIC_NOT_MOVED,
            self.role.has_stale_sender(now).then_some(fault),
        );
    }

    /// Acts on the results of the relay test: warns about clients that get no reply, and gives up
    /// the connections that cannot be relayed to this host after their slices have moved.
    pub fn apply_test_results(
        &mut self,
        now: Time,
        context: &Context,
        agent: &Agent,
        probes: &mut Probes,
        scanner: &mut ConntrackScanner,
    ) {
        if context.config.link != Link::Relay {
            return;
        }

        let tests = probes.relay_tests();
        self.role.is_network_routed = tests.routed_peers().next().is_some();
        self.are_all_routed = tests.are_all_routed(now).unwrap_or(self.are_all_routed);
        tests.is_idle = self.role.is_idle(now);

        let paths = BrokenPaths::new(&self.role.receivers, |host, version| {
            tests.outcome(now, host, version)
        });
        scanner.set_stranded_vips(paths.stranded_vips());

        let outage = if paths.is_empty() {
            None
        } else {
            paths.outage(
                &context.config,
                &agent.own_claims(),
                &probes.listening_ports(),
            )
        };
        let fault = self.track_outage(now, outage, &context.host.name);
        context.warnings.set(&RELAYED_PACKETS_DROPPED, fault);
    }

    /// Records whether there is an outage, and returns its warning once it has lasted long enough.
    fn track_outage(&mut self, now: Time, outage: Option<Outage>, me: &str) -> Option<ClientFault> {
        let Some(outage) = outage else {
            self.outage_since = None;
            return None;
        };
        let since = *self.outage_since.get_or_insert(now);
        if now.since(since) < OUTAGE_DELAY {
            return None;
        }

        // Two hosts that relay to each other get the same text, which the status shows only once.
        let mut hosts = Vec::from_iter(outage.receivers.into_iter().take(NAMES_MAX));
        hosts.push(me.to_owned());
        hosts.sort();

        Some(ClientFault::RelayedPacketsDropped {
            cause: outage.cause,
            hosts,
            services: outage.services.into_iter().take(NAMES_MAX).collect(),
        })
    }

    /// Call this before a change of slice states is sent to the kernel.
    pub fn prepare_change(&mut self, context: &Context, agent: &Agent, netfilter: &Netfilter) {
        if context.config.link == Link::Relay
            && let Some(routes) = self.role.routes_before_change(agent)
        {
            netfilter.set_routes(kernel_routes(routes));
        }
    }

    /// Returns whether this host has left the cluster but should keep relaying.
    pub fn is_lingering(&self, now: Time) -> bool {
        self.role.is_lingering(now)
    }

    fn log_receivers(&mut self) {
        for (vip, host) in &self.role.receivers {
            if self.logged.get(vip) != Some(host) {
                tracing::info!("{host} now receives the traffic for {vip}");
            }
        }
        self.logged.clone_from(&self.role.receivers);
    }

    /// Starts the responder, or restarts it if the service interface has changed.
    fn ensure_responder(&mut self, context: &Context, path: &PathState) {
        self.responder
            .take_if(|responder| !responder.is_bound_to(path.index));

        if self.responder.is_none() && path.carrier {
            let started = Responder::start(path.index);
            let fault = started
                .as_ref()
                .err()
                .map(|error| KernelFault::ResponderFailed {
                    error: error.to_string(),
                });
            context.warnings.set(ProblemId::failed_responder(), fault);
            self.responder = started.ok();
        }
    }

    /// Tells the responder which VIPs to answer for, and announces them when that is due.
    fn answer(&mut self, now: Time, context: &Context, agent: &Agent, path: &PathState) {
        self.ensure_responder(context, path);
        let Some(responder) = &self.responder else {
            return;
        };

        let OwnVips { vips, until } = self.role.own_vips(agent);
        responder.set(Answers {
            vips: vips.clone(),
            mac: path.mac,
            is_router: context.config.router,
            until,
        });

        self.announced.retain(|vip| vips.contains(vip));
        self.to_announce.retain(|vip| vips.contains(vip));
        if self.role.poll_announcement(now, agent) {
            let new: Vec<IpAddr> = vips
                .into_iter()
                .filter(|vip| !self.to_announce.contains(vip))
                .collect();
            self.to_announce.extend(new);
        }

        // Failover waits for the first announcement of a VIP, so only the repeats count towards the
        // ARP budget.
        self.to_announce.retain(|vip| {
            let may_send = self.announced.insert(*vip)
                || vip.is_ipv6()
                || arp_budget::try_spend(arp_budget::BACKGROUND);
            if may_send {
                responder.announce(*vip);
            }
            !may_send
        });
    }

    fn count_packets(&mut self, now: Time, netfilter: &Netfilter) {
        match self.reading.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(packets)) => self.role.record_packets(now, packets),
            _ => {}
        }
        self.reading = None;

        if let Some(interval) = self.role.counting_interval()
            && now >= self.next_reading
        {
            self.reading = Some(netfilter.packets_to_relay());
            self.next_reading = now + interval;
        }
    }
}

fn kernel_routes(routes: decisions::Routes) -> Routes {
    let services = routes.services.into_iter().map(|(name, slices)| {
        let slices = slices
            .into_iter()
            .map(|(slice, route)| (slice, kernel_route(route)));
        (name, slices.collect())
    });

    Routes {
        hosts: routes.hosts.into_iter().map(MacAddr).collect(),
        services: services.collect(),
    }
}

fn kernel_route(route: decisions::Route) -> Route {
    Route {
        owner: route.owner.map(MacAddr),
        holders: route.holders.into_iter().map(MacAddr).collect(),
    }
}
