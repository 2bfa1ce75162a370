//! Manages the nftables rules from a thread that owns the netfilter socket.
//!
//! The thread remembers the rules it last installed. If a change fails or another process modifies
//! our rules (for example with `nft flush ruleset`), it reinstalls everything. If that also fails,
//! it fails closed by taking the macvlan interface down before reporting anything.

mod host_firewall;
mod inheritance;
mod kept_socket;
mod lease;
mod local_dnat;
mod misdirected;
mod nat;
mod stalls;
mod thread_state;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use onemac_core::node::Sources;
use onemac_core::time::Time;
use onemac_decisions::agent::Cut;
use onemac_decisions::waking::closed::Closed;
use onemac_linux::release::Release;
use onemac_rules::netlink::Error;
use onemac_rules::{
    ComparedPort, DesiredState, EarlyTakeover, Forward, HostFirewall, MacAddr, ProbeArrivals,
    Route, Service, SliceState,
};
use tokio::sync::{Notify, mpsc as async_mpsc, oneshot};

use self::host_firewall::Requested;
pub use self::kept_socket::with_kept_socket;
use self::lease::LeaseHandle;
pub use self::nat::Nat;
pub use self::stalls::UpdateStalls;
use self::thread_state::State;
use self::watch::Watch;
use super::interfaces::gate::Gate;
use super::service_addresses::Fenced;
use super::xdp::XdpFilter;
use crate::config::instance;
use crate::observe::warnings::Warnings;
use crate::util::clock::ThreadClock;
use crate::util::error::{Failure, Result};

/// How long a cold start waits for the host's firewall to be read.
const FIREWALL_PATIENCE: Duration = Duration::from_secs(5);

/// The addresses and ports of the clients whose connections are on other hosts, by service and
/// slice.
pub type SuccessorLists = BTreeMap<(String, u32), Vec<(IpAddr, u16)>>;

/// A handle to the netfilter thread. Dropping it stops the thread and leaves the rules in place.
pub struct Netfilter {
    requests: mpsc::Sender<Request>,
    requested: Arc<parking_lot::Mutex<Requested>>,
    lease: LeaseHandle,
    /// The CPU time of the thread, which includes the kernel's work on its transactions.
    pub clock: ThreadClock,
    state_changed: Arc<Notify>,
    renewed: Arc<AtomicU64>,
    has_foreign_commit: Arc<AtomicBool>,
    pub(super) fenced: tokio::sync::watch::Receiver<Fenced>,
    closed: Arc<Mutex<Vec<Closed>>>,
}

/// State that a previous run left in the kernel.
#[derive(Clone, Debug, Default)]
pub struct Leftover {
    /// Slice states, keyed by service.
    pub services: BTreeMap<String, BTreeMap<u32, SliceState>>,
    /// Expiry time of the lease, or `None` if there is no active lease.
    pub lease_until: Option<Time>,
}

/// In relay mode, the other live hosts and the packets that they need.
#[derive(Clone, Debug)]
pub struct Routes {
    /// The hosts' MAC addresses. Frames from them count as relayed.
    pub hosts: BTreeSet<MacAddr>,
    /// The route of each slice, keyed by service.
    pub services: BTreeMap<String, BTreeMap<u32, Route>>,
}

/// The result of checking the rules.
#[derive(Clone, Debug)]
pub struct RulesState {
    /// Why the desired rules are not installed, or `None` if they are.
    pub refused: Option<String>,
    /// Number of times the rules were repaired after other processes changed them.
    pub repairs: u64,
    /// Destinations of recent packets that only a router would have accepted.
    pub not_routed: Vec<IpAddr>,
    /// Whether the host has internal interfaces.
    pub has_guests: bool,
}

/// How far delivery probes have travelled through the ruleset.
#[derive(Clone, Copy, Debug)]
pub struct Traces {
    /// Probe counters for IPv4 and IPv6.
    pub probed: [ProbeArrivals; 2],
    /// How long probes have been traced through to the input rules.
    pub traced_for: Duration,
}

/// Reports whether the kernel applied a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub change: u64,
    pub ok: bool,
}

