//! Watches the link state of this host's interfaces, for `track_interfaces` and `addresses`.
//!
//! A thread lists the interfaces whenever the kernel announces a change. The event loop must not do
//! that, because the listing waits for every other program that is configuring the network.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use netlink_sys::{Socket, SocketAddr};
use nix::libc::{MSG_DONTWAIT, NETLINK_ROUTE, RTMGRP_LINK};
use nix::net::if_::InterfaceFlags;
use onemac_config::ClusterConfig;
use tokio::sync::watch;

use crate::util::error::{Failure, Result};
use crate::util::runtime::realtime_thread;

/// Minimum interval between two listings, which limits the cost on a host where containers come and
/// go.
const PAUSE: Duration = Duration::from_millis(50);

/// The names of the interfaces that are up, or `None` until a configuration tracks one.
#[derive(Default)]
pub struct LinkWatch(Option<watch::Receiver<BTreeSet<String>>>);

impl LinkWatch {
    /// Starts watching if the configuration is the first to need it, and then returns the
    /// interfaces that are up.
    pub fn reconfigure(&mut self, config: &ClusterConfig) -> Result<Option<BTreeSet<String>>> {
        let is_needed = config
            .services
            .iter()
            .any(|service| !config.required_interfaces_of(service).is_empty());
        if self.0.is_some() || !is_needed {
            return Ok(None);
        }

        // Subscribe before the first listing, so that no change is missed.
        let socket = subscribe().map_err(cannot!("watch the tracked interfaces"))?;
        let up = interfaces_up().map_err(cannot!("list the interfaces"))?;

        let (sender, receiver) = watch::channel(up.clone());
        realtime_thread("links", move || report_changes(&socket, &sender))?;
        self.0 = Some(receiver);
        Ok(Some(up))
    }

    /// Waits for a change, and returns the interfaces that are up. Never completes if none is
    /// tracked.
    pub async fn changed(&mut self) -> Result<BTreeSet<String>> {
        let Some(up) = &mut self.0 else {
            return std::future::pending().await;
        };
        up.changed()
            .await
            .map_err(|_| Failure::failed("the link watch thread exited unexpectedly"))?;
        Ok(up.borrow_and_update().clone())
    }
}

fn subscribe() -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.bind(&SocketAddr::new(0, RTMGRP_LINK as u32))?;
    Ok(socket)
}

fn report_changes(socket: &Socket, sender: &watch::Sender<BTreeSet<String>>) {
    while !sender.is_closed() {
        wait_for_notifications(socket);

        let up = loop {
            match interfaces_up() {
                Ok(up) => break up,
                Err(_) => std::thread::sleep(PAUSE),
            }
        };

        sender.send_if_modified(|known| {
            let has_changed = *known != up;
            *known = up;
            has_changed
        });
        std::thread::sleep(PAUSE);
    }
}

/// Blocks until the socket has a message, and then empties it. The contents do not matter, and
/// neither does an error that says that messages were lost.
fn wait_for_notifications(socket: &Socket) {
    let mut buffer = [0; 64];
    let _ = socket.recv(&mut buffer, 0);
    while socket.recv(&mut buffer, MSG_DONTWAIT).is_ok() {}
}

/// Returns the interfaces that are administratively up and operational, which is also keepalived's
/// test.
fn interfaces_up() -> io::Result<BTreeSet<String>> {
    let all = nix::ifaddrs::getifaddrs()?;
    let up = all.filter(|entry| {
        entry
            .flags
            .contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
    });
    Ok(up.map(|entry| entry.interface_name).collect())
}
