//! Faults of the machine that block clients silently: a shared address on another device of this host, and a firewall here that
//! loses all clients of a service, or their answers. Checked once a minute, and when another program has changed its rules.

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
/// Time before the first check, in which the other hosts start too.
const FIRST: Duration = Duration::from_secs(15);
/// Least time between two checks: some programs change their rules all the time.
const PAUSE: Duration = Duration::from_secs(5);

/// Keys of the warnings about the surroundings.
const TAKEN: &str = "shared address taken";
const FIREWALL: &str = "firewall";
const DEVICE_MODES: &str = "device modes";

pub struct Surroundings {
    due: Time,
    /// Time of the last check; that of the start before the first one.
    last: Time,
    /// Whether a check is still under way.
    looks: Arc<AtomicBool>,
}

impl Surroundings {
    pub fn new(now: Time) -> Self {
        Surroundings { due: now + FIRST, last: now, looks: Arc::default() }
    }

    /// Starts a check if one is due; checks the gossip address each time. Never waits.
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
                // The device may be down, which has a warning of its own.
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
