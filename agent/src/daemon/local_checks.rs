//! Detects local faults that silently block clients: a VIP configured on another interface of this host, or a local
//! firewall that drops all of a service's requests or replies. The checks run once a minute and whenever another
//! process changes its firewall rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_core::time::Time;

use super::context::Context;
use super::restart::ensure_local_address;
use crate::control::messages::Warning;
use crate::doctor::{self, Site};
use crate::kernel::{Kernel, interface_modes};
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::network::GOSSIP_ADDRESS_MISSING;

const INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the first check, which gives the other hosts time to start.
const FIRST: Duration = Duration::from_secs(15);
/// Minimum interval between checks, because some programs change their rules constantly.
const PAUSE: Duration = Duration::from_secs(5);

/// Keys of the warnings raised by these checks.
const TAKEN: &str = "shared address taken";
const FIREWALL: &str = "firewall";
const DEVICE_MODES: &str = "device modes";

pub struct LocalChecks {
    due: Time,
    /// Time of the last check, or the start time if none has run yet.
    last: Time,
    /// Whether a check is still running.
    running: Arc<AtomicBool>,
}

impl LocalChecks {
    pub fn new(now: Time) -> Self {
        LocalChecks { due: now + FIRST, last: now, running: Arc::default() }
    }

    /// Checks the gossip address, and starts a full check if one is due. Never blocks.
    pub fn tick(&mut self, now: Time, context: &Context, kernel: &Arc<Kernel>) {
        let address = context.host.gossip.ip();
        let missing =
            ensure_local_address(address).is_err().then_some(LocalFault::GossipAddressMissing { address });
        context.warnings.set_fault(&GOSSIP_ADDRESS_MISSING, missing);
        if kernel.netfilter.take_external_change() {
            self.due = self.due.min(self.last + PAUSE);
        }
        if now < self.due || self.running.swap(true, Ordering::AcqRel) {
            return;
        }
        (self.due, self.last) = (now + INTERVAL, now);
        let (config, host, file) = (context.config.clone(), context.host.clone(), context.file.clone());
        let (warnings, looks, kernel) =
            (context.warnings.clone(), Arc::clone(&self.running), Arc::clone(kernel));
        kernel.links.runtime.clone().spawn(async move {
            match kernel.describe_local_conflict().await {
                Ok(what) => warnings.set(
                    TAKEN,
                    what,
                    "remove the VIP from that interface, because it draws clients away from the cluster",
                ),
                // The interface may be down, which is reported by a separate warning.
                Err(error) => tracing::debug!("{error}"),
            }
            let service = kernel.service_interface().await;
            match interface_modes::check(&service.name).into_iter().next() {
                None => warnings.clear(DEVICE_MODES),
                Some(Warning { what, advice, .. }) => warnings.raise(DEVICE_MODES, what, advice),
            }
            let site = Site { file: &file, config: &config, host: &host, agent: None };
            let drops = doctor::firewall_failures(&site, &service, &kernel.links).await;
            match drops.split_first() {
                None => warnings.clear(FIREWALL),
                Some((first, others)) => {
                    let more = (!others.is_empty()).then(|| format!(" (and {} more)", others.len()));
                    let what = first.what.clone() + &more.unwrap_or_default();
                    let warning = Warning::new(what, format!("{}; see `onemac doctor`", first.advice));
                    let blocked: BTreeSet<_> =
                        drops.iter().filter_map(|it| it.blocked_service.clone()).collect();
                    warnings.raise_warning(
                        FIREWALL,
                        Warning { blocked_services: Vec::from_iter(blocked), ..warning },
                    );
                }
            }
            looks.store(false, Ordering::Release);
        });
    }
}
