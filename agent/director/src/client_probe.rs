//! Decides which real servers are probed through the forwarding path, as a client would reach them,
//! and how the results count.

use std::time::Duration;

use onemac_config::{Backends, Check, Method, Protocol, Service};
use onemac_core::health::Rules;

/// Interval between probes.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Number of failures before a server is unhealthy, and of successes before it is healthy again,
/// for services without a health check.
const FALL: u8 = 3;
const RISE: u8 = 2;

/// Returns whether a service's servers get client probes. They do if the service uses TCP, unless
/// replies are guaranteed to return to the director anyway.
pub fn is_probed(service: &Service, backends: &Backends) -> bool {
    let tcp = !service.ports.is_empty() && service.protocols.contains(&Protocol::Tcp);
    tcp && !(backends.method == Method::Nat && backends.snat)
}

/// Returns the thresholds for deciding that a server is not responding to clients.
pub fn rules(check: Option<&Check>) -> Rules {
    let (fall, rise) = check.map_or((FALL, RISE), |check| (check.fall, check.rise));
    Rules {
        interval: INTERVAL,
        timeout: INTERVAL,
        fall,
        rise,
    }
}

/// Returns the reason to display for a server that does not respond.
pub fn failure_reason(method: Method) -> &'static str {
    match method {
        Method::Direct => {
            "the server does not accept connections to the VIP; add the VIP to its loopback \
             interface (see `onemac realserver`)"
        }
        Method::Tunnel => {
            "the server does not accept tunnelled connections to the VIP; it needs a tunnel \
             interface and the VIP (see `onemac realserver`)"
        }
        Method::Nat => {
            "the server's replies do not return through this director; set its default gateway to \
             the configured `gateway` or to this host, or set `snat: true`"
        }
    }
}
