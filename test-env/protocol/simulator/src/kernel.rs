//! Model of a host's kernel as the protocol sees it. It stores the slice states and the lease
//! expiry time, applies changes one at a time, and keeps running without its agent.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use onemac_core::node::{Change, Sources};
use onemac_core::slice_states::{self, ServiceSlices, SliceStates};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;
use onemac_decisions::agent::Cut;
use onemac_decisions::early_takeover::EarlyTakeovers;
use onemac_decisions::relay::Routes;

use crate::clock::{MS, SimTime};
use crate::config::Config;
use crate::mask::Mask;
use crate::name::index;

/// Connections that are open on other hosts. Maps each host and slice to the start time of its
/// newest connection. An entry also covers all older connections, whether or not they are still
/// open.
pub type RemoteConnections = BTreeMap<(usize, u32), SimTime>;

/// Request to the kernel.
#[derive(Clone, Debug)]
pub enum KernelRequest {
    /// Install exactly these slice states, which were decided at the given time, and do not reset
    /// the given connections in inherited slices.
    Apply(Change, RemoteConnections, SimTime),
    /// Destroy the sockets of the service with `cut_connections`.
    Cut(Cut),
    /// Set the lease expiry time.
    Renew(Time),
    /// End the lease. It never fails, because the daemon then replaces the rules or takes the VIPs
    /// down.
    Revoke,
    /// Remove all slice states, because the agent has exited gracefully.
    Clear,
    /// Install the rules of a new configuration.
    Configure(Reconfiguration),
    /// Replace the routes of relay mode.
    Routes(Routes),
    /// Replace the early takeovers of DNS queries.
    EarlyTakeover(EarlyTakeovers),
}

/// How a new configuration affects the slice states.
#[derive(Clone, Debug)]
pub struct Reconfiguration {
    /// The services that gain traffic, each with the services that had it before.
    pub sources: Sources,
    /// The services whose connections are tracked.
    pub tracked: BTreeSet<String>,
}

impl KernelRequest {
    /// Returns the lease expiry time that the request sets, if any. `Some(None)` means that it
    /// removes the lease.
    pub fn lease(&self) -> Option<Option<Time>> {
        match self {
            KernelRequest::Apply(change, ..) => Some(change.lease_until),
            KernelRequest::Renew(until) => Some(Some(*until)),
            KernelRequest::Revoke => Some(None),
            KernelRequest::Clear
            | KernelRequest::Cut(_)
            | KernelRequest::Configure(_)
            | KernelRequest::EarlyTakeover(_)
            | KernelRequest::Routes(_) => None,
        }
    }
}

/// Slice states in a kernel.
#[derive(Clone, Debug, Default)]
pub struct InstalledSlices {
    /// Slice states as requested.
    pub requested: SliceStates,
    /// Slices whose new flows are accepted.
    pub accepted: Mask,
    /// Accepted slices whose unknown connections are reset.
    pub resets: Mask,
    /// Accepted slices whose unknown connections are reset unless they are known to be open on
    /// another host.
    pub successor: Mask,
    /// Accepted slices without resets, because another host has connections.
    pub silent: Mask,
    /// Connections known to be open on other hosts.
    pub elsewhere: RemoteConnections,
    /// Slices whose packets are accepted if another host relays them.
    pub incoming: Mask,
    /// Relayed slices, by receiving host.
    pub relaying: Vec<(usize, Mask)>,
    /// Slices for which established connections are accepted, but new flows are not.
    pub connections: Mask,
}

