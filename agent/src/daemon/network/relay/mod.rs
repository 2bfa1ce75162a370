//! Carries out the decisions of relay mode: it keeps the kernel's routes current, answers for the
//! VIPs that this host receives, and keeps a stopping agent running while neighbours still send to
//! it.

mod misdirected;
mod neighbours;

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::reachability::neighbours::Neighbourhood;
use onemac_decisions::relay::{self as decisions, Outage, OwnVips, ResponderState};
use onemac_rules::{MacAddr, Route};
use tokio::sync::oneshot::{self, error::TryRecvError};

pub use self::misdirected::Misdirected;
use self::neighbours::NeighbourWatch;
pub use self::neighbours::{AddressKind, Surroundings};
use crate::daemon::context::Context;
use crate::kernel::PathState;
use crate::kernel::frames::responder::{Answers, Responder};
use crate::kernel::netfilter::{Netfilter, Routes};
use crate::observe::conditions::codes::network::{RELAYED_PACKETS_DROPPED, TRAFFIC_NOT_MOVED};
use crate::observe::conditions::{ClientFault, KernelFault};
use crate::observe::problems::ProblemId;

/// Maximum number of hosts and of services that the warning names, because it travels in this
/// host's reports.
const NAMES_MAX: usize = 8;

/// The I/O of relay mode.
#[derive(Default)]
pub struct RelayIo {
    /// The receivers that were last written to the log.
    logged: BTreeMap<IpAddr, String>,
    responder: Option<Responder>,
    neighbours: NeighbourWatch,
    /// The pending request for the number of packets to relay.
    reading: Option<oneshot::Receiver<Option<u64>>>,
}

impl RelayIo {
    /// Asks the kernel how many packets it has had to relay.
    pub fn count_packets(&mut self, netfilter: &Netfilter) {
        self.reading = Some(netfilter.packets_to_relay());
    }

    /// Gives the agent the result of [`Self::count_packets`], if it has arrived.
    pub fn pass_on_packet_count(&mut self, now: Time, agent: &mut Agent) {
        let packets = match self.reading.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => return,
            Some(Err(TryRecvError::Closed)) => None,
            Some(Ok(packets)) => packets,
        };
        self.reading = None;
        agent.record_packets_to_relay(now, packets);
    }

    /// Starts the responder, or restarts it if the service interface has changed.
    pub fn ensure_responder(&mut self, context: &Context, path: &PathState) -> ResponderState {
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

        match self.responder {
            Some(_) => ResponderState::Running,
            None => ResponderState::Missing,
        }
    }

    pub fn answer(&self, OwnVips { vips, until }: OwnVips, context: &Context, path: &PathState) {
        if let Some(responder) = &self.responder {
            responder.set(Answers {
                vips,
                mac: path.mac,
                is_router: context.config.router,
                until,
            });
        }
    }

    pub fn announce(&self, vip: IpAddr) {
        if let Some(responder) = &self.responder {
            responder.announce(vip);
        }
    }

    pub fn watch_neighbours(&mut self, now: Time, around: Surroundings) -> Neighbourhood {
        self.neighbours.poll(now, around, self.responder.as_ref())
    }

    pub fn stop_watching_neighbours(&mut self) {
        self.neighbours.stop();
    }

    pub fn log_receivers(&mut self, receivers: &BTreeMap<IpAddr, String>) {
        for (vip, host) in receivers {
            if self.logged.get(vip) != Some(host) {
                tracing::info!("{host} now receives the traffic for {vip}");
            }
        }
        self.logged.clone_from(receivers);
    }
}

/// Raises and clears the warnings of relay mode.
pub fn update_warnings(now: Time, context: &Context, agent: &Agent) {
    if !agent.is_relay_mode() {
        return;
    }

    let relay = agent.relay();
    let not_moved = ClientFault::TrafficNotMoved {
        is_relayed: !relay.is_network_routed(),
    };
    let not_moved = relay.has_stale_sender(now).then_some(not_moved);
    context.warnings.set(&TRAFFIC_NOT_MOVED, not_moved);

    let outage = relay.outage(now);
    let dropped = outage.map(|outage| describe_outage(outage, &context.host.name));
    context.warnings.set(&RELAYED_PACKETS_DROPPED, dropped);
}

fn describe_outage(outage: &Outage, me: &str) -> ClientFault {
    // Two hosts that relay to each other get the same text, which the status shows only once.
    let mut hosts = Vec::from_iter(outage.receivers.iter().take(NAMES_MAX).cloned());
    hosts.push(me.to_owned());
    hosts.sort();

    ClientFault::RelayedPacketsDropped {
        cause: outage.cause,
        hosts,
        services: outage.services.iter().take(NAMES_MAX).cloned().collect(),
    }
}

pub fn kernel_routes(routes: decisions::Routes) -> Routes {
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
