//! The thread that renews and revokes the kernel's lease as directed by the core.
//!
//! It never waits for other ruleset changes, however large, because a renewal only sends a few
//! frames and reads one small set. No other thread modifies that set, except during a full
//! installation, which recreates the tables.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use onemac_core::time::Time;
use onemac_rules::netlink::{Commits, Error, Netfilter as Rules, Renewed};
use onemac_rules::{ALIVE_PORT, DesiredState, LOCAL_PRIORITY, Lease, Renewal};
use parking_lot::Mutex;

use super::watch::queue_check;
use super::{Request, Shared};
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::LEASE_RENEWAL_DEGRADED;
use crate::util::clock;
use crate::util::priority;

/// Number of consecutive renewals that need a transaction before the agent warns.
const COMMITS: u32 = 10;

/// A handle to the lease thread. Clones refer to the same thread.
#[derive(Clone)]
pub(super) struct LeaseHandle {
    desired: Arc<Mutex<DesiredLease>>,
    calls: mpsc::Sender<Call>,
}

/// The desired lease state, shared with the thread.
#[derive(Clone, Default)]
struct DesiredLease {
    /// Time until which the kernel may accept traffic, according to the core's latest decision.
    until: Option<Time>,
    /// How to renew the lease for the current rules, or `None` while they are not installed.
    renewal: Option<Renewal>,
    /// Number of times the rules have been installed.
    installs: u64,
    /// Whether the netfilter thread is waiting for the next renewal.
    awaited: bool,
}

pub(super) enum Call {
    /// The desired lease state has changed.
    Update,
    /// Reply once the kernel has the desired lease.
    Flush(mpsc::Sender<Result<(), Error>>),
}

impl LeaseHandle {
    /// Starts the thread. The rules must already be installed, with a lease that lasts until
    /// `until`.
    pub(super) fn start(
        wanted: &DesiredState,
        until: Option<Time>,
        commits: Commits,
        shared: Shared,
        requests: mpsc::Sender<Request>,
    ) -> Result<Self, Error> {
        let desired = DesiredLease {
            until,
            renewal: Some(wanted.into()),
            ..DesiredLease::default()
        };
        let desired = Arc::new(Mutex::new(desired));
        let (calls, inbox) = mpsc::channel();
        let (opened_sender, opened) = mpsc::channel();

        let thread_desired = Arc::clone(&desired);
        let table = wanted.table;
        let spawned = thread::Builder::new().name("lease".into()).spawn(move || {
            priority::raise_above_other_threads();
            let rules = match Rules::open_shared(commits) {
                Ok(rules) => rules.with_table_name(table),
                Err(error) => {
                    let _ = opened_sender.send(Err(error));
                    return;
                }
            };
            let _ = opened_sender.send(Ok(()));

            let lease = LeaseThread {
                rules,
                desired: thread_desired,
                shared,
                requests,
                revoked_after: None,
                commits: 0,
                clock_offset: clock_offset(),
            };
            crate::util::panics::essential(|| lease.serve(&inbox));
        });
        spawned.map_err(Error::Open)?;

        opened.recv().unwrap_or(Ok(()))?;
        Ok(LeaseHandle { desired, calls })
    }

    /// Sets the time until which the kernel accepts traffic. `None` revokes the lease immediately.
    pub(super) fn set_deadline(&self, until: Option<Time>) {
        let previous = std::mem::replace(&mut self.desired.lock().until, until);
        if previous != until {
            let _ = self.calls.send(Call::Update);
        }
    }

    /// Records that the rules were reinstalled for `wanted`, or that the installation failed if it
    /// is `None`.
    pub(super) fn installed(&self, wanted: Option<&DesiredState>) {
        let mut desired = self.desired.lock();
        desired.renewal = wanted.map(Renewal::from);
        desired.installs += 1;

        if desired.renewal.is_some() {
            let _ = self.calls.send(Call::Update);
        }
    }

    /// Returns the number of installations so far.
    pub(super) fn installs(&self) -> u64 {
        self.desired.lock().installs
    }

    /// Requests a [`Request::Renewed`] notification after the next renewal.
    pub(super) fn notify_on_next_renewal(&self) {
        self.desired.lock().awaited = true;
    }

    /// Blocks until the kernel has the desired lease.
    pub(super) fn flush(&self) -> Result<(), Error> {
        let (done, answer) = mpsc::channel();
        let _ = self.calls.send(Call::Flush(done));
        // If the thread has exited, it cannot renew the lease either.
        answer.recv().unwrap_or(Ok(()))
    }

    /// Returns the remainder of the desired lease, as both a timeout and a wall-clock deadline.
    pub(super) fn lease(&self) -> Option<Lease> {
        remaining_lease(self.desired.lock().until?)
    }
}

/// State of the lease thread.
struct LeaseThread {
    rules: Rules,
    desired: Arc<Mutex<DesiredLease>>,
    shared: Shared,
    requests: mpsc::Sender<Request>,
    /// The value of [`DesiredLease::installs`] when the lease was revoked, unless it has been
    /// renewed since. An installation that was in progress then may have restored the lease.
    revoked_after: Option<u64>,
    /// Number of consecutive renewals that needed a transaction.
    commits: u32,
    /// Wall clock minus monotonic clock at the last renewal, in nanoseconds.
    clock_offset: i128,
}

