//! Scans the interfaces and routes again whenever they change.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use ipnet::IpNet;
use rtnetlink::{Handle, MulticastGroup, new_multicast_connection};
use tokio::sync::watch;

use onemac_rules::MAX_INTERNAL_INTERFACES;

use super::read::read_snapshot;
use super::{ExternalNetwork, NetworkSnapshot, internal_names};
use crate::kernel::Kernel;
use crate::kernel::interfaces::lister::Lister;
use crate::kernel::monitors::return_path::ReturnPath;
use crate::kernel::monitors::reverse_path::ReversePath;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::CONTAINERS_NOT_ROUTED;
use crate::observe::warnings::Warnings;
use crate::util::error::Result;

/// How long to wait for more notifications after the first one.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Minimum delay between two scans, as a fixed duration and as a multiple of the last scan's
/// duration. Scans can be slow because some hosts have a million routes.
const MIN_SCAN_DELAY: Duration = Duration::from_millis(100);
const SCAN_DELAY_FACTOR: u32 = 20;

/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Spawns a task that keeps the ruleset's list of internal interfaces up to date. It also warns
/// about routes that cause client requests to be dropped.
pub(crate) fn spawn_monitor(kernel: &Kernel, known: BTreeSet<String>) -> Result<()> {
    use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Link};
    let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule];
    let (connection, handle, notifications) =
        new_multicast_connection(&groups).map_err(cannot!("subscribe to interface changes"))?;
    tokio::spawn(connection);

    let monitor = Monitor {
        handle,
        lister: Lister::connect()?,
        external: kernel.external.subscribe(),
        known,
        guest_networks: kernel.guest_networks.clone(),
        reverse_path: kernel.reverse_path.clone(),
        return_path: kernel.return_path.clone(),
        warnings: kernel.warnings.clone(),
    };
    let update_rules = kernel.netfilter.internal_interface_updater();
    tokio::spawn(monitor.run(notifications, update_rules));
    Ok(())
}

/// The task that scans the interfaces and routes whenever they change.
struct Monitor {
    handle: Handle,
    lister: Lister,
    external: watch::Receiver<ExternalNetwork>,
    /// The internal interfaces that the ruleset lists.
    known: BTreeSet<String>,
    guest_networks: watch::Sender<Vec<IpNet>>,
    reverse_path: ReversePath,
    return_path: ReturnPath,
    warnings: Warnings,
}

/// What ends the monitor's wait.
enum Wakeup {
    ScanDue,
    SubscriptionEnded,
    Shutdown,
}

impl Monitor {
    /// Rescans the interfaces whenever the network changes. `update_rules` receives the names of
    /// the internal ones, and returns `false` if the netfilter thread has exited.
    ///
    /// Each scan also updates the warnings about the routes to clients. After a failed scan, no
    /// interface counts as internal.
    async fn run(
        mut self,
        mut notifications: impl Stream + Unpin,
        update_rules: impl Fn(BTreeSet<String>) -> bool,
    ) {
        // Start with a scan, to catch changes made before the subscription.
        loop {
            drain_during(&mut notifications, tokio::time::sleep(DEBOUNCE)).await;

            // Scanning does not itself cause notifications, so any that arrive during it trigger
            // another scan.
            let started_at = Instant::now();
            let external = self.external.borrow_and_update().clone();
            let (snapshot, changed_during_scan) = drain_during(
                &mut notifications,
                read_snapshot(&self.handle, &self.lister),
            )
            .await;
            let scan_failed = snapshot.is_err();
            if let Ok(snapshot) = &snapshot {
                self.guest_networks
                    .send_replace(snapshot.guest_networks(&external));
                self.update_route_monitoring(snapshot, &external).await;
            }

            let internal = self.classify_and_warn(snapshot, &external);
            if internal != self.known {
                tracing::debug!("container interfaces on this host: {internal:?}");
                if !update_rules(internal.clone()) {
                    return;
                }
                self.known = internal;
            }

            let pause = MIN_SCAN_DELAY.max(started_at.elapsed() * SCAN_DELAY_FACTOR);
            let ((), changed_during_pause) =
                drain_during(&mut notifications, tokio::time::sleep(pause)).await;
            if changed_during_scan || changed_during_pause {
                continue;
            }

            match self.wait(&mut notifications, scan_failed).await {
                Wakeup::ScanDue => {}
                Wakeup::SubscriptionEnded => {
                    self.warnings.raise(KernelFault::InterfaceMonitorStopped);
                    return;
                }
                Wakeup::Shutdown => return,
            }
        }
    }

