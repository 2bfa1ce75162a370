//! Simulates the exchange of connection lists.
//!
//! A host that inherits slices from a failed host requests connection lists from its peers, stores
//! them as the daemon does, and passes them to its kernel along with the inherited slices.

use std::collections::BTreeMap;
use std::rc::Rc;

use onemac_core::connection_lists::{List, StoreOutcome};
use onemac_core::node::Event as Decision;
use onemac_core::report::Claims;
use onemac_core::slice_states::SliceStates;
use onemac_core::slices::SliceSet;

use super::{Event, Host, World};
use crate::clock::SimTime;
use crate::kernel::RemoteConnections;
use crate::mask::Mask;
use crate::name::{index, name};
use crate::network::{ConnectionRequest, Content, NewestConnection};

/// Maximum duration of a conntrack scan for a set of slices, in microseconds.
const SCAN_US: u64 = 5_000;

impl World {
    /// Returns the connections on other hosts that this host's kernel needs to know about. As in
    /// the daemon, a successor slice whose list has been dropped becomes a shared one.
    pub(super) fn remote_connections(
        &self,
        host: usize,
        slices: &mut SliceStates,
    ) -> RemoteConnections {
        let lists = self.hosts[host].lists.for_successors(slices);

        for (service, held) in slices {
            let has_list = |slice: &u32| lists.contains_key(&(service.clone(), *slice));
            held.successor = held.successor.iter().filter(has_list).collect();
        }
        lists.into_values().flatten().collect()
    }

    /// Sends an agent's request for a connection list to another host.
    pub(super) fn request_list(&mut self, host: usize, of: &str, request: ConnectionRequest) {
        self.log(|| {
            format!(
                "{} asks {of} for its connections: {:?} {}",
                name(host),
                request.round,
                describe_claims(&request.slices)
            )
        });

        self.counts.list_requests += 1;
        self.send_to(host, of, Content::ConnectionRequest(Rc::new(request)));
    }

    /// Starts a conntrack scan in response to a request. The agent replies when the scan has
    /// finished.
    pub(super) fn handle_list_request(
        &mut self,
        host: usize,
        requester: usize,
        request: &ConnectionRequest,
    ) {
        let machine = &mut self.hosts[host];
        let Some(node) = &machine.node else { return };
        let now = machine.clock.read(self.now);
        let slices = request.slices.clone();
        let needs_scan = machine
            .lists
            .request(node, now, name(requester), request.round, slices);
        if !needs_scan {
            return;
        }

        self.drop_connections_if_expired(host);
        let kernel = &self.hosts[host].kernel;
        let newest = kernel
            .alive
            .iter()
            .map(|slice| ((host, slice), kernel.newest_connection(slice)))
            .collect();
        let scan = ScanResult {
            at: self.now,
            newest,
        };

        let agent = self.hosts[host].agent;
        let at = self.now + self.rng.between(100, SCAN_US) * 1000;
        self.schedule(at, Event::ScanFinished { host, agent, scan });
    }

    /// Sends the connection lists after a scan, using one message per service.
    pub(super) fn finish_scan(&mut self, host: usize, agent: u64, scan: ScanResult) {
        let machine = &mut self.hosts[host];
        let node = match &machine.node {
            Some(node) if machine.agent == agent => node,
            _ => return,
        };
        if machine.is_paused(self.now) {
            let at = machine.paused_until + 1;
            self.schedule(at, Event::ScanFinished { host, agent, scan });
            return;
        }

        for (requester, round, wanted) in machine
            .lists
            .take_requests(node, machine.clock.read(scan.at))
        {
            for (service, slices) in wanted {
                let connections = self.service_connections(&service, &slices, &scan.newest);
                self.log(|| {
                    format!(
                        "{} lists for {requester}: {round:?} {service}: {slices:?}",
                        name(host)
                    )
                });

                let list = Rc::new(List {
                    round,
                    service,
                    slices,
                    connections,
                });
                self.send_to(host, &requester, Content::List(list));
            }
        }
    }