/// State shared between the netfilter thread and other threads.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    pub gate: Gate,
    pub warnings: Warnings,
    /// Notified when the rules are installed, lost or repaired, and when the internal interfaces
    /// change.
    pub state_changed: Arc<Notify>,
    /// Whether a check is queued because another process committed a change.
    pub check_queued: Arc<AtomicBool>,
    /// Whether another process has committed a change since this flag was last read.
    pub has_foreign_commit: Arc<AtomicBool>,
    /// Time until which the renewed kernel lease is guaranteed to be valid. Reset to 0 when read.
    pub renewed: Arc<AtomicU64>,
    /// The services' addresses on other interfaces, as of the last change to the rules.
    pub fenced: tokio::sync::watch::Sender<Fenced>,
    /// The connections that have been closed because of `cut_connections`, until they are taken.
    pub closed: Arc<Mutex<Vec<Closed>>>,
}

enum Request {
    /// Set these slice states and report [`Committed`].
    Change {
        change: u64,
        services: Vec<Service>,
        lists: SuccessorLists,
    },
    /// Destroy the sockets of some services.
    Cut(Cut),
    /// Replace the addresses and services, keeping the slice states.
    Rebase {
        wanted: Box<DesiredState>,
        sources: Sources,
        done: oneshot::Sender<bool>,
    },
    /// Replace the list of internal interfaces.
    InternalInterfaces(BTreeSet<String>),
    /// Replace the real servers of forwarded services.
    Forward(Vec<Forward>),
    /// Also accept delivery probes from these MAC addresses.
    AllowProbesFrom(BTreeSet<MacAddr>),
    /// Replace the hosts that relay misdirected packets.
    RelayingHosts(BTreeSet<MacAddr>),
    /// Replace the routes of relay mode.
    Routes(Routes),
    /// Replace the state of early takeover in all services.
    EarlyTakeovers(BTreeMap<String, EarlyTakeover>),
    /// Replace the ports for which attempts are recorded.
    WatchPorts(BTreeSet<ComparedPort>),
    /// Set whether the network is routed.
    NetworkRouted(bool),
    /// Read the number of packets that other machines have sent for relaying, replying with `None`
    /// on failure.
    PacketsToRelay { done: oneshot::Sender<Option<u64>> },
    /// Read the delivery probe counters, replying with `None` on failure. If `trace` is set, also
    /// start counting probes in the input rules.
    ProbeCounters {
        trace: bool,
        done: oneshot::Sender<Option<Traces>>,
    },
    /// Start counting the packets for a VIP that fail a reverse path check, and reply with their
    /// number, or with `None` on failure.
    CountReversePathFailures { done: oneshot::Sender<Option<u64>> },
    /// Remove that counter.
    StopCountingReversePathFailures,
    /// Reply once all earlier requests have completed.
    Barrier { done: oneshot::Sender<()> },
    /// The lease was renewed. Sent only when requested with
    /// [`LeaseHandle::notify_on_next_renewal`].
    Renewed,
    /// The lease could not be renewed. `installs` is the installation count at the time of the
    /// failure.
    Repair { error: Error, installs: u64 },
    /// Check that the rules are intact, either on request (with `done`) or after a commit by
    /// another process.
    Check {
        done: Option<oneshot::Sender<RulesState>>,
    },
    /// Check that the rules have survived the removal of an interface.
    InterfaceRemoved,
    /// Bring the macvlan interface up if the rules are installed.
    Open {
        done: oneshot::Sender<std::result::Result<(), String>>,
    },
    /// Remove our tables and stop the thread.
    Remove {
        done: oneshot::Sender<std::result::Result<bool, Error>>,
    },
}