impl LeaseThread {
    fn serve(mut self, calls: &mpsc::Receiver<Call>) {
        while let Ok(first) = calls.recv() {
            // One renewal covers all earlier calls.
            let mut flush_reply = None;
            for call in std::iter::once(first).chain(calls.try_iter()) {
                if let Call::Flush(reply) = call {
                    flush_reply = Some(reply);
                }
            }

            let installs = self.desired.lock().installs;
            let outcome = self.reconcile();

            if let Some(reply) = flush_reply {
                let _ = reply.send(outcome);
            } else if let Err(error) = outcome {
                let _ = self.requests.send(Request::Repair { error, installs });
            }
        }
    }

    /// Applies the desired lease to the kernel.
    fn reconcile(&mut self) -> Result<(), Error> {
        let desired = self.desired.lock().clone();
        self.notice_clock_steps();

        let Some(renewal) = desired.renewal else {
            // The macvlan interface is down. Fix the rules first, because renewing the lease would
            // let incorrect rules keep accepting traffic.
            queue_check(&self.requests, &self.shared.check_queued);
            return Ok(());
        };

        if let Some(until) = desired.until
            && let Some(lease) = remaining_lease(until)
        {
            self.renew(&renewal, lease, until, desired.installs)
        } else {
            self.revoke(desired.installs)
        }
    }

    fn revoke(&mut self, installs: u64) -> Result<(), Error> {
        if self.revoked_after != Some(installs) {
            self.rules.drop_lease()?;
            self.revoked_after = Some(installs);
        }
        Ok(())
    }

    /// Extends the kernel's lease and reports the renewal. An error means that the rules need
    /// repair. `installs` is the value of [`DesiredLease::installs`] when `renewal` was read.
    fn renew(
        &mut self,
        renewal: &Renewal,
        lease: Lease,
        until: Time,
        installs: u64,
    ) -> Result<(), Error> {
        self.revoked_after = None;
        let request = Renewal {
            lease: Some(lease),
            ..renewal.clone()
        };

        match self.rules.extend(request) {
            Ok(method) => {
                // The rules measure the lease in whole quanta, so it may end before `until`.
                let valid_until = until - renewal.early_expiry(lease, method);
                self.report_renewal(renewal, method, valid_until);
                Ok(())
            }
            // No repair is needed. The rules are unchanged, and no packets arrive while the
            // interface is down.
            Err(error @ Error::InterfaceDown { .. }) => {
                self.shared
                    .warnings
                    .raise(KernelFault::RenewalInterfaceDown {
                        error: error.to_string(),
                    });
                Ok(())
            }
            Err(error @ Error::LeaseRemoved) => {
                // The tables may be stale, so they get no lease until they have been installed
                // again. If the count has changed, that has already happened.
                let mut desired = self.desired.lock();
                if desired.installs == installs {
                    desired.renewal = None;
                }
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn report_renewal(&mut self, renewal: &Renewal, renewed: Renewed, valid_until: Time) {
        self.shared.renewed.store(valid_until.0, Ordering::Release);
        self.warn_if_using_transactions(renewed, &renewal.interface);

        if let Some(vip) = renewal.keepalive_vip {
            // Without this packet, local clients are sent to other hosts.
            let _ = signal_alive(vip);
        }

        let is_awaited = std::mem::take(&mut self.desired.lock().awaited);
        if is_awaited {
            let _ = self.requests.send(Request::Renewed);
        }
    }

    /// Warns if many consecutive renewals needed a transaction. An occasional one is normal, for
    /// example when the wall clock is set or a lease is shortened.
    fn warn_if_using_transactions(&mut self, renewed: Renewed, device: &str) {
        self.commits = if renewed == Renewed::ByCommit {
            self.commits + 1
        } else {
            0
        };
        if self.commits < COMMITS {
            self.shared.warnings.clear(&LEASE_RENEWAL_DEGRADED);
            return;
        }

        self.shared
            .warnings
            .raise(KernelFault::RenewalNeedsTransactions {
                interface: device.into(),
            });
    }

    /// Logs wall clock steps. A forward step expires the lease early, until this renewal. After a
    /// backward step, the kernel's own timeout still expires it.
    ///
    /// The host therefore drops VIP traffic for up to about a heartbeat after a forward step.
    fn notice_clock_steps(&mut self) {
        let offset = clock_offset();
        let step_ms = (offset - self.clock_offset) / 1_000_000;
        if step_ms.abs() > 50 {
            tracing::warn!("the wall clock was changed by {step_ms} ms");
        }
        self.clock_offset = offset;
    }
}

/// Signals to the rules for local clients that the agent is alive, by sending a host-local packet
/// with a special priority.
fn signal_alive(vip: IpAddr) -> io::Result<()> {
    let socket = crate::util::addresses::socket_for(vip)?;
    setsockopt(&socket, sockopt::Priority, &LOCAL_PRIORITY.cast_signed())?;
    socket.send_to(&[], (vip, ALIVE_PORT)).map(drop)
}

/// Returns the remainder of a lease as both a timeout and a wall-clock deadline, or `None` if it
/// has expired.
pub(super) fn remaining_lease(until: Time) -> Option<Lease> {
    // Read the clocks in this order, so that a delay between the two reads can only shorten the
    // lease.
    let unix_ns = clock::unix_ns();
    let left = until.since(clock::now());

    // The kernel uses whole milliseconds, so round down to be safe.
    let timeout = Duration::from_millis(left.as_millis() as u64);
    let deadline_unix_ns = unix_ns.saturating_add(left.as_nanos() as u64);
    (!timeout.is_zero()).then_some(Lease {
        timeout,
        deadline_unix_ns,
    })
}

fn clock_offset() -> i128 {
    i128::from(clock::unix_ns()) - i128::from(clock::now().0)
}
