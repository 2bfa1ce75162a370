//! Warns about local programs that connect from a VIP, as is usual with keepalived. The replies go
//! to the host that owns the remote address, so on every other host the handshake never completes.
//!
//! The warning usually comes within half a minute. A standby, a drained host, health checks and
//! active FTP do not raise it. It misses UDP, SNAT to a VIP, and some attempts that give up within
//! a few seconds.

mod evidence;
mod scan;

use std::time::Duration;

use onemac_config::{ClusterConfig, Host, Mode, Protocol};
use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use self::evidence::Evidence;
use self::scan::Attempt;
use crate::config::setup;
use crate::daemon::context::Context;
use crate::kernel::Kernel;
use crate::observe::conditions::ClientFault;
use crate::observe::conditions::codes::service::CONNECTIONS_FROM_VIP;
use crate::util::paced::{Pace, PacedJob};

/// The limit on the cost of scans. [`Evidence`] decides when one is needed.
const PACE: Pace = Pace {
    min_pause: Duration::ZERO,
    cpu_factor: 100,
};

pub struct FromVipWatch {
    evidence: Evidence,
    scans: PacedJob<Vec<Attempt>>,
}

impl FromVipWatch {
    /// `was_reported` says whether the previous agent has warned.
    pub fn new(now: Time, was_reported: bool) -> Self {
        let evidence = if was_reported {
            Evidence::after_warning(now)
        } else {
            Evidence::new(now)
        };

        FromVipWatch {
            evidence,
            scans: PacedJob::new("from-vip"),
        }
    }

    /// Ends the warning if the new configuration has removed its cause.
    pub fn reconfigure(&mut self, now: Time, context: &Context) {
        let Some(Attempt { local, .. }) = self.evidence.confirmed() else {
            return;
        };
        let Context { config, host, .. } = context;

        let service = setup::service_at(config, local.ip(), Protocol::Tcp, local.port());
        if !config.vips.contains(&local.ip()) || !shares(config, host, service) {
            self.evidence = Evidence::new(now);
        }
    }

    /// Updates the warning, and starts a scan if one is needed. Never blocks.
    pub fn tick(&mut self, now: Time, context: &Context, kernel: &Kernel, node: &Node) {
        self.collect_result(now, context, node);

        let fault = self
            .evidence
            .confirmed()
            .map(|attempt| ClientFault::ConnectsFromVip {
                vip: attempt.local.ip(),
                remote: attempt.remote,
            });
        context.warnings.set(&CONNECTIONS_FROM_VIP, fault);

        if !self.scans.is_due(now, PACE) || !self.evidence.is_due(now) {
            return;
        }
        let syn_retransmits = onemac_linux::net_counters::tcp("TCPSynRetrans").unwrap_or(0);
        if self.evidence.poll(now, syn_retransmits) {
            self.start_scan(context, kernel);
        }
    }

    fn start_scan(&mut self, context: &Context, kernel: &Kernel) {
        let vips = context.config.vips.clone();
        let guest_networks = kernel.guest_networks.borrow().clone();

        self.scans.start(move |_| {
            scan::unanswered_attempts(&vips, &guest_networks)
                .inspect_err(|error| {
                    tracing::debug!("cannot list the outgoing connections: {error}");
                })
                .unwrap_or_default()
        });
    }

    fn collect_result(&mut self, now: Time, context: &Context, node: &Node) {
        let Some(run) = self.scans.take_finished() else {
            return;
        };

        let mut attempts = run.output.into_iter().flatten();
        let failing = attempts.find(|attempt| loses_replies_to_peer(attempt, context, node));
        self.evidence.record_scan(now, failing);
    }
}

/// Whether another host gets the replies, although this one is meant to be serving.
fn loses_replies_to_peer(attempt: &Attempt, context: &Context, node: &Node) -> bool {
    let Attempt { local, remote } = attempt;
    let service = setup::service_at(&context.config, local.ip(), Protocol::Tcp, local.port());
    if node.state() != HostState::Serving || !shares(&context.config, &context.host, service) {
        return false;
    }

    // A host still accepts the replies in a slice that it is handing over.
    let slice = context.slice_of(service, remote.ip(), Some(remote.port()));
    let moving = node.moving_slices().get(service);
    if moving.is_some_and(|slices| slices.contains_key(&slice)) {
        return false;
    }

    let owner = node.table(service).and_then(|table| table.owner(slice));
    owner.is_some_and(|owner| owner != context.host.name)
}

/// Whether a host is configured to serve a share of the clients, as opposed to all or none. A
/// standby's connections fail with keepalived too, and work once it is active.
fn shares(config: &ClusterConfig, host: &Host, service: &str) -> bool {
    let Some(service) = config.service(service) else {
        return host.weight > 0;
    };
    let service = config.leader_of(service);

    let entry = service.hosts.iter().find(|entry| entry.name == host.name);
    let weight = entry.and_then(|entry| entry.weight).unwrap_or(host.weight);
    service.mode == Mode::Shared && service.allows_host(&host.name) && weight > 0
}
