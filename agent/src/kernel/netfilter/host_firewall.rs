//! Keeps [`DesiredState::host_firewall`] up to date.
//!
//! Other programs' rules can be many, so a thread with normal priority reads them. What it has
//! found stays set until the agent restarts, because a firewall that is being reloaded looks like
//! none.

use std::sync::{Arc, Weak, mpsc};
use std::thread::Thread;
use std::time::{Duration, Instant};

use onemac_core::node::Sources;
use onemac_rules::netlink::{Error, Netfilter as Rules};
use onemac_rules::{DesiredState, Filtering, HostFirewall};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Request, with_kept_socket};
use crate::util::error::Result;

/// Time between two looks if no commit is announced. iptables-legacy announces nothing.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The thread rests for this many times as long as it has read, within the following limits.
const REST_FACTOR: u32 = 100;
const MIN_REST: Duration = Duration::from_millis(200);
const MAX_REST: Duration = Duration::from_secs(10);

/// The rules that the netfilter thread was last asked for.
pub(super) struct Requested {
    wanted: DesiredState,
    /// `None` until the first installation has begun.
    requests: Option<mpsc::Sender<Request>>,
}

impl Requested {
    /// Returns the rules to install first. Any change from now on is sent to `requests`.
    pub(super) fn begin(&mut self, requests: mpsc::Sender<Request>) -> DesiredState {
        self.requests = Some(requests);
        self.wanted.clone()
    }

    pub(super) fn host_firewall(&self) -> HostFirewall {
        self.wanted.host_firewall
    }

    /// Requests the rules for a new configuration, with the firewall that is known.
    pub(super) fn rebase(
        &mut self,
        wanted: DesiredState,
        sources: Sources,
    ) -> oneshot::Receiver<bool> {
        self.wanted = DesiredState {
            host_firewall: self.wanted.host_firewall,
            ..wanted
        };
        self.send(sources)
    }

    fn set_host_firewall(&mut self, firewall: HostFirewall) {
        if self.wanted.host_firewall != firewall {
            self.wanted.host_firewall = firewall;
            self.send(Sources::new());
        }
    }

    fn send(&self, sources: Sources) -> oneshot::Receiver<bool> {
        let (done, is_installed) = oneshot::channel();
        if let Some(requests) = &self.requests {
            let _ = requests.send(Request::Rebase {
                wanted: Box::new(self.wanted.clone()),
                sources,
                done,
            });
        }
        is_installed
    }
}

/// Starts the thread and waits for its first attempt, but no longer than `patience`. Until a reading
/// has succeeded, the firewall is assumed to be stateful. Unpark the thread when another program has
/// committed.
pub(super) async fn follow(
    mut wanted: DesiredState,
    patience: Duration,
) -> Result<(Arc<Mutex<Requested>>, Thread)> {
    wanted.host_firewall = HostFirewall::STATEFUL;
    let requested = Arc::new(Mutex::new(Requested {
        wanted,
        requests: None,
    }));

    let (done, first_reading) = oneshot::channel();
    let weak = Arc::downgrade(&requested);
    let thread = crate::util::runtime::thread("firewall", move || run(&weak, done))?;

    let _ = tokio::time::timeout(patience, first_reading).await;
    Ok((requested, thread))
}

/// Reads until there is nothing more to find, or nobody to tell.
fn run(requested: &Weak<Mutex<Requested>>, first_reading: oneshot::Sender<()>) {
    let mut first_reading = Some(first_reading);
    let mut reader = Reader::default();
    loop {
        let rest = reader.refresh();
        match requested.upgrade() {
            Some(requested) => requested.lock().set_host_firewall(reader.assumed()),
            None => return,
        }
        if let Some(done) = first_reading.take() {
            let _ = done.send(());
        }

        if reader.found == HostFirewall::STATEFUL {
            return;
        }
        std::thread::sleep(rest);
        if !reader.has_failed {
            std::thread::park_timeout(POLL_INTERVAL.saturating_sub(rest));
        }
    }
}

/// What the firewall does, and the generation of the ruleset before it was read.
type Reading = std::result::Result<(HostFirewall, u32), Error>;

#[derive(Default)]
struct Reader {
    found: HostFirewall,
    /// The generation of the ruleset before it was last read.
    generation: Option<u32>,
    /// Whether the last attempt has failed.
    has_failed: bool,
}

impl Reader {
    /// Returns the firewall that our rules must allow for.
    fn assumed(&self) -> HostFirewall {
        match self.generation {
            Some(_) => self.found,
            None => HostFirewall::STATEFUL,
        }
    }

    /// Adds what has changed, and returns how long to rest. After an error, the next call reads
    /// again.
    fn refresh(&mut self) -> Duration {
        let started_at = Instant::now();
        let before = self.found;

        self.found = self.found.union(HostFirewall::of_legacy_tables());
        self.record(with_kept_socket(|rules| self.read_nftables(rules)));

        if self.found.filtering != before.filtering {
            match self.found.filtering {
                Filtering::Input => tracing::info!("the host's firewall filters input"),
                Filtering::Prerouting => {
                    tracing::info!("the host's firewall filters at ingress or in prerouting");
                }
                Filtering::Nowhere => {}
            }
        }
        if self.found.uses_conntrack && !before.uses_conntrack {
            tracing::info!("the host's firewall uses conntrack or NAT");
        }
        (started_at.elapsed() * REST_FACTOR).clamp(MIN_REST, MAX_REST)
    }

    fn read_nftables(&self, rules: &mut Rules) -> Reading {
        let generation = rules.generation()?;
        if Some(generation) == self.generation {
            return Ok((self.found, generation));
        }
        Ok((rules.host_firewall_beyond(self.found)?, generation))
    }

    fn record(&mut self, reading: Reading) {
        self.has_failed = reading.is_err();
        match reading {
            Ok((found, generation)) => {
                self.found = found;
                self.generation = Some(generation);
            }
            Err(error) => tracing::debug!("cannot read the host's firewall: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reading_is_no_answer() {
        let failure = || {
            Err(Error::NoReply {
                what: "list".into(),
            })
        };
        let mut reader = Reader::default();

        reader.record(failure());
        assert_eq!(reader.assumed(), HostFirewall::STATEFUL);
        assert!(reader.has_failed);

        reader.record(Ok((reader.found, 7)));
        assert_eq!(reader.assumed(), HostFirewall::default());
        assert!(!reader.has_failed);

        reader.record(failure());
        assert_eq!(reader.assumed(), HostFirewall::default());
        assert!(reader.has_failed);
    }
}
