//! The thread that extends and ends the kernel's lease as the core decides.
//!
//! It waits for no other work on the rules, however large: a renewal sends some frames and reads one small set. Only this thread
//! changes that set, apart from installations, which make the tables anew.

use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use onemac_core::time::Time;
use onemac_rules::netlink::{Commits, Error, Netfilter as Rules, Renewed};
use onemac_rules::{HERE, Lease, Renewal, Wanted};
use parking_lot::Mutex;

use super::watch::ask_for_check;
use super::{Request, Shared};
use crate::util::clock;
use crate::util::priority;

/// Key of the warning about renewals of the lease.
const RENEWAL: &str = "renewal";
/// Renewals by transaction in a row after which the agent warns.
const COMMITS: u32 = 10;

/// Port whose servers throw everything away (RFC 863).
const DISCARD: u16 = 9;

/// A handle on the thread; clones are the same.
#[derive(Clone)]
pub(super) struct Keeper {
    terms: Arc<Mutex<Terms>>,
    calls: mpsc::Sender<Call>,
}

/// Orders for the thread.
#[derive(Default)]
struct Terms {
    /// Time until which the kernel may accept, by the latest decision of the core.
    until: Option<Time>,
    /// Way to renew the lease of the present rules; none while they do not stand.
    renewal: Option<Renewal>,
    /// Installations of the rules so far.
    installs: u64,
    /// Whether the thread that owns the rules waits for the next renewal.
    awaited: bool,
}

pub(super) enum Call {
    /// The terms have changed.
    Look,
    /// Answer when the kernel has the wanted lease.
    Settle(mpsc::Sender<Result<(), Error>>),
}

impl Keeper {
    /// Starts the thread for rules that stand and accept until `until`.
    pub(super) fn start(
        wanted: &Wanted,
        until: Option<Time>,
        commits: Commits,
        shared: Shared,
        requests: mpsc::Sender<Request>,
    ) -> Result<Self, Error> {
        let terms = Terms { until, renewal: Some(wanted.into()), ..Terms::default() };
        let terms = Arc::new(Mutex::new(terms));
        let (calls, inbox) = mpsc::channel();
        let (opened, open) = mpsc::channel();
        let (its_terms, table) = (Arc::clone(&terms), wanted.table);
        let serve = move || {
            priority::go_first();
            let rules = match Rules::beside(commits) {
                Ok(rules) => rules.named(table),
                Err(error) => return drop(opened.send(Err(error))),
            };
            let _ = opened.send(Ok(()));
            let (terms, clock_offset) = (its_terms, clock_offset());
            let lease =
                LeaseThread { rules, terms, shared, requests, stands: true, commits: 0, clock_offset };
            lease.serve(&inbox);
        };
        thread::Builder::new().name("lease".into()).spawn(serve).map_err(Error::Open)?;
        open.recv().unwrap_or(Ok(()))?;
        Ok(Keeper { terms, calls })
    }

    /// Lets the kernel accept until this time and no longer; without a time it accepts nothing from now on.
    pub(super) fn keep(&self, until: Option<Time>) {
        if std::mem::replace(&mut self.terms.lock().until, until) != until {
            let _ = self.calls.send(Call::Look);
        }
    }

    /// Notes that the rules were installed anew for `wanted`; none: they do not stand.
    pub(super) fn installed(&self, wanted: Option<&Wanted>) {
        let mut terms = self.terms.lock();
        (terms.renewal, terms.installs) = (wanted.map(Renewal::from), terms.installs + 1);
        if terms.renewal.is_some() {
            let _ = self.calls.send(Call::Look);
        }
    }

    /// Returns the number of installations so far.
    pub(super) fn installs(&self) -> u64 {
        self.terms.lock().installs
    }

    /// Asks for [`Request::Renewed`] after the next renewal.
    pub(super) fn tell_once(&self) {
        self.terms.lock().awaited = true;
    }

    /// Waits until the kernel has the wanted lease.
    pub(super) fn settle(&self) -> Result<(), Error> {
        let (done, answer) = mpsc::channel();
        let _ = self.calls.send(Call::Settle(done));
        // A thread that has ended renews nothing either.
        answer.recv().unwrap_or(Ok(()))
    }

    /// Returns the rest of the wanted lease, by both clocks.
    pub(super) fn lease(&self) -> Option<Lease> {
        left_until(self.terms.lock().until?)
    }
}

/// State of the thread.
struct LeaseThread {
    rules: Rules,
    terms: Arc<Mutex<Terms>>,
    shared: Shared,
    requests: mpsc::Sender<Request>,
    /// Whether the kernel may have a lease.
    stands: bool,
    /// Renewals in a row that were transactions.
    commits: u32,
    /// Wall clock minus monotonic clock at the last renewal, in nanoseconds.
    clock_offset: i128,
}

