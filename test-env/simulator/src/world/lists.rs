//! Simulates the exchange of connection lists.
//!
//! A host that inherits slices from a failed host requests connection lists from its peers, stores
//! them as the daemon does, and passes them to its kernel along with the inherited slices.

use std::collections::BTreeMap;
use std::rc::Rc;

use onemac_core::connection_lists::{List, StoreOutcome};
use onemac_core::node::Event as Decision;
use onemac_core::report::{Claims, Report};
use onemac_core::service::Service;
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
    /// Returns the connections on other hosts that this host's kernel needs to know about.
    pub(super) fn remote_connections(
        &self,
        host: usize,
        slices: &SliceStates,
    ) -> RemoteConnections {
        self.hosts[host]
            .lists
            .remote_connections(slices)
            .copied()
            .collect()
    }

    /// Sends an agent's request for a connection list to another host.
    pub(super) fn request_list(&mut self, host: usize, of: &str, ask: ConnectionRequest) {
        self.log(|| {
            format!(
                "{} asks {of} for its connections: {:?} {}",
                name(host),
                ask.round,
                describe_claims(&ask.slices)
            )
        });
        self.counts.list_requests += 1;
        self.send_to(host, of, Content::ConnectionRequest(Rc::new(ask)));
    }

    /// Starts a conntrack scan in response to a request. The agent replies when the scan has
    /// finished.
    pub(super) fn handle_list_request(&mut self, host: usize, by: usize, ask: &ConnectionRequest) {
        let h = &mut self.hosts[host];
        let Some(node) = &h.node else { return };
        let now = h.clock.read(self.now);
        if !h
            .lists
            .request(node, now, name(by), ask.round, ask.slices.clone())
        {
            return;
        }
        self.drop_connections_if_expired(host);
        let kernel = &self.hosts[host].kernel;
        let newest = kernel
            .alive
            .iter()
            .map(|slice| ((host, slice), kernel.newest_connection(slice)))
            .collect();
        let (agent, seen) = (
            self.hosts[host].agent,
            ScanResult {
                at: self.now,
                newest,
            },
        );
        let at = self.now + self.rng.between(100, SCAN_US) * 1000;
        self.schedule(at, Event::ScanFinished { host, agent, seen });
    }

    /// Sends the connection lists after a scan, using one message per service.
    pub(super) fn finish_scan(&mut self, host: usize, agent: u64, seen: ScanResult) {
        let h = &mut self.hosts[host];
        let Some(node) = h.node.as_ref().filter(|_| h.agent == agent) else {
            return;
        };
        if h.paused_until > self.now {
            let at = h.paused_until + 1;
            return self.schedule(at, Event::ScanFinished { host, agent, seen });
        }
        for (by, round, wanted) in h.lists.take_requests(node, h.clock.read(seen.at)) {
            for (service, slices) in wanted {
                let connections = self.service_connections(&service, &slices, &seen.newest);
                self.log(|| {
                    format!(
                        "{} lists for {by}: {round:?} {service}: {slices:?}",
                        name(host)
                    )
                });
                let list = Rc::new(List {
                    round,
                    service,
                    slices,
                    connections,
                });
                self.send_to(host, &by, Content::List(list));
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
        let place = self
            .config
            .services
            .iter()
            .position(|s| s.name == service)
            .unwrap_or_default();
        let first = place as u32 * self.config.slices;
        let found = newest
            .iter()
            .filter_map(|found| Some((found.0.1.checked_sub(first)?, vec![*found])));
        found.filter(|(slice, _)| slices.contains(*slice)).collect()
    }

    /// Delivers a connection list to an agent.
    pub(super) fn handle_list(&mut self, host: usize, from: usize, list: &List<NewestConnection>) {
        let h = &mut self.hosts[host];
        let Some(node) = &h.node else { return };
        let kept = h.lists.handle_list(node, name(from), list.clone());
        self.log(|| {
            format!(
                "{} gets a list of {}: {:?} {kept:?}",
                name(host),
                name(from),
                list.round
            )
        });
        match kept {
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
        let h = &mut self.hosts[host];
        match decision {
            // The new incarnation has not received any reports yet, and sends new requests.
            Decision::Started { .. } => h.deaths_known_since = self.now,
            Decision::HostAlive { host: back, .. } => {
                if let Some(back) = index(back) {
                    h.down_hosts.remove(&back);
                }
            }
            Decision::HostDown { host: gone, .. } => {
                let Some(gone) = index(gone) else { return };
                h.down_hosts.insert(gone);
                let Some(last) = h.latest_reports.get(&gone) else {
                    return;
                };
                let died = slices_with_connections(last, &self.config.services, self.config.slices);
                h.orphaned = h.orphaned.or(&died);
                h.deaths_known_since = self.now;
            }
            _ => {}
        }
    }

    /// Returns the slices with lost connections whose owner does not send resets to the clients,
    /// although it has known about the loss for `patience` and all other hosts with connections are
    /// able to reply.
    pub fn missing_resets(&self, patience: SimTime) -> Vec<(usize, Mask)> {
        let knows = |h: &Host| h.node.is_some() && h.deaths_known_since + patience <= self.now;
        let hosts = self.hosts.iter().enumerate().filter(|(_, h)| knows(h));
        hosts
            .map(|(i, h)| (i, self.slices_without_resets(h)))
            .filter(|(_, slices)| !slices.is_empty())
            .collect()
    }

    fn slices_without_resets(&self, h: &Host) -> Mask {
        let holds = &h.kernel.holds;
        let mut silent = holds.silent;
        let listed_by_the_dead = holds
            .elsewhere
            .keys()
            .filter(|(of, _)| h.down_hosts.contains(of));
        listed_by_the_dead.for_each(|&(_, slice)| silent.insert(slice));
        let silent = silent.and(&h.orphaned);
        if silent.is_empty() {
            return silent;
        }
        let unnoticed =
            |other: usize| self.hosts[other].node.is_none() && !h.down_hosts.contains(&other);
        let missing = h
            .latest_reports
            .iter()
            .filter(|&(&other, _)| unnoticed(other))
            .map(|(_, last)| &last.moving);
        missing.fold(silent, |silent, moving| {
            silent.minus(&Mask::from_claims(
                moving,
                &self.config.services,
                self.config.slices,
            ))
        })
    }
}

/// Result of a conntrack scan for a request.
#[derive(Debug)]
pub struct ScanResult {
    /// Start of the scan.
    at: SimTime,
    newest: Vec<NewestConnection>,
}

/// Returns the slices in which a host may have had connections, according to its report.
fn slices_with_connections(report: &Report, services: &[Service], slices: u32) -> Mask {
    report
        .connection_slices()
        .fold(Mask::default(), |mask, claims| {
            mask.or(&Mask::from_claims(claims, services, slices))
        })
}

fn describe_claims(claims: &Claims) -> String {
    let list = |slices: &SliceSet| slices.iter().collect::<Vec<_>>();
    claims
        .iter()
        .map(|(service, slices)| format!("{service}: {:?}; ", list(slices)))
        .collect()
}