impl Netfilter {
    /// Installs the rules for `wanted` and starts the thread. If `take_over` is set, the slice
    /// states from a previous run are kept and returned. The XDP program is kept in sync with the
    /// rules. The thread never blocks on the returned channel.
    pub async fn install(
        wanted: DesiredState,
        take_over: bool,
        shared: Shared,
        xdp_filter: XdpFilter,
    ) -> Result<(Self, Leftover, async_mpsc::UnboundedReceiver<Committed>)> {
        let state_changed = Arc::clone(&shared.state_changed);
        let check_queued = Arc::clone(&shared.check_queued);
        let renewed = Arc::clone(&shared.renewed);
        let has_foreign_commit = Arc::clone(&shared.has_foreign_commit);
        let fenced = shared.fenced.subscribe();
        let closed = Arc::clone(&shared.closed);

        let (commit_sender, commits) = async_mpsc::unbounded_channel();
        let (requests, inbox) = mpsc::channel();
        let (outcome_sender, installed) = oneshot::channel();
        let own_requests = requests.clone();
        let table = wanted.table;

        // Nothing renews an inherited lease meanwhile.
        let patience = if take_over {
            wanted.longest_lease / 4
        } else {
            FIREWALL_PATIENCE
        };
        let (requested, firewall_reader) = host_firewall::follow(wanted, patience).await?;
        let wanted = requested.lock().begin(requests.clone());

        crate::util::runtime::realtime_thread("netfilter", move || {
            let opened = State::open(wanted, take_over, shared, xdp_filter, own_requests.clone());
            let (mut state, leftover) = match opened {
                Ok(opened) => opened,
                Err(error) => {
                    let _ = outcome_sender.send(Err(error.considering(Release::running())));
                    return;
                }
            };

            state.watch = Watch::start(table, own_requests, check_queued, firewall_reader);
            let handles = (leftover, state.lease.clone(), ThreadClock::current());
            if outcome_sender.send(Ok(handles)).is_ok() {
                state.serve(&inbox, &commit_sender);
            }
        })?;

        let outcome = installed.await.map_err(|_| thread_exited())?;
        let (leftover, lease, clock) = outcome.map_err(Failure::failed)?;
        let netfilter = Netfilter {
            requests,
            requested,
            lease,
            clock,
            state_changed,
            renewed,
            has_foreign_commit,
            fenced,
            closed,
        };
        Ok((netfilter, leftover, commits))
    }

    /// Sets the kernel's slice states to these, and reports the result as [`Committed`].
    ///
    /// A successor slice is shared instead until the kernel has its entry in `lists`, and for good if
    /// it has none. The report does not wait for long lists.
    pub fn change(&self, change: u64, services: Vec<Service>, lists: SuccessorLists) {
        let _ = self.requests.send(Request::Change {
            change,
            services,
            lists,
        });
    }

    /// Destroys the sockets of some services, in order with the changes.
    pub fn cut(&self, cut: Cut) {
        let _ = self.requests.send(Request::Cut(cut));
    }

    /// Returns the connections that [`Self::cut`] has closed. This never waits for the thread.
    pub fn take_closed(&self) -> Vec<Closed> {
        match self.closed.try_lock() {
            Ok(mut closed) => std::mem::take(&mut *closed),
            Err(_) => Vec::new(),
        }
    }

    /// Replaces the rules for a new set of addresses and services. The lease and the slice states
    /// of the remaining services are kept.
    pub async fn rebase(&self, wanted: DesiredState, sources: Sources) -> Result<()> {
        let answer = self.requested.lock().rebase(wanted, sources);
        let is_installed = answer.await.map_err(|_| thread_exited())?;

        if !is_installed {
            return Err(Failure::failed(
                "the kernel rejected the nftables rules for the new configuration; the previous \
                 log messages give the reason",
            ));
        }
        Ok(())
    }

    /// Returns what the host's firewall has been seen to do since the agent started.
    pub fn host_firewall(&self) -> HostFirewall {
        self.requested.lock().host_firewall()
    }

    /// Returns a function that replaces the list of internal interfaces (see
    /// [`DesiredState::internal_interfaces`]). The function returns `false` once the thread has
    /// exited.
    pub fn internal_interface_updater(&self) -> impl Fn(BTreeSet<String>) -> bool + Send + use<> {
        let requests = self.requests.clone();
        move |devices| requests.send(Request::InternalInterfaces(devices)).is_ok()
    }

    /// Returns a function that replaces the real servers (see [`DesiredState::forwards`]).
    pub fn forward_updater(&self) -> impl Fn(Vec<Forward>) + Send + use<> {
        let requests = self.requests.clone();
        move |forwards| {
            let _ = requests.send(Request::Forward(forwards));
        }
    }

    /// Adds MAC addresses from which delivery probes are accepted.
    pub fn allow_probes_from(&self, hosts: BTreeSet<MacAddr>) {
        let _ = self.requests.send(Request::AllowProbesFrom(hosts));
    }

    /// Replaces the MAC addresses of the hosts that relay misdirected packets.
    pub fn set_relaying_hosts(&self, hosts: BTreeSet<MacAddr>) {
        let _ = self.requests.send(Request::RelayingHosts(hosts));
    }

    /// Replaces the routes of relay mode.
    pub fn set_routes(&self, routes: Routes) {
        let _ = self.requests.send(Request::Routes(routes));
    }