impl InstalledSlices {
    /// Converts slice states into bitmasks for fast lookup.
    pub fn from_states(
        states: &SliceStates,
        elsewhere: RemoteConnections,
        config: &Config,
    ) -> Self {
        let mask = |select: &dyn Fn(&ServiceSlices) -> SliceSet| {
            config.mask(&slice_states::select_per_service(states, select))
        };

        let targets: BTreeSet<&String> =
            states.values().flat_map(|it| it.relaying.keys()).collect();
        let mut relaying = Vec::new();
        for target in targets {
            let slices = mask(&|it| it.relaying.get(target).cloned().unwrap_or_default());
            relaying.extend(index(target).map(|host| (host, slices)));
        }

        let accepted = mask(&|it| it.accepted.clone());
        let shared = mask(&|it| it.shared.clone());
        let successor = mask(&|it| it.successor.clone());
        let taken_over = accepted.minus(&mask(&|it| it.taking.clone()));

        InstalledSlices {
            requested: states.clone(),
            accepted,
            resets: taken_over.minus(&shared),
            successor: taken_over.and(&successor),
            silent: taken_over.and(&shared).minus(&successor),
            elsewhere,
            incoming: mask(&|it| it.incoming.clone()),
            relaying,
            connections: mask(&ServiceSlices::connection_only_slices),
        }
    }

    /// Returns the slices of `alive` in which a kernel with these states resets the newest
    /// connection of `peer`.
    pub fn resets_of(&self, alive: &Mask, peer: usize, peer_kernel: &Kernel) -> Mask {
        let mut reset = alive.and(&self.resets);
        for slice in alive.and(&self.successor).iter() {
            let newest_listed = self.elsewhere.get(&(peer, slice));
            if newest_listed.is_none_or(|&at| at < peer_kernel.newest_connection(slice)) {
                reset.insert(slice);
            }
        }
        reset
    }
}

/// Kernel of one host, with the queue of its agent's requests.
#[derive(Debug, Default)]
pub struct Kernel {
    /// Slice states that are in effect while the lease is valid.
    pub installed: InstalledSlices,
    /// The routes of relay mode.
    pub routes: Routes,
    /// The early takeovers that are in effect while the lease is valid.
    pub early_takeovers: EarlyTakeovers,
    /// Number of times that the slice states or the routes have been replaced.
    pub table_changes: u64,
    /// Number of frames that the router has sent to this host in relay mode.
    pub client_frames: u64,
    /// Time at which the agent decided on these states.
    pub decided_at: SimTime,
    /// Lease expiry time, on the host's clock.
    pub lease_until: Time,
    /// Delay with which the kernel notices that a lease has expired, in nanoseconds.
    pub expiry_delay: u64,
    /// Requests of this host's agents, each with the number of the agent.
    pub queue: VecDeque<(u64, KernelRequest)>,
    /// Maximum time to apply a change, in milliseconds.
    pub slow_ms: u64,
    /// Fraction of changes that are rejected, in thousandths.
    pub refuses: u64,
    /// Time until which the kernel applies no changes.
    pub stuck_until: SimTime,
    /// Time until which the kernel rejects renewals.
    pub no_renewals_until: SimTime,
    /// Whether the wall clock has jumped. If so, the kernel accepts no traffic until it is given a
    /// new lease expiry time.
    pub has_clock_jumped: bool,
    /// Whether the whole host is frozen.
    pub is_frozen: bool,
    /// Slices that have open connections on this host.
    pub alive: Mask,
    /// Start time of each slice's newest connection, whether or not it is still open.
    pub newest_connections: Vec<SimTime>,
    /// When the oldest socket of the service with `cut_connections` was opened, if there is one.
    pub oldest_socket: Option<SimTime>,
    /// The agent that has asked for those sockets to be destroyed after its next change.
    pub cuts_after_change_of: Option<u64>,
}

impl Kernel {
    /// The value of [`Kernel::slow_ms`] without a fault.
    pub const USUAL_DELAY_MS: u64 = 3;

    /// Removes the slice states, the routes, the early takeovers and the lease.
    pub fn clear(&mut self) {
        self.installed = InstalledSlices::default();
        self.routes = Routes::default();
        self.early_takeovers.clear();
        self.table_changes += 1;
        self.lease_until = Time(0);
    }

    /// Carries the slice states over to the services of a new configuration.
    pub fn reconfigure(&mut self, change: &Reconfiguration, config: &Config) {
        let mut before = std::mem::take(&mut self.installed);
        slice_states::inherit(&mut before.requested, &change.sources, &change.tracked);
        self.installed = InstalledSlices::from_states(&before.requested, before.elsewhere, config);
        self.table_changes += 1;
    }

