//! The task that gives this host the addresses and routes of exactly those services for which the
//! rules make it active. Routes stay for longer if established connections may need them.
//!
//! When a reload gives such a service more ports of a VIP, the active host loses the addresses for
//! about a heartbeat. If that removes a route that a hook has added, the `active` hooks run again,
//! which the key `routes` avoids.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::OptionFuture;
use nix::errno::Errno;
use onemac_config::ClusterConfig;
use onemac_decisions::relay::Refresh;
use onemac_rules::ServiceAddress;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};

use super::announcements::{Announcements, Sender};
use super::inventory::Inventory;
use super::{Fenced, conflicts, look_up_interfaces};
use crate::kernel::Kernel;
use crate::kernel::interfaces::events::Events;
use crate::kernel::routing::service_routes::{ConfiguredRoutes, ServiceRoutes};
use crate::observe::conditions::codes::service::SERVICE_ADDRESS_FAILED;
use crate::observe::conditions::{AddressFault, ClientFault};
use crate::observe::events::{Kind, NewEvent};
use crate::util::clock;
use crate::util::error::Result;

/// Interval between full checks, which are needed because notifications can be lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the schedule and the ARP budget are consulted while announcements are pending.
const ANNOUNCEMENT_POLL: Duration = Duration::from_millis(50);
/// The active host probes one of its addresses after each such pause.
const PROBE_PAUSE: Duration = Duration::from_secs(3);
/// Time after which a check is abandoned, and hooks run without having waited for it.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to the task, which ends when the last handle is dropped.
#[derive(Clone)]
pub struct AddressKeeper {
    requests: mpsc::UnboundedSender<Request>,
    fenced: watch::Receiver<Fenced>,
    routes: watch::Sender<ConfiguredRoutes>,
    retained: watch::Sender<BTreeSet<String>>,
    refresh: watch::Sender<Refresh>,
}

enum Request {
    /// Reply once the addresses match all slice changes that have been requested so far.
    Settle(std::sync::mpsc::Sender<()>),
    Announce,
    Check,
    ReleaseFloating,
}

/// What ends the task's wait.
enum Wakeup {
    CheckDue,
    SubscriptionEnded,
    Probed(IpAddr, Vec<AddressFault>),
    AnnouncementsDue,
    Request(Request),
    Shutdown,
}

impl AddressKeeper {
    /// Starts the task. Even if no address is configured, it removes those that a previous agent
    /// has left.
    pub fn spawn(kernel: &Arc<Kernel>, config: &ClusterConfig) -> Self {
        let (requests, inbox) = mpsc::unbounded_channel();
        let fenced = kernel.netfilter.fenced.clone();
        let routes = watch::Sender::new(ConfiguredRoutes::new(config));
        // The previous agent may have left connections of any service.
        let retained = watch::Sender::new(routes.borrow().by_service.keys().cloned().collect());
        let refresh = watch::Sender::new(Refresh::Unneeded);
        let task = Task {
            kernel: Arc::clone(kernel),
            fenced: fenced.borrow().clone(),
            routes: routes.subscribe(),
            retained: retained.subscribe(),
            has_had_default_route: false,
            has_released_floating: false,
            held: Vec::new(),
            withheld: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            last_faults: Vec::new(),
            probe: JoinSet::new(),
            probe_count: 0,
            announcements: Announcements::default(),
            refresh: refresh.subscribe(),
        };

        kernel.links.runtime.spawn(task.run(inbox, fenced.clone()));
        AddressKeeper {
            requests,
            fenced,
            routes,
            retained,
            refresh,
        }
    }

    /// Sets the services whose routes are not removed when this host steps down.
    pub fn retain_routes(&self, services: BTreeSet<String>) {
        if *self.retained.borrow() != services {
            self.retained.send_replace(services);
            let _ = self.requests.send(Request::Check);
        }
    }

    /// Adopts the `routes` of a new configuration. The addresses come with the rules.
    pub fn reconfigure(&self, config: &ClusterConfig) {
        self.routes.send_replace(ConfiguredRoutes::new(config));
        let _ = self.requests.send(Request::Check);
    }

    /// Blocks until the addresses and routes of a service have followed its slices.
    pub fn wait_until_settled(&self, service: &str) {
        let has_addresses = self
            .fenced
            .borrow()
            .all
            .iter()
            .any(|entry| entry.service == service);
        let has_routes = self.routes.borrow().by_service.contains_key(service);
        if !has_addresses && !has_routes {
            return;
        }

        let (done, settled) = std::sync::mpsc::channel();
        let _ = self.requests.send(Request::Settle(done));
        if settled.recv_timeout(TIMEOUT).is_err() {
            tracing::warn!(
                "the addresses of service {service} have not been updated yet; its hooks run \
                 regardless"
            );
        }
    }

