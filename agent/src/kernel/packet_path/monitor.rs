//! Decides when the packet path is checked, retries failed checks, and reports their results.
//!
//! A host drops VIP traffic for a few milliseconds when its interface is renamed on Linux 6.18.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use super::{PacketPath, PathState};
use crate::kernel::interfaces::events::{Change, Events};
use crate::kernel::monitors::conntrack::TableUsage;
use crate::kernel::{Kernel, conntrack_limit};
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::network::DATA_PATH_DOWN;
use crate::observe::events::{Kind, NewEvent};
use crate::util::error::Result;
use crate::util::{addresses, clock};

/// Interval between full checks. Notifications alone are not enough, because the kernel sends none
/// for sysctl changes and others can be lost.
const INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a check, after which the kernel's reply is considered lost.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The interfaces whose changes trigger a check.
struct WatchedInterfaces {
    indexes: [u32; 2],
    names: Vec<String>,
}

/// What ends the monitor's wait.
enum Wakeup {
    CheckDue,
    InterfaceRemoved,
    SubscriptionFailed,
}

impl Kernel {
    /// Spawns a task that keeps checking the packet path until it is torn down or the receiver is
    /// dropped.
    pub fn spawn_monitor(self: &Arc<Self>, first: PathState) -> watch::Receiver<PathState> {
        let (state_sender, state) = watch::channel(first);
        let monitor = Arc::clone(self).monitor(state_sender);
        self.links.runtime.spawn(monitor);
        state
    }

    async fn monitor(self: Arc<Self>, state_sender: watch::Sender<PathState>) {
        let mut events = None;
        let mut conntrack_usage = TableUsage::default();
        let mut tick = tokio::time::interval(INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            self.wait_until_check_is_due(&mut events, &mut tick).await;
            let Some(state) = self.maintain().await else {
                return;
            };
            conntrack_usage.check(&self.warnings);

            state_sender.send_if_modified(|published| {
                let has_changed = *published != state;
                *published = state;
                has_changed
            });
            if state_sender.is_closed() {
                return;
            }
        }
    }

    /// Waits for the timer or for a change to an interface or the rules. Opens and closes the
    /// subscription in `events` as needed.
    async fn wait_until_check_is_due(&self, events: &mut Option<Events>, tick: &mut Interval) {
        let watched = self.path.lock().await.watched_interfaces();
        if watched.is_none() {
            // Unsubscribe, because an unread queue would grow without bound.
            *events = None;
        }

        let wakeup = tokio::select! {
            _ = tick.tick() => Wakeup::CheckDue,
            wakeup = wait_for_change(events.as_mut(), watched.as_ref()) => wakeup,
            () = self.netfilter.state_changed() => Wakeup::CheckDue,
        };
        if matches!(wakeup, Wakeup::SubscriptionFailed) {
            // Notifications may have been lost. The next check opens a new socket.
            *events = None;
            tick.tick().await;
        }

        let is_subscription_due = events.is_none() && watched.is_some();
        if is_subscription_due {
            match Events::open() {
                Ok(opened) => *events = Some(opened),
                Err(error) => tracing::warn!("{error}"),
            }
        }

        // Without a subscription, a removal may have gone unnoticed.
        if matches!(wakeup, Wakeup::InterfaceRemoved) || is_subscription_due {
            self.path.lock().await.may_lack_chains = true;
        }
    }

    /// Checks everything once and repairs what it can. Returns `None` if the path has been torn
    /// down.
    async fn maintain(&self) -> Option<PathState> {
        let mut path = self.path.lock().await;
        if path.torn_down {
            return None;
        }

        let mut outcome = self.ensure_with_retry(&mut path).await;
        if outcome.is_err() {
            // A concurrent change by another process may have made the kernel's reply inconsistent,
            // or the netlink connection may have failed permanently. Reconnect and retry once.
            self.reconnect();
            outcome = self.ensure_with_retry(&mut path).await;
        }

        self.reverse_path
            .check(&self.netfilter, &self.warnings)
            .await;
        conntrack_limit::make_room(&path.wanted.services);

        match &outcome {
            Ok(repairs) => {
                self.warnings.clear(&DATA_PATH_DOWN);
                self.report_repairs(&mut path, repairs);
            }
            Err(error) => self.warnings.raise(KernelFault::PacketPathFailed {
                error: error.to_string(),
            }),
        }

        let has_link = path.has_usable_link(&outcome);
        let up = has_link && !path.interference.on;
        Some(path.state(up))
    }

