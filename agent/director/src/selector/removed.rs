//! Decides when a removed server leaves the rules, where it stays for the sake of its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_config::{Engine, Service};
use onemac_core::time::Time;

use super::Selector;
use crate::pool::{Key, Server};

/// Minimum time to keep a server that a reload has removed, so that its connections have been
/// counted before it is forgotten.
const FORMER_SERVER_GRACE: Duration = Duration::from_mins(1);
/// How long a server that a command has removed must be without connections. This can be shorter,
/// because the server returns to the rules if a peer reports a connection later.
const UNUSED_GRACE: Duration = Duration::from_secs(15);

/// The removed servers, as of the last count.
#[derive(Default)]
pub(super) struct RemovedServers {
    in_use: BTreeSet<Key>,
    unused_since: BTreeMap<Key, Time>,
    counted_at: Time,
}

impl Selector {
    /// Finds the removed servers that have connections, after a successful count. `shared` has the
    /// IDs of the servers with a replicated connection, which this director may have to take over.
    pub fn record_usage(&mut self, counted_at: Time, shared: &BTreeSet<u32>) {
        let mut removed = RemovedServers {
            counted_at,
            ..RemovedServers::default()
        };

        for service in &self.services {
            let servers = self.changes.servers_and_former(service, &self.former);
            for server in servers.iter().filter(|server| server.removed) {
                let key = server.key(service);
                if self.has_connections(&key) || shared.contains(&server.id()) {
                    removed.in_use.insert(key);
                } else {
                    let since = self.removed.unused_since.get(&key).copied();
                    removed
                        .unused_since
                        .insert(key, since.unwrap_or(counted_at));
                }
            }
        }
        self.removed = removed;
    }

    /// Returns the removed servers that still have connections.
    pub fn removed_in_use(&self) -> &BTreeSet<Key> {
        &self.removed.in_use
    }

    /// Forgets servers that a reload has removed, once they have no connections left.
    pub(super) fn forget_former(&mut self, now: Time) {
        if now.since(self.configured_at) < FORMER_SERVER_GRACE {
            return;
        }

        let mut former = std::mem::take(&mut self.former);
        former.retain(|key| self.has_connections(key) || self.removed.in_use.contains(key));
        self.former = former;
    }

    /// Returns whether the rules no longer need a server that a command has removed. IPVS keeps it,
    /// because deleting a server there changes the hash.
    pub(super) fn is_retired(&self, service: &Service, server: &Server) -> bool {
        let mut backends = service.backends.iter();
        if !server.removed || backends.any(|backends| backends.effective_engine() != Engine::Nft) {
            return false;
        }

        let key = server.key(service);
        let unused_since = self.removed.unused_since.get(&key);
        let is_unused =
            unused_since.is_some_and(|since| self.removed.counted_at >= *since + UNUSED_GRACE);
        is_unused && !self.former.contains(&key)
    }

    fn has_connections(&self, server: &Key) -> bool {
        self.connections.get(server).is_some_and(|count| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::tests::service;
    use crate::command::BackendCommand;

    #[test]
    fn removed_server_stays_while_any_director_has_connections() {
        let web = service(1);
        let mut now = Time::default();
        let mut selector = Selector::default();
        selector.reconfigure(vec![web.clone()], now);
        selector
            .changes
            .run_command("a", &web, "10.0.0.2", BackendCommand::Remove)
            .unwrap();

        let used = BTreeSet::from([selector.servers(&web)[1].id()]);
        let unused = BTreeSet::new();
        let listed = [&used, &used, &unused, &unused, &used].map(|shared| {
            now = now + UNUSED_GRACE;
            selector.record_usage(now, shared);
            selector.servers(&web).len()
        });
        assert_eq!(listed, [2, 2, 2, 1, 2]);
    }
}
