//! Keeps a second primary from serving the services that are linked to its database.
//!
//! A barred host reports the database as unhealthy. But a linked service, such as a connection
//! pooler, would still fall back to that host and pass its clients to the outdated server.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;

use super::Node;
use crate::view::Member;

impl Node {
    /// Returns the services in which this host or a peer is barred as a second primary, or waits
    /// for the last active host after a boot.
    pub fn bars_of(&self, host: &str) -> &BTreeSet<String> {
        if host == self.me {
            &self.barred
        } else {
            &self.details_of(host).barred
        }
    }

    pub(super) fn set_barred(&mut self, barred: BTreeSet<String>) {
        self.barred = barred;
        self.agreement.stale = true;
        self.outbox.queue_broadcast();
    }

    /// Marks the barred members, with the leader of each group of linked services.
    pub(super) fn mark_barred(&self, members: &mut BTreeMap<String, Member>) {
        for (host, member) in members {
            let names = self.bars_of(host).iter();
            for service in names.filter_map(|name| self.cluster.service(name)) {
                member.set_barred_from(&service.leader(&self.cluster).name);
            }
        }
    }
}