    /// Returns the connections found for these slices of a service, by slice.
    fn service_connections(
        &self,
        service: &str,
        slices: &SliceSet,
        newest: &[NewestConnection],
    ) -> BTreeMap<u32, Vec<NewestConnection>> {
        let mut services = self.config.services.iter();
        let index = services.position(|it| it.name == service).unwrap_or(0);
        let first_bit = self.config.slices_of(index).start;

        let mut by_slice = BTreeMap::new();
        for &connection in newest {
            let ((_, bit), _) = connection;
            if let Some(slice) = bit.checked_sub(first_bit)
                && slices.contains(slice)
            {
                by_slice.insert(slice, vec![connection]);
            }
        }
        by_slice
    }

    /// Delivers a connection list to an agent.
    pub(super) fn handle_list(&mut self, host: usize, from: usize, list: &List<NewestConnection>) {
        let machine = &mut self.hosts[host];
        let Some(node) = &machine.node else { return };
        let outcome = machine.lists.handle_list(node, name(from), list.clone());
        self.log(|| {
            format!(
                "{} gets a list of {}: {:?} {outcome:?}",
                name(host),
                name(from),
                list.round
            )
        });

        match outcome {
            StoreOutcome::Stored(input) => {
                self.counts.lists += 1;
                self.feed(host, input);
            }
            StoreOutcome::Late | StoreOutcome::Full => self.counts.late_lists += 1,
        }
    }

    /// Records the slices whose connections an agent could know to be lost, based on the last
    /// reports of the hosts that it has seen fail.
    pub(super) fn record_host_failures(&mut self, host: usize, decision: &Decision) {
        let machine = &mut self.hosts[host];
        match decision {
            // The new incarnation has not received any reports yet, and sends new requests.
            Decision::Started { .. } => machine.failures_known_since = self.now,
            Decision::HostAlive { host: peer, .. } => {
                if let Some(peer) = index(peer) {
                    machine.down_hosts.remove(&peer);
                }
            }
            Decision::HostDown { host: peer, .. } => {
                let Some(peer) = index(peer) else { return };
                machine.down_hosts.insert(peer);

                let Some(last_report) = machine.latest_reports.get(&peer) else {
                    return;
                };
                let lost: Mask = last_report
                    .connection_slices()
                    .map(|it| self.config.mask(it))
                    .collect();
                machine.orphaned = machine.orphaned.or(&lost);
                machine.failures_known_since = self.now;
                machine.last_failure_at = self.now;
            }
            _ => {}
        }
    }

    /// Returns the slices with lost connections whose owner does not send resets to the clients,
    /// although it has known about the loss for `bound` and all other hosts with connections are
    /// able to reply.
    pub fn missing_resets(&self, bound: SimTime) -> Vec<(usize, Mask)> {
        self.hosts
            .iter()
            .enumerate()
            .filter(|(_, machine)| {
                machine.node.is_some() && machine.failures_known_since + bound <= self.now
            })
            .map(|(host, machine)| (host, self.slices_without_resets(machine)))
            .filter(|(_, slices)| !slices.is_empty())
            .collect()
    }

    fn slices_without_resets(&self, machine: &Host) -> Mask {
        let installed = &machine.kernel.installed;
        let mut silent = installed.silent;

        // The list of a host that has failed since then protects connections that no longer exist.
        for (peer, slice) in installed.elsewhere.keys() {
            if machine.down_hosts.contains(peer) {
                silent.insert(*slice);
            }
        }

        // The owner rightly waits for the list of a host whose failure it has not noticed yet.
        for (peer, report) in &machine.latest_reports {
            if self.hosts[*peer].node.is_none() && !machine.down_hosts.contains(peer) {
                silent = silent.minus(&self.config.mask(&report.moving));
            }
        }

        silent.and(&machine.orphaned)
    }
}

/// Result of a conntrack scan for a request.
#[derive(Debug)]
pub struct ScanResult {
    /// Start of the scan.
    at: SimTime,
    newest: Vec<NewestConnection>,
}

fn describe_claims(claims: &Claims) -> String {
    let list = |slices: &SliceSet| slices.iter().collect::<Vec<_>>();
    claims
        .iter()
        .map(|(service, slices)| format!("{service}: {:?}; ", list(slices)))
        .collect()
}