    /// Replaces the state of early takeover. It ends in the services that are not listed.
    pub fn set_early_takeovers(&self, takeovers: BTreeMap<String, EarlyTakeover>) {
        let _ = self.requests.send(Request::EarlyTakeovers(takeovers));
    }

    /// Replaces the ports for which attempts are recorded (see [`DesiredState::watched`]).
    pub fn watch_ports(&self, ports: BTreeSet<ComparedPort>) {
        let _ = self.requests.send(Request::WatchPorts(ports));
    }

    /// Returns how often the rules have been installed anew.
    pub fn installs(&self) -> u64 {
        self.lease.installs()
    }

    /// Stops or resumes relaying (see [`DesiredState::is_network_routed`]).
    pub fn set_network_routed(&self, is_routed: bool) {
        let _ = self.requests.send(Request::NetworkRouted(is_routed));
    }

    /// Requests the number of packets that other machines have sent to this host for relaying.
    pub fn packets_to_relay(&self) -> oneshot::Receiver<Option<u64>> {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(Request::PacketsToRelay { done });
        answer
    }

    /// Requests the counters of recent delivery probes from the thread. Probes are traced through
    /// to the input rules for as long as requests keep arriving with `trace` set.
    pub fn probe_counters(&self, trace: bool) -> oneshot::Receiver<Option<Traces>> {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(Request::ProbeCounters { trace, done });
        answer
    }

    /// Turns on [`DesiredState::counts_reverse_path_failures`], and returns the count so far.
    pub async fn count_reverse_path_failures(&self) -> Option<u64> {
        let count = self.call(|done| Request::CountReversePathFailures { done });
        count.await.ok()?
    }

    pub fn stop_counting_reverse_path_failures(&self) {
        let _ = self.requests.send(Request::StopCountingReversePathFailures);
    }

    /// Checks that the rules are intact and repairs them if not.
    pub async fn check(&self) -> Result<RulesState> {
        self.call(|done| Request::Check { done: Some(done) }).await
    }

    /// Restores any chains that the kernel has deleted together with their interface, which
    /// [`Self::check`] does not notice. Later requests are handled after that.
    pub fn check_after_interface_removal(&self) {
        let _ = self.requests.send(Request::InterfaceRemoved);
    }

    /// Brings the macvlan interface up, provided that the rules are installed.
    pub async fn open(&self) -> Result<()> {
        self.call(|done| Request::Open { done })
            .await?
            .map_err(Failure::failed)
    }

    /// Waits until the rules are installed, lost or repaired.
    pub async fn state_changed(&self) {
        self.state_changed.notified().await;
    }

    /// Returns whether another process has changed any rules on this host since the last call.
    pub fn take_external_change(&self) -> bool {
        self.has_foreign_commit.swap(false, Ordering::AcqRel)
    }

    /// Waits until the kernel has applied all earlier requests.
    pub async fn finish(&self) {
        let _ = self.call(|done| Request::Barrier { done }).await;
    }

    /// Sets the end of the kernel's lease, or revokes the lease if `until` is `None`. The result is
    /// available from [`Netfilter::renewed`].
    pub fn set_lease(&self, until: Option<Time>) {
        self.lease.set_deadline(until);
    }

    /// Returns the time until which the kernel's lease is guaranteed to be valid, if a renewal has
    /// succeeded since the last call. Renewals do not wake any task, so the caller polls this
    /// before making a decision.
    pub fn renewed(&self) -> Option<Time> {
        let until = Time(self.renewed.swap(0, Ordering::AcqRel));
        (until > Time::default()).then_some(until)
    }

    /// Removes the rules and stops the thread.
    pub async fn remove(&self) -> Result<()> {
        self.call(|done| Request::Remove { done })
            .await?
            .map(drop)
            .map_err(Failure::failed)
    }

    async fn call<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T> {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(request(done));
        answer.await.map_err(|_| thread_exited())
    }
}

/// Removes the rules left behind by a dead agent. Returns whether there were any.
pub async fn remove_stale_rules() -> Result<bool> {
    let removed = tokio::task::spawn_blocking(|| instance::open_netfilter()?.remove()).await;
    removed
        .map_err(|_| thread_exited())?
        .map_err(Failure::failed)
}

fn thread_exited() -> Failure {
    Failure::failed("the netfilter thread has ended unexpectedly")
}
