//! Sends gratuitous ARP and unsolicited neighbour advertisements for the VIPs. Routers and clients
//! on the segment may have cached the MAC address of the machine that previously held them, and a
//! router can take minutes or hours to refresh its cache.
//!
//! With flooding, a host announces the VIPs when it starts to serve, as quickly as the ARP budget
//! allows. The first serving host announces those that a reload adds. The other hosts' kernels may
//! then log that another machine has advertised their address, which is harmless.

use std::sync::Arc;
use std::time::Duration;

use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::daemon::context::Context;
use crate::kernel::{Announce, Kernel};

/// Number of announcements and the interval between them. An announcement can be lost, and Linux
/// ignores a second change within one second (`locktime` in arp(7)).
const ANNOUNCEMENT_COUNT: u8 = 3;
const PAUSE: Duration = Duration::from_secs(2);

/// Schedule of the remaining announcements. It is shorter than that of a
/// [moving address](onemac_decisions::relay::Announcer), because the cluster MAC never changes and
/// every host announces it.
#[derive(Default)]
pub struct Announcements {
    is_serving: bool,
    remaining: u8,
    due: Time,
}

impl Announcements {
    /// Announces the VIPs when this host starts serving. All hosts send identical announcements, so
    /// it is safe for several to do so. Never blocks.
    pub fn tick(&mut self, now: Time, context: &Context, kernel: &Arc<Kernel>, node: &Node) {
        let is_serving = node.state() == HostState::Serving;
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

        let scope = scope(context, node);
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

fn scope(context: &Context, node: &Node) -> Announce {
    let hosts = &context.config.hosts;
    let is_vip_taken = hosts.iter().any(|host| {
        let is_running = host.name == context.host.name || node.is_peer_alive(&host.name);
        is_running && node.probe_results_for(&host.name).foreign_host.is_some()
    });
    if is_vip_taken {
        return Announce::Nothing;
    }

    let is_earlier_host_serving = hosts
        .iter()
        .filter(|host| host.name < context.host.name)
        .filter_map(|host| node.live_report(&host.name))
        .any(|report| report.state == HostState::Serving);
    if is_earlier_host_serving {
        Announce::Checked
    } else {
        Announce::All
    }
}