    fn report_repairs(&self, path: &mut PacketPath, repairs: &[String]) {
        if !repairs.is_empty() && !path.interference.on {
            let message = format!(
                "the agent restored what another program had changed: {}",
                repairs.join(", ")
            );
            self.warnings
                .events()
                .emit(NewEvent::warning(Kind::Repaired, message));
        }

        self.track_interference(&mut path.interference, repairs, path.rule_repairs);
    }

    /// Calls [`Self::ensure`] and retries whenever the kernel does not reply in time. That happens
    /// if the reply is lost or another process holds the kernel's lock, which does not affect this
    /// host's traffic.
    pub(in crate::kernel) async fn ensure_with_retry(
        &self,
        path: &mut PacketPath,
    ) -> Result<Vec<String>> {
        loop {
            if let Ok(outcome) = tokio::time::timeout(CHECK_TIMEOUT, self.ensure(path)).await {
                return outcome;
            }

            tracing::warn!(
                "the kernel has not replied to a netlink request for {} s; retrying",
                CHECK_TIMEOUT.as_secs()
            );
            self.reconnect();
        }
    }

    /// Opens a new netlink connection, keeping the old one if that fails.
    fn reconnect(&self) {
        if let Err(error) = self.links.reconnect() {
            tracing::warn!("{error}");
        }
    }
}

impl PacketPath {
    /// Whether the service interface has a carrier, and is not waiting for its IPv4 address to
    /// return. The kernel itself removes IPv6 addresses in a flap, so they may never return.
    fn has_usable_link(&mut self, last_check: &Result<Vec<String>>) -> bool {
        // The check of an interface that is down or missing fails before it has read the carrier.
        let is_up = last_check.is_ok() && self.service.carrier;

        let served = self.wanted.client_addresses();
        let needs_address = served.iter().any(IpAddr::is_ipv4) && self.source_seen_at.is_some();
        let is_own_ipv4 = |address: IpAddr| address.is_ipv4() && !served.contains(&address);
        let lacks_address =
            || needs_address && !addresses::list(Some(&self.service.name)).any(is_own_ipv4);

        self.address_wait.update(clock::now(), is_up, lacks_address)
    }

    /// Returns `None` during interference, when notifications are ignored.
    fn watched_interfaces(&self) -> Option<WatchedInterfaces> {
        if self.interference.on {
            return None;
        }

        let mut names = vec![self.configured_name.clone(), self.wanted.macvlan.clone()];
        if let Some(gateway) = &self.wanted.gateway {
            names.extend([gateway.interface.clone(), gateway.macvlan.clone()]);
        }
        let addresses = self.wanted.addresses.iter();
        names.extend(addresses.map(|entry| entry.interface.clone()));

        let macvlan_index = self.base.as_ref().map_or(0, |base| base.macvlan_index);
        Some(WatchedInterfaces {
            indexes: [self.service.index, macvlan_index],
            names,
        })
    }
}

/// Waits for a change to a watched interface. Never returns if there is no subscription.
async fn wait_for_change(
    events: Option<&mut Events>,
    watched: Option<&WatchedInterfaces>,
) -> Wakeup {
    let Some((events, watched)) = events.zip(watched) else {
        return std::future::pending().await;
    };

    let names: Vec<&str> = watched.names.iter().map(String::as_str).collect();
    match events.wait_for_change(&watched.indexes, &names).await {
        Some(Change::Modified) => Wakeup::CheckDue,
        Some(Change::Removed) => Wakeup::InterfaceRemoved,
        None => Wakeup::SubscriptionFailed,
    }
}