    /// Sets whether the announcements of a change are repeated. The next check follows that.
    pub fn set_refresh(&self, refresh: Refresh) {
        if *self.refresh.borrow() == refresh {
            return;
        }
        self.refresh.send_replace(refresh);

        // The host that has returned may have been active unnoticed, and relays nothing.
        if refresh == Refresh::Unneeded && !self.fenced.borrow().floating.is_empty() {
            self.announce();
        }
    }

    /// Removes the floating addresses for good. Hooks that are queued after this wait for it.
    pub fn release_floating(&self) {
        let _ = self.requests.send(Request::ReleaseFloating);
    }

    /// Announces this host's addresses again.
    pub fn announce(&self) {
        let _ = self.requests.send(Request::Announce);
    }
}

impl Kernel {
    /// Returns whether this host is active for a service that has `addresses` or `routes`, or has
    /// rules that would drop the packets for a floating address that keepalived adds.
    pub fn needs_teardown_on_exit(&self) -> bool {
        let fenced = self.netfilter.fenced.borrow();
        self.has_service_routes.load(Ordering::Relaxed)
            || !fenced.active.is_empty()
            || !fenced.floating.is_empty()
    }
}

struct Task {
    kernel: Arc<Kernel>,
    fenced: Fenced,
    routes: watch::Receiver<ConfiguredRoutes>,
    /// The services whose routes stay, but are not restored, while this host is not active.
    retained: watch::Receiver<BTreeSet<String>>,
    /// Whether `routes` has ever had a default route. A reload that removes it is not a fault.
    has_had_default_route: bool,
    /// Whether the agent is exiting, and has given up the floating addresses whatever the rules say.
    has_released_floating: bool,
    /// The addresses that the interfaces had after the last check.
    held: Vec<ServiceAddress>,
    /// Addresses that another machine had when a reload introduced them. They are added once they
    /// are free.
    withheld: BTreeSet<IpAddr>,
    /// The active addresses for which another machine replied to the last probe.
    conflicts: BTreeMap<IpAddr, AddressFault>,
    /// What the last complete check found. A failed check does not show that they are gone.
    last_faults: Vec<AddressFault>,
    /// The next probe, which yields its address and its result.
    probe: JoinSet<(IpAddr, Result<Vec<AddressFault>>)>,
    probe_count: usize,
    announcements: Announcements,
    refresh: watch::Receiver<Refresh>,
}

impl Task {
    /// Reconciles the addresses and routes whenever something may have changed, and sends the
    /// gratuitous ARP and neighbour advertisements that are due. `rules` publishes the addresses
    /// that the nftables rules cover, and those for which this host is active.
    async fn run(
        mut self,
        mut inbox: mpsc::UnboundedReceiver<Request>,
        mut rules: watch::Receiver<Fenced>,
    ) {
        let mut tick = interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut events = None;
        // Without addresses, routes or faults, the task needs neither the timer nor notifications.
        let mut is_idle = false;

        loop {
            if is_idle {
                events = None;
            } else if events.is_none() {
                events = Events::open().ok();
            }

            let wakeup = self
                .wait(&mut inbox, &mut rules, events.as_mut(), &mut tick, is_idle)
                .await;
            let mut settle_reply = None;
            match wakeup {
                Wakeup::CheckDue | Wakeup::Request(Request::Check) => {}
                Wakeup::SubscriptionEnded => events = None,
                Wakeup::Probed(address, mut faults) => self.record_probe(address, faults.pop()),
                Wakeup::AnnouncementsDue => {
                    self.send_announcements();
                    continue;
                }
                Wakeup::Request(Request::Announce) => self.announcements.restart(clock::now()),
                Wakeup::Request(Request::ReleaseFloating) => self.has_released_floating = true,
                Wakeup::Request(Request::Settle(done)) => {
                    self.kernel.netfilter.finish().await;
                    settle_reply = Some(done);
                }
                Wakeup::Shutdown => return,
            }

            self.adopt_rules(&mut rules).await;
            let is_unused =
                self.fenced.all.is_empty() && self.routes.borrow().by_service.is_empty();
            // Before it goes idle, the task must succeed in removing what is left.
            if !(is_idle && is_unused) {
                let is_ok = self.reconcile_and_warn().await;
                is_idle = is_ok && is_unused;
            }

            if let Some(done) = settle_reply {
                let _ = done.send(());
            }
        }
    }

