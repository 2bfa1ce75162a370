//! Announces to routers and clients on the wire where the shared addresses are. They may remember the machine that had them
//! before, and a router asks again only after minutes or hours.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;

use crate::kernel::Kernel;

/// Number of announcements, and pause between them. One may be lost, and a Linux host takes no second change within a second
/// (`locktime` in arp(7)).
const TIMES: u8 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// Announcements that are still due.
#[derive(Default)]
pub struct Announcements {
    serves: bool,
    left: u8,
    due: Time,
}

impl Announcements {
    /// Announces the addresses when this host begins to serve. All hosts announce the same, so several may do it. Never waits.
    pub fn turn(&mut self, now: Time, serves: bool, kernel: &Arc<Kernel>) {
        if serves && !self.serves {
            (self.left, self.due) = (TIMES, now);
        }
        self.serves = serves;
        if !serves || self.left == 0 || now < self.due {
            return;
        }
        (self.left, self.due) = (self.left - 1, now + PAUSE);
        let kernel = Arc::clone(kernel);
        kernel.links.runtime.clone().spawn(async move {
            if let Err(error) = kernel.announce().await {
                tracing::warn!(
                    "cannot send gratuitous ARP or neighbour advertisements for the VIPs, so clients may keep using a \
                     stale MAC address: {error}"
                );
            }
        });
    }
}
