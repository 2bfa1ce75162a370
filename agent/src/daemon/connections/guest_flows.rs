//! Moves the guests' UDP flows on when this host stops serving them.
//!
//! Conntrack decides about NAT once for each flow, so the rules keep a guest's tracked flow on the
//! host where it began. One with a fixed source port would stay there for good. Without its entry,
//! its next datagram begins a flow to a host that serves.
//!
//! Such a flow reaches its own host for about two seconds after that host has stopped serving. With
//! `track: sessions` or `forwarded`, or on a host without stateful or NAT rules, it can stay until
//! its conntrack entry expires.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use onemac_config::{ClusterConfig, Service, Track};
use onemac_core::node::Node;
use onemac_rules::Protocol;
use onemac_rules::netlink::Connection;

use crate::config::setup;
use crate::daemon::context::Context;
use crate::kernel::Kernel;
use crate::kernel::netfilter::with_kept_socket;
use crate::util::paced::PacedJob;

/// A datagram from the local server can bring a deleted entry back, so the deletion is repeated.
const MAX_SWEEPS: u8 = 10;

pub struct GuestFlows {
    /// The number of changes to the slices at the last tick.
    changes: u64,
    /// The services that this host may have stopped serving, with the number of sweeps that they have left.
    given_up: BTreeMap<String, u8>,
    /// The output is the services for which there was nothing to delete.
    sweeps: PacedJob<BTreeSet<String>>,
}

impl Default for GuestFlows {
    fn default() -> Self {
        GuestFlows {
            changes: 0,
            given_up: BTreeMap::new(),
            sweeps: PacedJob::new("guest-flows"),
        }
    }
}

impl GuestFlows {
    /// Call this once a second, with the number of times that the kernel's slices have changed. Never
    /// blocks.
    pub fn tick(&mut self, changes: u64, context: &Context, kernel: &Kernel, node: &Node) {
        let guest_networks = kernel.guest_networks.borrow().clone();
        let is_affected =
            !guest_networks.is_empty() && kernel.netfilter.host_firewall().uses_conntrack;
        if !is_affected {
            return;
        }

        let served = served_services(node);
        let finished = self.sweeps.take_finished().and_then(|run| run.output);
        let clean = finished.unwrap_or_default();
        self.given_up.retain(|service, sweeps_left| {
            *sweeps_left > 0 && !clean.contains(service) && !served.contains(service)
        });
        if !self.given_up.is_empty() && !self.sweeps.is_running() {
            self.start_sweep(context.config.clone(), guest_networks);
        }

        // These wait for the next tick, so that the replies under way still find their entries. A
        // sweep that is running may have missed the change, and must not end them.
        if changes != self.changes && !self.sweeps.is_running() {
            self.changes = changes;
            for name in setup::services(&context.config) {
                let is_kept = context.config.service(&name).is_some_and(keeps_flows);
                if !is_kept && !served.contains(&name) {
                    self.given_up.insert(name, MAX_SWEEPS);
                }
            }
        }
    }

    fn start_sweep(&mut self, config: ClusterConfig, guest_networks: Vec<IpNet>) {
        for sweeps_left in self.given_up.values_mut() {
            *sweeps_left -= 1;
        }

        let services = self.given_up.keys().cloned().collect();
        self.sweeps
            .start(move |_| sweep(&config, &guest_networks, &services));
    }
}

fn served_services(node: &Node) -> BTreeSet<String> {
    let mut claims = node.own_claims();
    claims.retain(|_, slices| !slices.is_empty());
    claims.into_keys().collect()
}

/// Whether a guest's flows are meant to stay on a host that has no slices.
fn keeps_flows(service: &Service) -> bool {
    service.track == Track::Sessions || service.forwarded || service.backends.is_some()
}

/// Deletes the entries of the guests' flows to this host, and returns those of `services` that had
/// none.
fn sweep(
    config: &ClusterConfig,
    guest_networks: &[IpNet],
    services: &BTreeSet<String>,
) -> BTreeSet<String> {
    let clean = std::cell::RefCell::new(services.clone());
    let is_left_behind = |flow: &Connection| {
        // The rules forward only IPv4 for guests.
        let is_candidate = flow.protocol == Protocol::Udp
            && flow.vip.is_ipv4()
            && config.vips.contains(&flow.vip)
            && guest_networks.iter().any(|it| it.contains(&flow.client));
        if !is_candidate {
            return false;
        }

        let service = setup::service_at(config, flow.vip, onemac_config::Protocol::Udp, flow.port);
        clean.borrow_mut().remove(service);
        services.contains(service)
    };

    let outcome = with_kept_socket(|rules| rules.delete_connections(&config.vips, &is_left_behind));
    if let Err(error) = outcome {
        tracing::debug!("cannot move the guests' UDP flows: {error}");
        return BTreeSet::new();
    }
    clean.into_inner()
}