impl LeaseThread {
    fn serve(mut self, calls: &mpsc::Receiver<Call>) {
        while let Ok(first) = calls.recv() {
            // One renewal covers all earlier calls.
            let waits = |call| match call {
                Call::Settle(answer) => Some(answer),
                Call::Look => None,
            };
            let waiting = std::iter::once(first).chain(calls.try_iter()).filter_map(waits).last();
            let installs = self.terms.lock().installs;
            match (self.look(), waiting) {
                (outcome, Some(answer)) => drop(answer.send(outcome)),
                (Ok(()), None) => {}
                (Err(error), None) => drop(self.requests.send(Request::Repair { error, installs })),
            }
        }
    }

    /// Gives the kernel the wanted lease.
    fn look(&mut self) -> Result<(), Error> {
        let (until, renewal, installs) = {
            let terms = self.terms.lock();
            (terms.until, terms.renewal.clone(), terms.installs)
        };
        self.notice_clock_steps();
        let Some(renewal) = renewal else {
            // The shared device is down. The rules come first: a renewed lease would keep wrong rules accepting.
            ask_for_check(&self.requests, &self.shared.news);
            return Ok(());
        };
        let Some((lease, until)) = until.and_then(|until| Some((left_until(until)?, until))) else {
            if std::mem::take(&mut self.stands) {
                self.rules.drop_lease().inspect_err(|_| self.stands = true)?;
            }
            return Ok(());
        };
        self.stands = true;
        let longest = renewal.longest_lease;
        match self.rules.extend(Renewal { lease: Some(lease), ..renewal.clone() }) {
            Ok(renewed) => {
                self.shared.renewed.store((until - lease.early(longest)).0, Ordering::Release);
                self.tell_how(renewed, &renewal.device);
                if let Some(vip) = renewal.awake_at {
                    // Without it, own programs ask other hosts.
                    let _ = say_awake(vip);
                }
                if std::mem::take(&mut self.terms.lock().awaited) {
                    let _ = self.requests.send(Request::Renewed);
                }
                Ok(())
            }
            // While the device is down no packet comes in, and the rules have not changed.
            Err(error @ Error::DeviceDown { .. }) => {
                let advice = "this host serves no clients until the interface is up";
                self.shared.warnings.raise(RENEWAL, error.to_string(), advice);
                Ok(())
            }
            Err(error @ Error::LeaseRemoved) => {
                // The tables may be stale, so they get no lease until they have been installed again.
                let mut terms = self.terms.lock();
                if terms.installs == installs {
                    terms.renewal = None;
                }
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Warns after many renewals by transaction. One now and then is normal: the wall clock was set, or a lease was cut short.
    fn tell_how(&mut self, renewed: Renewed, device: &str) {
        self.commits = if renewed == Renewed::ByCommit { self.commits + 1 } else { 0 };
        if self.commits < COMMITS {
            return self.shared.warnings.clear(RENEWAL);
        }
        let what = format!(
            "every lease renewal needs an nftables transaction, because the agent's renewal frames on \
             {device} do not reach table netdev onemac",
        );
        let advice = "this delays other users of nftables; run `nft list hooks` and look for another program's \
             egress chain on that interface";
        self.shared.warnings.raise(RENEWAL, what, advice);
    }

    /// Logs steps of the wall clock. A step forward ends a lease early, until this renewal; after a step back the
    /// kernel's own count ends it.
    fn notice_clock_steps(&mut self) {
        let offset = clock_offset();
        let step_ms = (offset - self.clock_offset) / 1_000_000;
        if step_ms.abs() > 50 {
            tracing::warn!("the wall clock was changed by {step_ms} ms");
        }
        self.clock_offset = offset;
    }
}

/// Tells the rules for own programs that the agent lives, by the priority of a packet that stays on this host.
fn say_awake(vip: IpAddr) -> io::Result<()> {
    let socket = crate::kernel::addresses::socket_for(vip)?;
    setsockopt(&socket, sockopt::Priority, &HERE.cast_signed())?;
    socket.send_to(&[], (vip, DISCARD)).map(drop)
}

/// Returns the rest of a lease, by both clocks; none if it is over.
pub(super) fn left_until(until: Time) -> Option<Lease> {
    // In this order: a pause between the two makes the lease shorter.
    let unix_ns = clock::unix_ns();
    let left = until.since(clock::now());
    // The kernel counts whole milliseconds; rounding down is on the safe side.
    let timeout = Duration::from_millis(left.as_millis() as u64);
    let deadline_unix_ns = unix_ns.saturating_add(left.as_nanos() as u64);
    (!timeout.is_zero()).then_some(Lease { timeout, deadline_unix_ns })
}

fn clock_offset() -> i128 {
    i128::from(clock::unix_ns()) - i128::from(clock::now().0)
}
