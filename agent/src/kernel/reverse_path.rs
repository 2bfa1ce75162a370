//! The kernel's reverse-path check of IPv4, `rp_filter`. Where it is strict and the default route leaves by another device than
//! the service device, this host drops packets from clients behind a router, although the other hosts' delivery probes pass.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::sysctl;
use crate::warnings::Warnings;

/// Key of the warning about the reverse-path check.
const KEY: &str = "rp_filter";

/// Drops within this time that must be clients' packets; every machine gets a stray packet now and then.
const CLIENTS: u64 = 10;
const WITHIN: Duration = Duration::from_secs(10);

/// Packets dropped by the strict check.
#[derive(Debug, Default)]
struct Drops {
    /// Start of the present count, and total at that time.
    counted: Option<(Instant, u64)>,
    /// Whether clients' packets were among them.
    clients: bool,
}

impl Drops {
    /// Notes the packets dropped since the boot; none: the check is not strict.
    fn note(&mut self, at: Instant, dropped: Option<u64>) {
        let Some(dropped) = dropped else { return *self = Drops::default() };
        let (since, before) = *self.counted.get_or_insert((at, dropped));
        self.clients |= dropped >= before + CLIENTS;
        if at.duration_since(since) >= WITHIN {
            self.counted = Some((at, dropped));
        }
    }
}

/// Whether the check drops clients' packets. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ReversePath {
    drops: Arc<Mutex<Drops>>,
    /// Name of the service device, and that of the default route's device if it is another one.
    routes: Arc<Mutex<(String, Option<String>)>>,
}

impl ReversePath {
    /// Notes the routes and checks the settings: `way_out` is the device of the default route, if it is not the service device.
    pub(super) fn judge(&self, service: &str, way_out: Option<&str>, warnings: &Warnings) {
        *self.routes.lock() = (service.to_owned(), way_out.map(str::to_owned));
        self.look(warnings);
    }

    /// Reads the settings, and warns. The kernel sends no notification of their changes.
    pub(super) fn look(&self, warnings: &Warnings) {
        let (service, way_out) = self.routes.lock().clone();
        let value = |device: &str| sysctl::read(&format!("net/ipv4/conf/{device}/rp_filter")).unwrap_or(0);
        // The larger value counts.
        let way_out = way_out.filter(|_| value("all").max(value(&service)) == 1);
        let dropped = way_out.as_ref().and_then(|_| dropped(&fs::read_to_string("/proc/net/netstat").ok()?));
        self.drops.lock().note(Instant::now(), dropped);
        let what = |other| {
            format!(
                "{service} checks the reverse path strictly (rp_filter is 1) and the default route leaves by {other}: this host \
                 drops requests of IPv4 clients that it reaches by {other} only"
            )
        };
        let advice =
            format!("sysctl -w net/ipv4/conf/{service}/rp_filter=2, or route the clients by {service}");
        warnings.set(KEY, way_out.map(what), advice);
    }

    /// Whether this host certainly drops clients' packets. Where all clients are on its own network, it has dropped none yet.
    pub fn drops_clients(&self) -> bool {
        self.drops.lock().clients
    }
}

/// Reads the number of packets dropped since the boot. The file has a line of names and one of numbers.
fn dropped(netstat: &str) -> Option<u64> {
    let mut lines = netstat.lines().filter(|line| line.starts_with("TcpExt:"));
    let [names, numbers] = [lines.next()?, lines.next()?].map(str::split_whitespace);
    names.zip(numbers).find(|(name, _)| *name == "IPReversePathFilter")?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strays_are_no_clients() {
        let (start, mut drops) = (Instant::now(), Drops::default());
        let mut note = |second, dropped| {
            drops.note(start + Duration::from_secs(second), dropped);
            drops.clients
        };
        // One drop every two seconds, for an hour; 1,000 before the check was strict.
        assert!(!(0..3600).any(|second| note(second, Some(1000 + second / 2))));
        assert!(note(3601, Some(2815)) && note(4000, Some(2815)), "until the setting is right");
        assert!(!note(4001, None) && !note(4002, Some(2815)));
    }

    #[test]
    fn the_counter_is_found() {
        let text = "TcpExt: SyncookiesSent IPReversePathFilter TCPSACKReneging\nTcpExt: 3 17 5\nIpExt: InNoRoutes\nIpExt: 0\n";
        assert_eq!(dropped(text), Some(17));
        assert_eq!(dropped("TcpExt: SyncookiesSent\nTcpExt: 3\n"), None);
        assert!(fs::read_to_string("/proc/net/netstat").is_ok_and(|text| dropped(&text).is_some()));
    }
}
