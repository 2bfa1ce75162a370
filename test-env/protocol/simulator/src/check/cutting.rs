//! Checks that a host never returns to a service with `cut_connections` with a socket from before
//! another host served it.
//!
//! A host that has not released the service is exempt, because it does not return. That takes a
//! partition or a stopped clock, and `owners.rs` limits it.

use std::collections::BTreeMap;

use crate::clock::SimTime;
use crate::name::name;
use crate::world::{Observer, Severity, Violation, World, WorldChange};

/// The first slice of the first service, which is the one with `cut_connections`.
const SLICE: u32 = 0;

/// Checker for sockets that outlast another host's turn.
#[derive(Debug, Default)]
pub struct StaleSockets {
    /// The hosts that another one has replaced while they had sockets.
    replaced: BTreeMap<usize, Replacement>,
}

#[derive(Debug)]
struct Replacement {
    by: usize,
    oldest_socket: SimTime,
    has_released: bool,
}

impl Observer for StaleSockets {
    fn check(&mut self, world: &World, _change: WorldChange) -> Result<(), Violation> {
        let accepts = |host: usize| world.accepted_slices(host).contains(SLICE);
        let active = (0..world.hosts.len()).find(|host| accepts(*host));

        self.replaced.retain(|host, replacement| {
            world.hosts[*host].kernel.oldest_socket == Some(replacement.oldest_socket)
        });

        for (host, machine) in world.hosts.iter().enumerate() {
            if accepts(host) {
                self.check_return(world, host)?;
                continue;
            }

            if let Some((by, oldest_socket)) = active.zip(machine.kernel.oldest_socket) {
                self.replaced.entry(host).or_insert(Replacement {
                    by,
                    oldest_socket,
                    has_released: false,
                });
            }
            if let Some(replacement) = self.replaced.get_mut(&host) {
                replacement.has_released |= !machine.kernel.installed.accepted.contains(SLICE);
            }
        }
        Ok(())
    }
}

impl StaleSockets {
    fn check_return(&mut self, world: &World, host: usize) -> Result<(), Violation> {
        let replacement = self.replaced.remove(&host);
        let Some(Replacement { by, .. }) = replacement.filter(|it| it.has_released) else {
            return Ok(());
        };

        let text = format!(
            "{} has a socket from before {} served",
            name(host),
            name(by)
        );
        Err(world.violation(Severity::Safety, "no stale socket", text))
    }
}
