//! Detects local faults that silently block clients: a VIP configured on another interface of this host, or a local
//! firewall that drops all of a service's requests or replies. The checks run once a minute and whenever another
//! process changes its firewall rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use onemac_core::time::Time;

use super::context::Context;
use super::restart::ensure_has;
use crate::control::messages::Warning;
use crate::doctor::{self, Site};
use crate::kernel::{Kernel, device_modes};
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

pub struct Surroundings {
    due: Time,
    /// Time of the last check, or the start time if none has run yet.
    last: Time,
    /// Whether a check is still running.
    looks: Arc<AtomicBool>,
}

impl Surroundings {
    pub fn new(now: Time) -> Self {
        Surroundings { due: now + FIRST, last: now, looks: Arc::default() }
    }

    /// Checks the gossip address, and starts a full check if one is due. Never blocks.
    pub fn look(&mut self, now: Time, context: &Context, kernel: &Arc<Kernel>) {
        let address = context.host.gossip.ip();
        let missing = ensure_has(address).is_err().then_some(LocalFault::GossipAddressMissing { address });
        context.warnings.set_fault(&GOSSIP_ADDRESS_MISSING, missing);
        if kernel.netfilter.others_have_changed() {
            self.due = self.due.min(self.last + PAUSE);
        }
        if now < self.due || self.looks.swap(true, Ordering::AcqRel) {
            return;
        }
        (self.due, self.last) = (now + INTERVAL, now);
        let (definition, host, file) =
            (context.definition.clone(), context.host.clone(), context.file.clone());
        let (warnings, looks, kernel) =
            (context.warnings.clone(), Arc::clone(&self.looks), Arc::clone(kernel));
        kernel.links.runtime.clone().spawn(async move {
            match kernel.other_device().await {
                Ok(what) => warnings.set(
                    TAKEN,
                    what,
                    "remove the VIP from that interface, because it draws clients away from the cluster",
                ),
                // The interface may be down, which is reported by a separate warning.
                Err(error) => tracing::debug!("{error}"),
            }
            let service = kernel.service_device().await;
            match device_modes::present_faults(&service.name).into_iter().next() {
                None => warnings.clear(DEVICE_MODES),
                Some(Warning { what, advice, .. }) => warnings.raise(DEVICE_MODES, what, advice),
            }
            let site = Site { file: &file, definition: &definition, host: &host, agent: None };
            let drops = doctor::lost_to_rules(&site, &service, &kernel.links).await;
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
