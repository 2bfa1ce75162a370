//! Detects local faults that silently block clients: a VIP configured on another interface of this
//! host, or a local firewall that drops all of a service's requests or replies. The checks run once
//! a minute and whenever another process changes its firewall rules, and every few seconds during a
//! conflict, so that its warning ends promptly.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_core::node::Node;
use onemac_core::time::Time;

use super::context::Context;
use super::from_vip::FromVipWatch;
use super::restart::ensure_local_address;
use crate::doctor::{self, Site};
use crate::kernel::Kernel;
use crate::kernel::interfaces::modes;
use crate::kernel::monitors::ipv6_forwarding;
use crate::observe::conditions::codes::host::{INTERFACE_MODE, IPV6_FORWARDING_DISABLED};
use crate::observe::conditions::codes::network::{
    CONNECTIONS_UNTRACKED, FIREWALL_DROPS_TRAFFIC, GOSSIP_ADDRESS_MISSING, VIP_CONFLICT,
};
use crate::observe::conditions::codes::service::CONNECTIONS_FROM_VIP;
use crate::observe::conditions::{ClientFault, Code, FirewallFault};
use crate::observe::problems::ProblemId;

const INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the first check, which gives the other hosts time to start.
const FIRST: Duration = Duration::from_secs(15);
/// Minimum interval between checks, because some programs change their rules constantly.
const PAUSE: Duration = Duration::from_secs(5);

const FULL_CHECK_CODES: [&Code; 4] = [
    &VIP_CONFLICT,
    &INTERFACE_MODE,
    &FIREWALL_DROPS_TRAFFIC,
    &CONNECTIONS_UNTRACKED,
];

pub struct LocalChecks {
    due: Time,
    /// Time of the last check, or the start time if none has run yet.
    last: Time,
    /// Whether a check is still running.
    running: Arc<AtomicBool>,
    from_vip: FromVipWatch,
}

impl LocalChecks {
    /// The `inherited` problems are looked for at once, so that a restart does not hide them.
    pub fn new(now: Time, inherited: &[ProblemId]) -> Self {
        let is_inherited = |code: &Code| inherited.contains(&code.into());
        let is_urgent = FULL_CHECK_CODES.into_iter().any(is_inherited);

        LocalChecks {
            due: if is_urgent { now } else { now + FIRST },
            last: now,
            running: Arc::default(),
            from_vip: FromVipWatch::new(now, is_inherited(&CONNECTIONS_FROM_VIP)),
        }
    }

    pub fn reconfigure(&mut self, now: Time, context: &Context) {
        self.due = now + FIRST;
        self.last = now;
        self.from_vip.reconfigure(now, context);
    }

    /// Runs the frequent checks, and starts a full check if one is due. Never blocks.
    pub fn tick(&mut self, now: Time, context: &Context, kernel: &Arc<Kernel>, node: &Node) {
        self.from_vip.tick(now, context, kernel, node);

        let address = context.host.gossip.ip();
        let missing = ensure_local_address(address)
            .is_err()
            .then_some(ClientFault::GossipAddressMissing { address });
        context.warnings.set(&GOSSIP_ADDRESS_MISSING, missing);

        let host = &context.host;
        let fault = ipv6_forwarding::check(&context.config, &host.name, &host.interface);
        context.warnings.set(&IPV6_FORWARDING_DISABLED, fault);

        if kernel.netfilter.take_external_change() || context.warnings.get(&VIP_CONFLICT).is_some()
        {
            self.due = self.due.min(self.last + PAUSE);
        }
        if now < self.due || self.running.swap(true, Ordering::AcqRel) {
            return;
        }

        self.due = now + INTERVAL;
        self.last = now;
        self.spawn_full_check(context, Arc::clone(kernel));
    }

    fn spawn_full_check(&self, context: &Context, kernel: Arc<Kernel>) {
        let config = context.config.clone();
        let host = context.host.clone();
        let file = context.file.clone();
        let warnings = context.warnings.clone();
        let running = Arc::clone(&self.running);

        kernel.links.runtime.clone().spawn(async move {
            match kernel.find_local_conflict().await {
                Ok(conflict) => warnings.set(&VIP_CONFLICT, conflict.map(ClientFault::VipConflict)),
                // The interface may be down, which is reported by a separate warning.
                Err(error) => tracing::debug!("{error}"),
            }

            let service = kernel.service_interface().await;
            let mode_fault = modes::check(&service.name).into_iter().next();
            warnings.set(&INTERFACE_MODE, mode_fault);

            let site = Site {
                file: &file,
                config: &config,
                host: &host,
                agent: None,
            };
            let firewall = doctor::firewall_failures(&site, &service, &kernel.links).await;
            warnings.set(&FIREWALL_DROPS_TRAFFIC, summarize(&firewall.drops));
            warnings.set(&CONNECTIONS_UNTRACKED, firewall.notrack_rule);

            running.store(false, Ordering::Release);
        });
    }
}

/// Combines all firewall faults into one warning.
fn summarize(faults: &[FirewallFault]) -> Option<ClientFault> {
    let (first, others) = faults.split_first()?;
    let blocked: BTreeSet<&String> = faults
        .iter()
        .filter_map(FirewallFault::blocked_service)
        .collect();
    let blocked_services = blocked.into_iter().cloned().collect();

    Some(ClientFault::Firewall {
        first: first.clone(),
        others: others.len(),
        blocked_services,
    })
}