    async fn wait(
        &mut self,
        inbox: &mut mpsc::UnboundedReceiver<Request>,
        rules: &mut watch::Receiver<Fenced>,
        events: Option<&mut Events>,
        tick: &mut Interval,
        is_idle: bool,
    ) -> Wakeup {
        let entries = &self.fenced.all;
        let indexes: Vec<u32> = entries.iter().filter_map(|entry| entry.index).collect();
        let names: Vec<&str> = entries
            .iter()
            .map(|entry| entry.interface.as_str())
            .collect();
        let interface_change = events.map(|events| events.wait_for_change(&indexes, &names));
        let is_announcing = self.announcements.are_pending();

        tokio::select! {
            _ = tick.tick(), if !is_idle => Wakeup::CheckDue,
            Ok(()) = rules.changed() => Wakeup::CheckDue,
            Some(change) = OptionFuture::from(interface_change) => {
                if change.is_some() { Wakeup::CheckDue } else { Wakeup::SubscriptionEnded }
            }
            Some(Ok((address, Ok(faults)))) = self.probe.join_next() => {
                Wakeup::Probed(address, faults)
            }
            () = sleep(ANNOUNCEMENT_POLL), if is_announcing => Wakeup::AnnouncementsDue,
            request = inbox.recv() => request.map_or(Wakeup::Shutdown, Wakeup::Request),
        }
    }

    fn send_announcements(&mut self) {
        let refresh = *self.refresh.borrow();
        self.announcements.send_due(clock::now(), refresh);
    }

    /// Adopts the current state of the rules.
    async fn adopt_rules(&mut self, rules: &mut watch::Receiver<Fenced>) {
        let has_interface_changed = look_up_interfaces(&mut self.fenced.all.clone());
        if has_interface_changed {
            // This gives a new interface its chains. If it fails, no address is active.
            let _ = self.kernel.netfilter.check().await;
        }

        let mut fenced = rules.borrow_and_update().clone();
        if self.has_released_floating {
            fenced.release_floating();
        }

        self.has_had_default_route |= self.routes.borrow().has_default_route;
        self.kernel
            .return_path
            .ignore_default_route(fenced.has_other_interfaces() || self.has_had_default_route);
        if fenced == self.fenced {
            return;
        }

        // The netfilter thread closes the service's sockets after it has published the change, and
        // the kernel can send their resets only while it has the address.
        if self.fenced.loses_floating_address(&fenced) {
            self.kernel.netfilter.finish().await;
        }

        // The probe in progress may get its reply from the new active host.
        self.probe = JoinSet::new();

        // A takeover does not wait for a probe, which a switch with ARP suppression may answer for
        // the failed host.
        let known = &self.fenced.all;
        let mut newly_configured = fenced.active.clone();
        newly_configured.retain(|entry| !known.iter().any(|old| old.address == entry.address));
        let faults = probe(&self.kernel, &newly_configured).await;
        for fault in faults.unwrap_or_default() {
            if let AddressFault::OnOtherMachine { address, .. } = fault {
                self.withheld.insert(address);
                self.conflicts.insert(address, fault);
            }
        }

        self.conflicts
            .retain(|address, _| fenced.active.iter().any(|entry| entry.address == *address));
        self.withheld
            .retain(|address| self.conflicts.contains_key(address));
        self.fenced = fenced;
    }

    /// Updates the addresses, the routes and the warnings. Returns whether there is no fault.
    async fn reconcile_and_warn(&mut self) -> bool {
        let kernel = Arc::clone(&self.kernel);
        // The lock keeps this task from adding an address during the teardown.
        let path = kernel.path.lock().await;
        if path.torn_down {
            return true;
        }

        let result = timeout(TIMEOUT, self.reconcile(&path.service.name)).await;
        let result = result.unwrap_or_else(|_| Err(failed!("the kernel has not replied")));
        let error = match result {
            Ok(faults) => {
                self.last_faults = faults;
                None
            }
            Err(error) => Some(AddressFault::NotUpdated {
                error: error.to_string(),
            }),
        };
        let known = self.last_faults.iter().chain(self.conflicts.values());
        let faults = AddressFault::one_per_address(known.cloned().chain(error));

        let is_ok = faults.is_empty();
        let faults = faults.into_iter().map(ClientFault::ServiceAddress);
        kernel.warnings.set_all(&SERVICE_ADDRESS_FAILED, faults);

        self.send_announcements();
        self.schedule_probe();
        is_ok
    }

