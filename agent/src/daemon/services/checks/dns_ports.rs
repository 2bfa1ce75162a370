//! Looks up the socket of each DNS server once per heartbeat interval, for early takeover.
//!
//! A lookup takes microseconds, but on Linux 6.1 it waits for any program that is listing sockets.
//! It therefore has a thread of its own, which wakes the event loop only when a port has closed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use onemac_checks::{Outcome, PortWatch};
use onemac_decisions::nameservers::early_services;
use onemac_linux::sock_diag::UdpLookup;
use tokio::sync::mpsc;

use crate::daemon::context::Context;
use crate::util::error::Result;
use crate::util::panics::restart_on_panic;
use crate::util::runtime::thread;

/// The handle of the thread. Dropping it stops the thread.
pub struct DnsPorts {
    /// The services whose port has closed.
    pub closed: mpsc::Receiver<String>,
    passed: Passes,
}

/// For each service, whether its DNS check has passed since the thread last looked.
type Passes = Arc<BTreeMap<String, AtomicBool>>;

impl DnsPorts {
    /// Starts the thread, unless there is no service to watch or no peer to tell.
    pub fn start(context: &Context) -> Result<Option<Self>> {
        let Context { config, host, .. } = context;
        let mut watches = BTreeMap::new();
        for (service, addresses) in early_services(config) {
            watches.insert(service, PortWatch::new(Vec::from_iter(addresses)));
        }
        if watches.is_empty() || config.hosts.len() == 1 {
            return Ok(None);
        }

        let (sender, closed) = mpsc::channel(watches.len());
        // After a reload or a restart, the last check has passed before this thread began.
        let flags = watches.keys().map(|name| (name.clone(), true.into()));
        let passed: Passes = Arc::new(flags.collect());
        let mut watcher = Watcher {
            watches,
            interface: host.interface.clone(),
            interval: config.timing.heartbeat,
            passed: Arc::clone(&passed),
            closed: sender,
        };

        thread("dns-ports", move || restart_on_panic(|| watcher.run()))?;
        Ok(Some(DnsPorts { closed, passed }))
    }

    pub fn record_check(&self, outcome: &Outcome) {
        if outcome.result.is_ok()
            && outcome.job.check.is_dns()
            && let Some(has_passed) = self.passed.get(&outcome.service)
        {
            has_passed.store(true, Ordering::Relaxed);
        }
    }
}

struct Watcher {
    watches: BTreeMap<String, PortWatch>,
    interface: String,
    interval: Duration,
    passed: Passes,
    closed: mpsc::Sender<String>,
}

impl Watcher {
    /// Without lookups, a crash is noticed by the check, so a failure needs no warning.
    fn run(&mut self) {
        while !self.closed.is_closed() {
            if let Err(error) = self.watch() {
                tracing::debug!("cannot look up the sockets of the DNS servers: {error}");
                sleep(self.interval);
            }
        }
    }

    fn watch(&mut self) -> io::Result<()> {
        let mut lookup = UdpLookup::open()?;
        while !self.closed.is_closed() {
            self.look_up(&mut lookup)?;
            sleep(self.interval);
        }
        Ok(())
    }

    fn look_up(&mut self, lookup: &mut UdpLookup) -> io::Result<()> {
        let interface = || if_nametoindex(self.interface.as_str()).unwrap_or_default();

        for (service, watch) in &mut self.watches {
            let has_passed = self.passed[service].swap(false, Ordering::Relaxed);
            if watch.has_closed(lookup)? {
                let _ = self.closed.try_send(service.clone());
            } else if has_passed {
                watch.find_socket(lookup, interface)?;
            }
        }
        Ok(())
    }
}