    /// Replaces the slice states.
    pub fn install(&mut self, slices: InstalledSlices) {
        self.installed = slices;
        self.table_changes += 1;
    }

    /// Replaces the routes of relay mode.
    pub fn set_routes(&mut self, routes: Routes) {
        self.routes = routes;
        self.table_changes += 1;
    }

    /// Returns the slices of the services that gain traffic in a configuration that is still
    /// queued.
    pub fn slices_awaiting_config(&self, config: &Config) -> Mask {
        let mut slices = Mask::default();
        for (_, request) in &self.queue {
            if let KernelRequest::Configure(change) = request {
                let gaining = config.slices_where(|name| change.sources.contains_key(name));
                slices = slices.or(&gaining);
            }
        }
        slices
    }

    /// Sets the lease expiry time.
    pub fn set_lease(&mut self, until: Time) {
        self.lease_until = until;
        self.has_clock_jumped = false;
    }

    /// Returns the lease in the last of an agent's queued requests that sets or removes it.
    pub fn last_queued_lease(&self, agent: u64) -> Option<Option<Time>> {
        let requests = self.queue.iter().filter(|(sender, _)| *sender == agent);
        requests.rev().find_map(|(_, request)| request.lease())
    }

    /// Returns whether the lease is valid when the host's clock reads `now`.
    pub fn is_lease_valid(&self, now: Time) -> bool {
        now.0 < self.lease_until.0.saturating_add(self.expiry_delay)
            && self.lease_until.0 > 0
            && !self.has_clock_jumped
            && !self.is_frozen
    }

    /// Returns whether any of the agent's changes are still queued.
    pub fn has_pending_changes(&self) -> bool {
        self.queue
            .iter()
            .any(|(_, request)| matches!(request, KernelRequest::Apply(..)))
    }

    /// Returns whether a new config is waiting to be installed.
    pub fn is_installing_config(&self) -> bool {
        let mut requests = self.queue.iter();
        requests.any(|(_, request)| matches!(request, KernelRequest::Configure(_)))
    }

    /// Returns whether a request that sets the lease is still queued.
    pub fn has_pending_renewal(&self) -> bool {
        self.queue
            .iter()
            .any(|(_, request)| request.lease().flatten().is_some())
    }

    /// Returns the installed slice states, followed by those that are still queued.
    pub fn current_and_queued(
        &self,
        config: &Config,
    ) -> impl Iterator<Item = Cow<'_, InstalledSlices>> {
        let queued = self.queue.iter().filter_map(|(_, request)| match request {
            KernelRequest::Apply(change, elsewhere, _) => Some(Cow::Owned(
                InstalledSlices::from_states(&change.slices, elsewhere.clone(), config),
            )),
            _ => None,
        });
        std::iter::once(Cow::Borrowed(&self.installed)).chain(queued)
    }

    /// Returns the maximum time from `now` until all requests have been applied, assuming that none
    /// is rejected.
    pub fn max_latency(&self, now: SimTime) -> SimTime {
        let per_request = (self.slow_ms + 1) * MS;
        self.stuck_until.saturating_sub(now) + per_request * (self.queue.len() as u64 + 2)
    }

    /// Returns the start time of a slice's newest connection.
    pub fn newest_connection(&self, slice: u32) -> SimTime {
        self.newest_connections
            .get(slice as usize)
            .copied()
            .unwrap_or_default()
    }

    /// Opens connections in these slices.
    pub fn connect(&mut self, served: &Mask, now: SimTime) {
        self.alive = self.alive.or(served);
        for slice in served.iter() {
            if self.newest_connections.len() <= slice as usize {
                self.newest_connections.resize(slice as usize + 1, 0);
            }
            self.newest_connections[slice as usize] = now;
        }
    }

    /// Returns the slices for which the kernel directly accepts new flows when the host's clock
    /// reads `now`.
    pub fn accepts(&self, now: Time) -> Mask {
        if self.is_lease_valid(now) {
            self.installed.accepted
        } else {
            Mask::default()
        }
    }
}
