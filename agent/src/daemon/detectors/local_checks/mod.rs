//! Detects local faults that silently block clients: a VIP configured on another interface of this
//! host, or a local firewall that drops all of a service's requests or replies. The checks run once
//! a minute and whenever another process changes its firewall rules, and every few seconds during a
//! conflict, so that its warning ends promptly.

mod firewall;

use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::Node;
use onemac_core::time::Time;
use onemac_linux::local_address;
use tokio::sync::{Mutex, OwnedMutexGuard};

use self::firewall::{ConfirmedDrops, summarize};
use super::from_vip::FromVipWatch;
use crate::daemon::context::Context;
use crate::doctor::{self, Site};
use crate::kernel::Kernel;
use crate::kernel::interfaces::modes;
use crate::kernel::monitors::ipv6_forwarding;
use crate::observe::conditions::codes::host::{INTERFACE_MODE, IPV6_FORWARDING_DISABLED};
use crate::observe::conditions::codes::network::{
    CONNECTIONS_UNTRACKED, FIREWALL_DROPS_TRAFFIC, GOSSIP_ADDRESS_MISSING, VIP_CONFLICT,
};
use crate::observe::conditions::codes::service::CONNECTIONS_FROM_VIP;
use crate::observe::conditions::{ClientFault, Code};
use crate::observe::problems::ProblemId;

const INTERVAL: Duration = Duration::from_mins(1);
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
    /// Locked for as long as a check is running.
    drops: Arc<Mutex<ConfirmedDrops>>,
    from_vip: FromVipWatch,
}

impl LocalChecks {
    /// The `inherited` problems are looked for at once, so that a restart does not hide them.
    pub fn new(now: Time, inherited: &[ProblemId]) -> Self {
        let is_inherited = |code: &Code| inherited.contains(&code.into());
        let is_urgent = FULL_CHECK_CODES.into_iter().any(is_inherited);
        let drops = ConfirmedDrops::new(is_inherited(&FIREWALL_DROPS_TRAFFIC));

        LocalChecks {
            due: if is_urgent { now } else { now + FIRST },
            last: now,
            drops: Arc::new(Mutex::new(drops)),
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
        let missing = local_address::require(address)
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
        if now < self.due {
            return;
        }
        let Ok(drops) = Arc::clone(&self.drops).try_lock_owned() else {
            return;
        };

        self.due = now + INTERVAL;
        self.last = now;
        Self::spawn_full_check(context, Arc::clone(kernel), drops);
    }

    fn spawn_full_check(
        context: &Context,
        kernel: Arc<Kernel>,
        mut drops: OwnedMutexGuard<ConfirmedDrops>,
    ) {
        let config = context.config.clone();
        let host = context.host.clone();
        let file = context.file.clone();
        let warnings = context.warnings.clone();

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
            let look = || doctor::firewall_failures(&site, &service, &kernel.links);
            let firewall = drops.check(look).await;
            warnings.set(&FIREWALL_DROPS_TRAFFIC, summarize(&firewall.drops));
            warnings.set(&CONNECTIONS_UNTRACKED, firewall.notrack_rule);
        });
    }
}
