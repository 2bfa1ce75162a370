//! The rules, and the thread that owns the netfilter socket.
//!
//! The thread remembers the rules that it last installed. If a change fails, or another program has changed our rules (`nft flush
//! ruleset`), the thread installs everything anew. If that fails too, it fails closed: it takes the shared device down before it
//! reports anything.

mod lease;
mod thread_state;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use onemac_core::node::Sources;
use onemac_core::time::Time;
use onemac_rules::netlink::Error;
use onemac_rules::{Forward, MacAddr, Probed, Service, SliceState, Wanted};
use tokio::sync::{Notify, mpsc as answers, oneshot};

use self::lease::Keeper;
use self::thread_state::State;
use self::watch::Watch;
use super::gate::Gate;
use super::xdp::Sieve;
use crate::config::instance;
use crate::observe::warnings::Warnings;
use crate::util::error::{Failure, Result};

/// A handle on the thread. Dropping it ends the thread and leaves the rules.
pub struct Netfilter {
    requests: mpsc::Sender<Request>,
    lease: Keeper,
    turned: Arc<Notify>,
    renewed: Arc<AtomicU64>,
    foreign: Arc<AtomicBool>,
}

/// State that an earlier run has left in the kernel.
#[derive(Clone, Debug, Default)]
pub struct Leftover {
    /// Slice states, by service.
    pub services: BTreeMap<String, BTreeMap<u32, SliceState>>,
    /// End of the lease; none if no lease runs.
    pub lease_until: Option<Time>,
}

/// Result of a check of the rules.
#[derive(Clone, Debug)]
pub struct RulesState {
    /// Reason why the kernel does not hold the wanted rules; none if it does.
    pub refused: Option<String>,
    /// Repairs after changes by other programs.
    pub repairs: u64,
    /// Destinations of recent packets that only a router would have accepted.
    pub not_routed: Vec<IpAddr>,
}

/// How far delivery probes have come.
#[derive(Clone, Copy, Debug)]
pub struct Traces {
    /// Of IPv4 and IPv6.
    pub probed: [Probed; 2],
    /// Time for which probes have been traced to the input rules.
    pub traced_for: Duration,
}

/// Outcome of a change: whether the kernel has carried it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    pub change: u64,
    pub ok: bool,
}

/// State that the thread shares with others.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    pub gate: Gate,
    pub warnings: Warnings,
    /// Notified when the rules begin or cease to stand, or were repaired.
    pub turned: Arc<Notify>,
    /// Whether another program has committed a change and a check is queued.
    pub news: Arc<AtomicBool>,
    /// Whether another program has committed a change since that was last read.
    pub foreign: Arc<AtomicBool>,
    /// Time until which the kernel's renewed lease certainly runs; 0 once that was read.
    pub renewed: Arc<AtomicU64>,
}

enum Request {
    /// Set these slice states and report [`Committed`].
    Change { change: u64, services: Vec<Service>, elsewhere: BTreeSet<(IpAddr, u16)> },
    /// Replace addresses and services; slice states stay.
    Rebase { wanted: Box<Wanted>, sources: Sources, done: oneshot::Sender<bool> },
    /// Replace the list of inside devices.
    Inside(BTreeSet<u32>),
    /// Replace the real servers of forwarded services.
    Forward(Vec<Forward>),
    /// Let delivery probes from these MAC addresses pass too.
    ProbesOf(BTreeSet<MacAddr>),
    /// Read the counters of delivery probes; none if that fails. With `trace`, those of the input rules count from now on.
    Probed { trace: bool, done: oneshot::Sender<Option<Traces>> },
    /// Answer when all earlier requests are done.
    Finish { done: oneshot::Sender<()> },
    /// The lease was renewed, as [`Keeper::tell_once`] asked to be told.
    Renewed,
    /// The lease could not be renewed; `installs` is the number of installations at that time.
    Repair { error: Error, installs: u64 },
    /// Check whether the rules stand: requested by `done`, or after a commit of another program.
    Check { done: Option<oneshot::Sender<RulesState>> },
    /// Bring the shared device up, if the rules stand.
    Open { done: oneshot::Sender<std::result::Result<(), String>> },
    /// Remove our tables and end.
    Remove { done: oneshot::Sender<std::result::Result<bool, Error>> },
}

