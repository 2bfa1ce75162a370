//! Watches all nftables changes on this host and queues a check of our rules whenever another
//! process commits.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use super::Request;

/// `NFNLGRP_NFTABLES` from linux/netfilter/nfnetlink.h, the multicast group that reports every
/// committed change.
const NFTABLES_GROUP: u32 = 7;

/// A handle to the listener thread.
#[derive(Clone)]
pub(super) struct Watch {
    socket: Arc<Socket>,
    requests: mpsc::Sender<Request>,
    /// Whether a check is queued.
    queued: Arc<AtomicBool>,
}

impl Watch {
    /// Starts the listener thread. Logs a warning and returns `None` on failure.
    pub(super) fn start(requests: mpsc::Sender<Request>, queued: Arc<AtomicBool>) -> Option<Self> {
        let watch = Watch {
            socket: Arc::new(open().map_err(warn).ok()?),
            requests,
            queued,
        };

        let listener = watch.clone();
        crate::util::runtime::realtime_thread("netfilter-watch", move || listener.listen())
            .map_err(warn)
            .ok()?;
        Some(watch)
    }

    fn listen(&self) {
        loop {
            // The contents do not matter. An overrun (ENOBUFS) also means that a change was
            // committed.
            let _ = self.socket.recv(&mut &mut [0; 16][..], 0);
            if !queue_check(&self.requests, &self.queued) {
                return;
            }
        }
    }
}

/// Queues a check of the rules unless one is already queued, since one check covers all earlier
/// commits. Returns `false` if the netfilter thread has exited.
pub(super) fn queue_check(requests: &mpsc::Sender<Request>, queued: &AtomicBool) -> bool {
    let was_queued = queued.swap(true, Ordering::AcqRel);
    if was_queued {
        return true;
    }
    requests.send(Request::Check { done: None }).is_ok()
}

/// Runs one of our own commits with the watch unsubscribed. If there is any listener, the kernel
/// allocates a page for each changed element and holds all of them until the commit finishes. On
/// success, queues a check to cover anything that others committed in the meantime.
pub(super) fn unwatched<T, E>(
    watch: Option<&Watch>,
    commit: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let Some(watch) = watch else { return commit() };

    let _ = watch.socket.drop_membership(NFTABLES_GROUP);
    let outcome = commit();
    if let Err(error) = watch.socket.add_membership(NFTABLES_GROUP) {
        warn(error);
    }

    if outcome.is_ok() {
        queue_check(&watch.requests, &watch.queued);
    }
    outcome
}

fn open() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.add_membership(NFTABLES_GROUP)?;
    Ok(socket)
}

fn warn(error: impl std::fmt::Display) {
    tracing::warn!(
        "cannot subscribe to nftables changes, so the agent checks its rules only once a second: \
         {error}"
    );
}