    async fn wait(
        &mut self,
        notifications: &mut (impl Stream + Unpin),
        scan_failed: bool,
    ) -> Wakeup {
        tokio::select! {
            notification = notifications.next() => match notification {
                Some(_) => Wakeup::ScanDue,
                None => Wakeup::SubscriptionEnded,
            },
            changed = self.external.changed() => match changed {
                Ok(()) => Wakeup::ScanDue,
                Err(_) => Wakeup::Shutdown,
            },
            // Retry on a timer, because on a quiet host the next notification may be days away.
            () = tokio::time::sleep(RETRY_DELAY), if scan_failed => Wakeup::ScanDue,
        }
    }

    /// Updates the monitors of the reverse path filter and the return path.
    async fn update_route_monitoring(
        &self,
        snapshot: &NetworkSnapshot,
        external: &ExternalNetwork,
    ) {
        let route = snapshot.asymmetric_route(&self.handle, external).await;
        self.reverse_path.set_route(route);
        self.return_path.check(snapshot.routing(external));
    }

    /// Returns the internal interfaces, of which there are none if the scan has failed.
    fn classify_and_warn(
        &self,
        snapshot: Result<NetworkSnapshot>,
        external: &ExternalNetwork,
    ) -> BTreeSet<String> {
        let internal = match snapshot {
            Ok(snapshot) => internal_names(&snapshot, external),
            Err(error) => {
                tracing::warn!(
                    "{error}; containers on this host cannot use the VIPs until the next attempt \
                     succeeds"
                );
                BTreeSet::new()
            }
        };

        let count = internal.len();
        let fault = (count > MAX_INTERNAL_INTERFACES)
            .then_some(KernelFault::TooManyContainerInterfaces { count });
        self.warnings.set(&CONTAINERS_NOT_ROUTED, fault);
        internal
    }
}

/// Awaits `wait` while draining the notification queue, which would otherwise grow without bound.
/// Also returns whether any notifications arrived.
async fn drain_during<T>(
    notifications: &mut (impl Stream + Unpin),
    wait: impl Future<Output = T>,
) -> (T, bool) {
    let mut wait = pin!(wait);
    let mut was_notified = false;
    let mut is_open = true;

    loop {
        let notification = tokio::select! {
            output = &mut wait => return (output, was_notified),
            notification = notifications.next(), if is_open => notification,
        };
        match notification {
            Some(_) => was_notified = true,
            None => is_open = false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn notifications_are_drained_while_waiting() {
        let (sender, mut news) = tokio::sync::mpsc::unbounded_channel();
        let mut stream = pin!(futures_util::stream::poll_fn(
            |context| news.poll_recv(context)
        ));
        let moment = || tokio::time::sleep(Duration::from_millis(20));
        assert_eq!(drain_during(&mut stream, moment()).await, ((), false));
        (0..10_000).for_each(|n| sender.send(n).unwrap());
        assert_eq!(drain_during(&mut stream, moment()).await, ((), true));
        // On a busy machine, draining the queue can take several waits.
        while drain_during(&mut stream, moment()).await.1 {}
        assert!(
            stream.next().now_or_never().is_none(),
            "all of it was taken"
        );
        drop(sender);
        assert_eq!(
            drain_during(&mut stream, moment()).await,
            ((), false),
            "nobody is left to tell anything"
        );
    }
}
