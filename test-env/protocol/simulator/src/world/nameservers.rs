//! Nameservers: stands in for the daemon's watch over their sockets, carries out early takeovers,
//! and works out which servers a DNS query reaches.

use onemac_decisions::early_takeover::{EarlyTakeover, EarlyTakeovers};

use super::{CHECK_INTERVAL, Host, World};
use crate::clock::nanos;
use crate::kernel::KernelRequest;
use crate::name::name;
use crate::relay::trace::trace_query;

/// The server of one service on a host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Server {
    /// Number of active faults that keep its port closed.
    pub(super) crashes: u32,
    pub(super) socket: WatchedSocket,
}

/// The socket that existed when the agent's check last passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WatchedSocket {
    /// No check has passed since the agent started, or since it noticed the closed port.
    #[default]
    None,
    Open,
    /// The agent has not noticed yet. A new server has another socket.
    Closed,
}

impl Server {
    pub(super) fn close_socket(&mut self) {
        if self.socket == WatchedSocket::Open {
            self.socket = WatchedSocket::Closed;
        }
    }
}

impl Host {
    /// Returns whether the host's server would reply to a query, and the reply would arrive.
    fn can_reply(&self, service: usize) -> bool {
        !self.is_service_broken(service) && !self.has_broken_ipv4_path()
    }
}

impl World {
    /// Tells the agents about the sockets that have closed, once per heartbeat.
    pub(super) fn look_up_sockets(&mut self) {
        let is_due = self.now % nanos(self.config.timing.heartbeat) < CHECK_INTERVAL;
        if !is_due || !self.config.local.has_nameservers {
            return;
        }

        for host in 0..self.hosts.len() {
            for service in 0..self.config.services.len() {
                self.look_up_socket(host, service);
            }
        }
    }

    fn look_up_socket(&mut self, host: usize, service: usize) {
        let machine = &mut self.hosts[host];
        let is_closed = machine.servers[service].socket == WatchedSocket::Closed;
        if !is_closed || !machine.is_running(self.now) {
            return;
        }
        machine.servers[service].socket = WatchedSocket::None;

        let service = self.config.services[service].name.clone();
        self.log(|| format!("{} finds the port of {service} closed", name(host)));
        self.step(host, |agent, now| agent.record_closed_port(now, &service));
    }

    /// Carries out an agent's decision. Tests pass in wrong ones, to show that the checks notice.
    pub fn request_early_takeovers(&mut self, host: usize, takeovers: EarlyTakeovers) {
        self.log(|| format!("{} asks its kernel for {takeovers:?}", name(host)));
        self.counts.early_takeovers += u64::from(takeovers.values().any(|it| it.peer.is_some()));

        self.hosts[host].early_takeovers.clone_from(&takeovers);
        self.queue_kernel_request(host, KernelRequest::EarlyTakeover(takeovers));
    }

    /// Returns the hosts that reply to a DNS query which a client sends to the first VIP now. The
    /// slice is numbered across all services.
    pub fn hosts_replying_to_query(&self, slice: u32) -> Vec<usize> {
        let mut hosts = match self.config.relay {
            Some(_) => Vec::from_iter(trace_query(self, self.vips[0], slice).accepted_by),
            None => self.hosts_accepting_flooded_query(slice),
        };

        let service = (slice / self.config.slices) as usize;
        hosts.retain(|host| self.hosts[*host].can_reply(service));
        hosts
    }

    fn hosts_accepting_flooded_query(&self, slice: u32) -> Vec<usize> {
        let served = self.served_slices();
        let accepts =
            |host: &usize| served[*host].contains(slice) || self.answers_early(*host, slice);
        (0..self.hosts.len()).filter(accepts).collect()
    }

    /// Returns whether a host's kernel accepts the queries in a slice, whatever that slice's state.
    pub fn answers_early(&self, host: usize, slice: u32) -> bool {
        let takeover = self.takeover_in_effect(host, slice);
        takeover.is_some_and(|it| it.slices.contains(slice % self.config.slices))
    }

    /// Returns the MAC address to which a host with a closed port sends the queries in a slice.
    pub(crate) fn passes_queries_to(&self, host: usize, slice: u32) -> Option<[u8; 6]> {
        let mut targets = self.takeover_in_effect(host, slice)?.passed_on.iter();
        let (mac, _) = targets.find(|(_, slices)| slices.contains(slice % self.config.slices))?;
        Some(*mac)
    }

    /// Returns what a kernel with a lease does with the queries of a slice's service.
    fn takeover_in_effect(&self, host: usize, slice: u32) -> Option<&EarlyTakeover> {
        let machine = &self.hosts[host];
        let service = &self.config.services[(slice / self.config.slices) as usize];
        let takeover = machine.kernel.early_takeovers.get(&service.name)?;
        machine.has_lease(self.now).then_some(takeover)
    }
}