    /// Updates the addresses together with the routes that may depend on them.
    async fn reconcile(&mut self, service_interface: &str) -> Result<Vec<AddressFault>> {
        let kernel = Arc::clone(&self.kernel);
        let mut routes = kernel.service_routes.lock().await;
        let wanted = self
            .routes
            .borrow()
            .of_services(&self.fenced.active_services);
        let retained = self.routes.borrow().of_services(&self.retained.borrow());
        let kept = &wanted | &retained;

        let removed = routes.remove_except(&kernel.links, &kept).await;
        for route in removed.iter().flatten() {
            tracing::info!("removed the {route}");
        }

        let faults = self.reconcile_addresses(service_interface, &routes).await;

        routes.add(&kernel.links, &wanted, &kernel.warnings).await;
        kernel
            .has_service_routes
            .store(!routes.is_empty(), Ordering::Relaxed);
        removed.and(faults)
    }

    /// Adds the addresses for which this host is active, removes the agent's other service
    /// addresses, and updates which ones are announced. Returns the faults.
    async fn reconcile_addresses(
        &mut self,
        service_interface: &str,
        routes: &ServiceRoutes,
    ) -> Result<Vec<AddressFault>> {
        let inventory = Inventory::read().await?;
        let removed = inventory.remove_except(&self.fenced.active).await;
        for address in removed.iter().flatten() {
            tracing::info!("removed the {address}");
        }

        let mut faults: Vec<_> = self
            .fenced
            .all
            .iter()
            .filter_map(|entry| inventory.local_conflict(entry.address))
            .collect();
        let previously_held = std::mem::take(&mut self.held);
        let mut senders = BTreeMap::new();

        for entry in &self.fenced.active {
            // A missing link makes the service unhealthy, which has its own warning.
            let Some(interface) = inventory.interface(&entry.interface) else {
                continue;
            };
            // An interface with another index has been recreated, and has no rules yet.
            let is_usable = interface.up && Some(interface.index) == entry.index;
            if !is_usable || self.withheld.contains(&entry.address) {
                continue;
            }

            // Adding an address again ranks it behind the host's own. The routes that have it as
            // their source must then be added again too.
            let is_demoted = inventory.remove_if_preferred(entry).await?;
            let is_missing =
                !inventory.has(entry) && inventory.local_conflict(entry.address).is_none();
            if is_demoted || is_missing {
                routes
                    .remove_with_source(&self.kernel.links, entry.address)
                    .await;
                if let Err(errno) = inventory.add(entry, interface.index).await {
                    faults.push(not_added(entry, errno));
                    continue;
                }
            }

            if is_demoted {
                tracing::info!("moved the address {entry} behind this host's own");
            } else if is_missing {
                self.report_added(entry, &previously_held);
            }

            if self.fenced.floating.contains(&entry.address) && !previously_held.contains(entry) {
                self.announcements.expedite(entry.address);
            }
            self.held.push(entry.clone());
            if let Some(sender) = Sender::new(interface, inventory.interface(service_interface)) {
                senders.insert(entry.address, sender);
            }
        }

        self.announcements.set(clock::now(), senders);
        // A failed removal is returned only now, so that it does not keep addresses from being
        // added.
        removed.map(|_| faults)
    }

    fn report_added(&self, entry: &ServiceAddress, previously_held: &[ServiceAddress]) {
        if previously_held.contains(entry) {
            let message =
                format!("another program removed the address {entry}; the agent has restored it");
            let event = NewEvent::warning(Kind::Repaired, message);
            self.kernel.warnings.events().emit(event);
        } else {
            tracing::info!("added the address {entry}");
        }
    }

    fn schedule_probe(&mut self) {
        let active = &self.fenced.active;
        if active.is_empty() || !self.probe.is_empty() {
            return;
        }

        let entry = active[self.probe_count % active.len()].clone();
        self.probe_count += 1;

        let kernel = Arc::clone(&self.kernel);
        self.probe.spawn(async move {
            sleep(PROBE_PAUSE).await;
            (entry.address, probe(&kernel, &[entry]).await)
        });
    }

    fn record_probe(&mut self, address: IpAddr, conflict: Option<AddressFault>) {
        if let Some(conflict) = conflict {
            self.conflicts.insert(address, conflict);
        } else if self.conflicts.remove(&address).is_some() {
            self.withheld.remove(&address);
            self.announcements.restart(clock::now());
        }
    }
}

async fn probe(kernel: &Kernel, addresses: &[ServiceAddress]) -> Result<Vec<AddressFault>> {
    let wanted = kernel.path.lock().await.wanted.clone();
    conflicts::probe(&wanted, addresses).await
}

fn not_added(entry: &ServiceAddress, errno: Errno) -> AddressFault {
    if errno == Errno::EACCES && entry.address.is_ipv6() {
        AddressFault::Ipv6Disabled {
            address: entry.address,
            interface: entry.interface.clone(),
        }
    } else {
        AddressFault::NotUpdated {
            error: format!("cannot add {entry}: {}", errno.desc()),
        }
    }
}