impl Netfilter {
    /// Installs the rules for `wanted` and starts the thread. With `take_over`, the slice states of an earlier run's rules stay,
    /// and are returned. The XDP program follows the rules. The thread never waits for the reader of the queue.
    pub async fn install(
        wanted: Wanted,
        take_over: bool,
        shared: Shared,
        sieve: Sieve,
    ) -> Result<(Self, Leftover, answers::UnboundedReceiver<Committed>)> {
        let turned = Arc::clone(&shared.turned);
        let (committed, commits) = answers::unbounded_channel();
        let (news, renewed) = (Arc::clone(&shared.news), Arc::clone(&shared.renewed));
        let foreign = Arc::clone(&shared.foreign);
        let (requests, inbox) = mpsc::channel();
        let (done, installed) = oneshot::channel();
        let to_itself = requests.clone();
        crate::util::runtime::thread("netfilter", move || {
            let (mut state, leftover) = match State::open(wanted, take_over, shared, sieve, to_itself.clone())
            {
                Ok(opened) => opened,
                Err(error) => return drop(done.send(Err(error))),
            };
            state.watch = Watch::start(to_itself, news);
            if done.send(Ok((leftover, state.lease.clone()))).is_ok() {
                state.serve(&inbox, &committed);
            }
        })?;
        let (leftover, lease) = installed.await.map_err(|_| thread_gone())?.map_err(Failure::failed)?;
        Ok((Netfilter { requests, lease, turned, renewed, foreign }, leftover, commits))
    }

    /// Gives the kernel exactly these slice states until `lease_until`; as heir of a slice it answers the clients of `elsewhere`
    /// with silence. [`Committed`] reports the outcome.
    pub fn change(
        &self,
        change: u64,
        services: Vec<Service>,
        elsewhere: BTreeSet<(IpAddr, u16)>,
        lease_until: Option<Time>,
    ) {
        self.lease.keep(lease_until);
        let _ = self.requests.send(Request::Change { change, services, elsewhere });
    }

    /// Replaces the rules by those for other addresses and services. The lease stays, and so do the slice states of services that
    /// remain.
    pub async fn rebase(&self, wanted: Wanted, sources: Sources) -> Result<()> {
        match self.ask(|done| Request::Rebase { wanted: Box::new(wanted), sources, done }).await? {
            true => Ok(()),
            false => Err(Failure::failed(
                "the kernel rejected the nftables rules for the new configuration; the previous log \
                 messages give the reason",
            )),
        }
    }

    /// Returns a function that replaces the list of inside devices, see [`Wanted::inside`]; it returns false when the thread has
    /// ended.
    pub fn insider(&self) -> impl Fn(BTreeSet<u32>) -> bool + Send + use<> {
        let requests = self.requests.clone();
        move |devices| requests.send(Request::Inside(devices)).is_ok()
    }

    /// Returns a function that replaces the real servers, see [`Wanted::forwards`].
    pub fn forwarder(&self) -> impl Fn(Vec<Forward>) + Send + use<> {
        let requests = self.requests.clone();
        move |forwards| drop(requests.send(Request::Forward(forwards)))
    }

    /// Lets delivery probes from these MAC addresses pass too.
    pub fn take_probes_of(&self, hosts: BTreeSet<MacAddr>) {
        let _ = self.requests.send(Request::ProbesOf(hosts));
    }

    /// Requests the counters of recent delivery probes; the answer comes from the thread. Probes are traced to the input rules for
    /// as long as such requests come with `trace`.
    pub fn probed(&self, trace: bool) -> oneshot::Receiver<Option<Traces>> {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(Request::Probed { trace, done });
        answer
    }

    /// Checks whether the rules stand, and repairs them if they do not.
    pub async fn check(&self) -> Result<RulesState> {
        self.ask(|done| Request::Check { done: Some(done) }).await
    }

    /// Brings the shared device up, unless the rules do not stand.
    pub async fn open(&self) -> Result<()> {
        self.ask(|done| Request::Open { done }).await?.map_err(Failure::failed)
    }

    /// Waits until the rules have begun or ceased to stand, or were repaired.
    pub async fn turned(&self) {
        self.turned.notified().await;
    }

    /// Whether another program has changed any rules of this host since the last call.
    pub fn others_have_changed(&self) -> bool {
        self.foreign.swap(false, Ordering::AcqRel)
    }

    /// Waits until the kernel has carried out all earlier requests.
    pub async fn finish(&self) {
        let _ = self.ask(|done| Request::Finish { done }).await;
    }

    /// Lets the kernel accept until `lease_until`. [`Netfilter::renewed`] returns the outcome.
    pub fn renew(&self, lease_until: Time) {
        self.lease.keep(Some(lease_until));
    }

    /// Returns the time until which the kernel's lease certainly runs, if a renewal has succeeded since the last call. A renewal
    /// wakes no task: the value is read when a decision is due.
    pub fn renewed(&self) -> Option<Time> {
        Some(Time(self.renewed.swap(0, Ordering::AcqRel))).filter(|until| *until > Time::default())
    }

    /// Removes the rules and ends the thread.
    pub async fn remove(&self) -> Result<()> {
        self.ask(|done| Request::Remove { done }).await?.map(drop).map_err(Failure::failed)
    }

    async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T> {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(request(done));
        answer.await.map_err(|_| thread_gone())
    }
}

/// Removes the rules that a dead agent left; returns whether there were any.
pub async fn remove_left_over() -> Result<bool> {
    let removed = tokio::task::spawn_blocking(|| instance::rules()?.remove()).await;
    removed.map_err(|_| thread_gone())?.map_err(Failure::failed)
}

fn thread_gone() -> Failure {
    Failure::failed("the netfilter thread has ended unexpectedly")
}
