//! Watches all nftables changes on this host and queues a check of our rules whenever another
//! process commits. It also notes whether the commit can have touched our tables.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::Thread;

use netlink_sys::Socket;
use nix::libc::{MSG_DONTWAIT, NETLINK_NETFILTER};

use super::Request;

/// `NFNLGRP_NFTABLES` from linux/netfilter/nfnetlink.h, the multicast group that reports every
/// committed change.
const NFTABLES_GROUP: u32 = 7;

/// The kernel packs its notifications into datagrams of at most 8 KiB.
const RECEIVE_BYTES: usize = 16 * 1024;

/// A handle to the listener thread.
#[derive(Clone)]
pub(super) struct Watch {
    socket: Arc<Socket>,
    requests: mpsc::Sender<Request>,
    /// Whether a check is queued.
    queued: Arc<AtomicBool>,
    /// Whether a notification has named one of our tables, or may have been missed.
    may_have_changed: Arc<AtomicBool>,
    is_subscribed: Arc<AtomicBool>,
}

impl Watch {
    /// Starts the listener thread, which also unparks `firewall_reader` at each commit. Logs a
    /// warning and returns `None` on failure.
    pub(super) fn start(
        table: &str,
        requests: mpsc::Sender<Request>,
        queued: Arc<AtomicBool>,
        firewall_reader: Thread,
    ) -> Option<Self> {
        let watch = Watch {
            socket: Arc::new(open().map_err(warn).ok()?),
            requests,
            queued,
            may_have_changed: Arc::new(AtomicBool::new(true)),
            is_subscribed: Arc::new(AtomicBool::new(true)),
        };

        let listener = watch.clone();
        let table = table_attribute(table);
        let listen = move || listener.listen(&table, &firewall_reader);
        crate::util::runtime::realtime_thread("netfilter-watch", listen)
            .map_err(warn)
            .ok()?;
        Some(watch)
    }

    /// Returns whether a commit since the last call can have touched our tables.
    pub(super) fn take_possible_change(&self) -> bool {
        self.may_have_changed.swap(false, Ordering::AcqRel)
            || !self.is_subscribed.load(Ordering::Acquire)
    }

    fn listen(&self, table: &[u8], firewall_reader: &Thread) {
        let mut buffer = vec![0; RECEIVE_BYTES];
        loop {
            let is_unrelated = match self.socket.recv(&mut buffer, 0) {
                Ok(len) if len < RECEIVE_BYTES => !contains_attribute(&buffer[..len], table),
                Ok(_) => false,
                // After an overrun (ENOBUFS), the kernel silently drops further notifications until
                // the queue is empty.
                Err(_) => {
                    while self.socket.recv(&mut buffer, MSG_DONTWAIT).is_ok() {}
                    false
                }
            };
            if !is_unrelated {
                self.may_have_changed.store(true, Ordering::Release);
            }

            firewall_reader.unpark();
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
    let subscribed = watch.socket.add_membership(NFTABLES_GROUP).map_err(warn);
    watch
        .is_subscribed
        .store(subscribed.is_ok(), Ordering::Release);
    watch.may_have_changed.store(true, Ordering::Release);

    if outcome.is_ok() {
        queue_check(&watch.requests, &watch.queued);
    }
    outcome
}

/// Returns the netlink attribute that names a table. It has type 1 in the notifications of all
/// kinds of object: `NFTA_TABLE_NAME`, `NFTA_RULE_TABLE`, `NFTA_SET_ELEM_LIST_TABLE` and so on.
fn table_attribute(table: &str) -> Vec<u8> {
    const TYPE: u16 = 1;
    const HEADER_BYTES: usize = 4;

    let name = [table.as_bytes(), b"\0"].concat();
    let len = (HEADER_BYTES + name.len()) as u16;
    [&len.to_ne_bytes()[..], &TYPE.to_ne_bytes(), &name].concat()
}

/// Searches without parsing, because a false match only costs a comparison of the rules.
fn contains_attribute(datagram: &[u8], attribute: &[u8]) -> bool {
    const ALIGNMENT: usize = 4;

    let mut candidates = datagram.windows(attribute.len()).step_by(ALIGNMENT);
    candidates.any(|bytes| bytes == attribute)
}

fn open() -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_NETFILTER)?;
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
