//! Maps clients to real servers. The kernel hashes a client to a slot, and this module assigns each slot a server.

use onemac_config::{Backends, Scheduler, ServerAddress};
use onemac_core::delivery::IpVersion;

use crate::maglev;
use crate::pool::{self, Target};

/// Number of slots. Maglev hashing requires a prime.
pub const SLOTS: u32 = 1021;

/// Returns the index into `targets` for each slot, or nothing if no server accepts clients of this IP version.
///
/// A server that is not `reachable` gets no slots, unless there is no other server.
pub fn assign(
    backends: &Backends,
    targets: &[Target],
    version: IpVersion,
    reachable: impl Fn(&Target) -> bool,
) -> Vec<u16> {
    let scheduled = |weight: u16| if backends.scheduler == Scheduler::Rr { weight.min(1) } else { weight };
    let some_reachable = targets.iter().any(|target| *target.weight.get(version) > 0 && reachable(target));
    let current = |target: &Target| match some_reachable && !reachable(target) {
        true => 0,
        false => scheduled(*target.weight.get(version)),
    };
    let usual = |target: &Target| match current(target) {
        0 if pool::serves(backends.method, target.address, version) => scheduled(target.usual_weight),
        weight => weight,
    };
    let names = || targets.iter().map(name);
    let current_weights: Vec<_> = names().zip(targets.iter().map(current)).collect();
    let usual_weights: Vec<_> = names().zip(targets.iter().map(usual)).collect();
    maglev::slots_with_failover(&usual_weights, &current_weights, SLOTS)
}

/// Returns a server name that contains only letters, digits, dots and underscores.
pub fn name(target: &Target) -> String {
    let address = match target.address {
        ServerAddress::Local => "local".to_owned(),
        ServerAddress::Ip(address) => address.to_string().replace(':', "."),
    };
    match target.port {
        Some(port) => format!("{address}_{port}"),
        None => address,
    }
}
