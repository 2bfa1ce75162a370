//! Sends gratuitous ARP and unsolicited neighbour advertisements for the VIPs. Routers and clients
//! on the segment may have cached the MAC address of the machine that previously held them, and a
//! router can take minutes or hours to refresh its cache.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;

use crate::kernel::{Announce, Kernel};

/// Number of announcements and the interval between them. An announcement can be lost, and Linux
/// ignores a second change within one second (`locktime` in arp(7)).
const ANNOUNCEMENT_COUNT: u8 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// Schedule of the remaining announcements.
#[derive(Default)]
pub struct Announcements {
    is_serving: bool,
    remaining: u8,
    due: Time,
}

impl Announcements {
    /// Announces the VIPs when this host starts serving. All hosts send identical announcements, so
    /// it is safe for several to do so. Never blocks.
    pub fn tick(&mut self, now: Time, is_serving: bool, scope: Announce, kernel: &Arc<Kernel>) {
        if is_serving && !self.is_serving {
            self.remaining = ANNOUNCEMENT_COUNT;
            self.due = now;
        }
        self.is_serving = is_serving;
        if !is_serving || self.remaining == 0 || now < self.due {
            return;
        }

        let is_repeat = self.remaining < ANNOUNCEMENT_COUNT;
        self.remaining -= 1;
        self.due = now + PAUSE;

        let kernel = Arc::clone(kernel);
        kernel.links.runtime.clone().spawn(async move {
            if let Err(error) = kernel.announce(scope, is_repeat).await {
                tracing::warn!(
                    "cannot send gratuitous ARP or neighbour advertisements for the VIPs, so \
                     clients may keep using a stale MAC address: {error}"
                );
            }
        });
    }
}
