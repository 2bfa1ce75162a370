//! Runtime changes that operators make to real servers. Hosts replicate the changes to each other,
//! and the latest change to a server wins regardless of arrival order, so all hosts converge on the
//! same set.
//!
//! A director sends its changes to all hosts after a command, and to a peer that appears or changes
//! its state. To repair losses, it also sends their hash to one host every second, and that host
//! requests the changes if its own hash differs. A full list forgets the oldest removed servers
//! that have no connections, so two hashes can differ for as long as only one director sees such a
//! connection.

mod drains;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use onemac_config::{ServerAddress, Service};
use onemac_decisions::refusal::Refusal;
use serde::{Deserialize, Serialize};

pub(crate) use self::drains::Drain;
pub use self::drains::Drains;
use super::pool::{self, Key, Server};

/// Maximum number of changes to keep, so that they fit in one datagram. Larger sets of changes
/// belong in the config file.
const MAX: usize = 256;
/// Limit for merging. Hosts that fill their last places at the same time must still converge.
const MAX_MERGED: usize = MAX + 64;

/// All changes, by service and server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Key, Entry)>", into = "Vec<(Key, Entry)>")]
pub struct Changes {
    entries: BTreeMap<Key, Entry>,
    /// The removed servers that still have connections. Each host finds them for itself.
    in_use: BTreeSet<Key>,
}

impl From<Vec<(Key, Entry)>> for Changes {
    fn from(entries: Vec<(Key, Entry)>) -> Self {
        Changes {
            entries: entries.into_iter().collect(),
            in_use: BTreeSet::new(),
        }
    }
}

impl From<Changes> for Vec<(Key, Entry)> {
    fn from(changes: Changes) -> Self {
        changes.entries.into_iter().collect()
    }
}

/// The latest change to one server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    /// Version, greater than that of every change known to its author. Ties are broken by the
    /// author's name.
    version: u64,
    by: String,
    to: Change,
    /// The configured weight at the time of the change. Configuring a different weight undoes the
    /// change.
    over: Option<u16>,
    /// Serialised as [`Drains`]. An entry that has it wins over a copy that has lost it.
    #[serde(skip)]
    drain: Option<Drain>,
}

/// New state of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Change {
    /// Sets the server's weight, where 0 drains it. A server that is not in the configuration is
    /// added.
    Weight(u16),
    /// The server gets no new clients and is no longer listed.
    Removed,
}

impl Entry {
    /// Creates an entry that matches the configuration. A server that is not configured is removed,
    /// but a later configuration that adds it takes precedence.
    fn matching_config(version: u64, by: &str, defined: Option<u16>) -> Self {
        let to = Change::Weight(defined.unwrap_or(0));
        Entry {
            version,
            by: by.into(),
            to,
            over: defined.or(Some(0)),
            drain: None,
        }
    }

    /// Returns whether new clients would be forwarded differently without this entry.
    fn has_effect(&self) -> bool {
        match self.to {
            Change::Weight(weight) => self.over != Some(weight) || self.drain.is_some(),
            Change::Removed => self.over.is_some(),
        }
    }

    /// Applies this change to the server with this address and port, adding it if necessary.
    fn apply(&self, servers: &mut Vec<Server>, address: ServerAddress, port: Option<u16>) {
        let removed = self.to == Change::Removed;
        let moves_clients = self.drain.is_some_and(|drain| drain.moves_clients);
        let weight = match self.to {
            Change::Weight(weight) => weight,
            Change::Removed => 0,
        };

        match servers
            .iter_mut()
            .find(|server| server.is_at(address, port))
        {
            Some(server) if Some(server.weight) == self.over => {
                server.weight = weight;
                server.removed = removed;
                server.moves_clients = moves_clients;
            }
            // The configuration has changed or added this server since the runtime change was made.
            Some(_) => {}
            None => servers.push(Server {
                weight,
                moves_clients,
                // A server that used to be in the configuration counts as removed.
                removed: removed || self.over.is_some(),
                ..Server::removed(address, port)
            }),
        }
    }

    /// Describes for operators how this entry differs from the configuration. `defined` is the
    /// server's configured weight.
    fn deviation(&self, server: &str, defined: Option<u16>) -> Option<String> {
        let by = &self.by;
        let description = match (self.to, defined) {
            (Change::Weight(to), None) if self.over.is_none() => {
                format!("{server} was added at runtime with weight {to}")
            }
            (_, None) => return None,
            (_, Some(weight)) if self.over != Some(weight) => return None,
            (Change::Weight(to), Some(weight)) if to == weight => return None,
            (Change::Weight(0), Some(weight)) => {
                format!("{server} is drained; its configured weight is {weight}")
            }
            (Change::Weight(to), Some(weight)) => {
                format!("{server} has weight {to}; its configured weight is {weight}")
            }
            (Change::Removed, Some(_)) => {
                format!("{server} was removed at runtime but is still in the config file")
            }
        };

        Some(format!("{description} (changed on {by})"))
    }
}

/// Returns the configured weight of a server, looked up by the name that changes use for it.
fn configured_weight(service: &Service, server: &str) -> Option<u16> {
    let (address, port) = parse(server)?;
    let servers = &service.backends.as_ref()?.servers;
    let configured = servers
        .iter()
        .find(|server| server.address == address && server.port == port)?;
    Some(configured.weight)
}

impl Changes {
    /// Merges the changes known to another host, and returns whether any of them were new.
    pub fn merge(&mut self, others: Changes) -> bool {
        let before = self.entries.clone();
        for (key, entry) in others.entries {
            if self.entries.get(&key).is_none_or(|known| *known < entry) {
                self.entries.insert(key, entry);
            }
        }

        self.evict_down_to(MAX);
        if self.entries.len() > MAX_MERGED {
            self.entries.retain(|key, _| before.contains_key(key));
        }
        self.entries != before
    }

    /// Records which removed servers still have connections, so that their entries are kept.
    pub fn set_in_use(&mut self, servers: BTreeSet<Key>) {
        self.in_use = servers;
    }

    /// Returns whether no change has been recorded.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the host on which a server was last changed.
    pub fn author(&self, server: &Key) -> Option<&str> {
        self.entries.get(server).map(|entry| entry.by.as_str())
    }

    fn next_version(&self) -> u64 {
        let latest = self.entries.values().map(|entry| entry.version).max();
        latest.unwrap_or(0) + 1
    }

    /// Describes for operators how the servers differ from the configuration.
    pub fn deviations(&self, service: &Service) -> Vec<String> {
        let of_service = self
            .entries
            .iter()
            .filter(|((name, _), _)| *name == service.name);
        of_service
            .filter_map(|((_, server), entry)| {
                entry.deviation(server, configured_weight(service, server))
            })
            .collect()
    }

    /// Permanently cancels the changes that conflict with a new configuration. A server that was
    /// added at runtime and is now also configured follows the configuration from here on. Returns
    /// whether any change was cancelled.
    pub fn cancel_conflicting(&mut self, me: &str, services: &[Service]) -> bool {
        let version = self.next_version();
        let mut has_cancelled = false;

        for ((name, server), entry) in &mut self.entries {
            let service = services.iter().find(|service| service.name == *name);
            let weight = service.and_then(|service| configured_weight(service, server));
            let matches_config = *entry == Entry::matching_config(entry.version, &entry.by, weight);

            // A server added at runtime causes no conflict as long as it has never appeared in a
            // configuration.
            if entry.over != weight && !matches_config {
                *entry = Entry::matching_config(version, me, weight);
                has_cancelled = true;
            }
        }
        has_cancelled
    }

    /// Undoes all changes to a service, and returns a message describing them.
    pub(super) fn reset(&mut self, me: &str, service: &Service) -> String {
        let version = self.next_version();
        let undone = self.deviations(service);

        for ((name, server), entry) in &mut self.entries {
            if *name != service.name {
                continue;
            }
            let weight = configured_weight(service, server);
            if entry.deviation(server, weight).is_some() {
                *entry = Entry::matching_config(version, me, weight);
            }
        }

        let name = &service.name;
        if undone.is_empty() {
            return format!("the real servers of {name} already match the configuration");
        }
        format!(
            "the real servers of {name} match the configuration again; undone: {}",
            undone.join("; ")
        )
    }

    /// Evicts the oldest entries that have no effect, until at most `limit` entries are left.
    ///
    /// One example is the entry of a server that was added and removed again. A host that has been
    /// cut off since before the removal, without rebooting, can bring such a server back after the
    /// eviction. The operator must then remove it again.
    fn evict_down_to(&mut self, limit: usize) {
        let excess = self.entries.len().saturating_sub(limit);
        let mut candidates: Vec<(u64, Key)> = self
            .entries
            .iter()
            .filter(|(key, entry)| !entry.has_effect() && !self.in_use.contains(*key))
            .map(|(key, entry)| (entry.version, key.clone()))
            .collect();
        candidates.sort();

        for (_, key) in candidates.iter().take(excess) {
            self.entries.remove(key);
        }
    }

    /// Records a change to a server, which applies to all hosts.
    pub(super) fn set(
        &mut self,
        me: &str,
        service: &Service,
        server: String,
        to: Change,
        drain: Option<Drain>,
    ) -> Result<(), Refusal> {
        let over = configured_weight(service, &server);
        let key = (service.name.clone(), server);
        let version = self.next_version();

        if !self.entries.contains_key(&key) {
            self.evict_down_to(MAX - 1);
        }
        if self.entries.len() >= MAX && !self.entries.contains_key(&key) {
            return Err(Refusal::Failed(format!(
                "the limit of {MAX} runtime changes to real servers has been reached; add the \
                 changes to the config file and reload it"
            )));
        }

        let entry = Entry {
            version,
            by: me.into(),
            to,
            over,
            drain,
        };
        self.entries.insert(key, entry);
        Ok(())
    }

    /// Returns the servers of a service: the configured ones with their runtime changes applied,
    /// plus those added at runtime.
    pub fn servers(&self, service: &Service) -> Vec<Server> {
        let Some(backends) = &service.backends else {
            return Vec::new();
        };

        let mut servers = pool::configured(backends);
        let of_service = self
            .entries
            .iter()
            .filter(|((name, _), _)| *name == service.name);
        for ((_, server), entry) in of_service {
            if let Some((address, port)) = parse(server) {
                entry.apply(&mut servers, address, port);
            }
        }

        for server in &mut servers {
            if server.removed {
                server.weight = 0;
            }
        }
        servers
    }

    /// Returns the servers of a service plus the `former` servers that a reload has removed.
    pub fn servers_and_former(&self, service: &Service, former: &BTreeSet<Key>) -> Vec<Server> {
        let mut servers = self.servers(service);
        let of_service = former.iter().filter(|(name, _)| *name == service.name);
        for (address, port) in of_service.filter_map(|(_, server)| parse(server)) {
            if !servers.iter().any(|server| server.is_at(address, port)) {
                servers.push(Server::removed(address, port));
            }
        }
        servers
    }
}

/// Parses a server name, which is `local`, an address, or an address with a port.
pub fn parse(server: &str) -> Option<(ServerAddress, Option<u16>)> {
    if server == "local" {
        return Some((ServerAddress::Local, None));
    }
    if let Some(port) = server.strip_prefix("local:") {
        let port = port.parse().ok().filter(|port| *port > 0)?;
        return Some((ServerAddress::Local, Some(port)));
    }

    if let Ok(address) = server.parse::<IpAddr>() {
        return Some((ServerAddress::Ip(address), None));
    }
    let socket: SocketAddr = server.parse().ok()?;
    (socket.port() > 0).then_some((ServerAddress::Ip(socket.ip()), Some(socket.port())))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::command::BackendCommand;
    use crate::{example, status::Servers};

    impl Changes {
        /// Applies a command, assuming that no server is unhealthy.
        pub(crate) fn run_command(
            &mut self,
            me: &str,
            of: &Service,
            server: &str,
            what: BackendCommand,
        ) -> Result<String, Refusal> {
            self.apply_command(me, of, &Servers::default(), server, what)
        }
    }

    fn with_servers(servers: &str) -> Service {
        example::web(&format!("method: nat, servers: [{servers}]"))
    }

    pub fn service(weight: u16) -> Service {
        with_servers(&format!(
            "{{ address: 10.0.0.1, port: 8080, weight: {weight} }}, {{ address: 10.0.0.2 }}"
        ))
    }

    pub fn weights(changes: &Changes, service: &Service) -> Vec<(String, u16)> {
        let servers = changes.servers(service);
        servers
            .iter()
            .filter(|s| !s.removed)
            .map(|s| (pool::format_server(s.address, s.port), s.weight))
            .collect()
    }

    #[test]
    fn changes_converge_in_any_order() {
        let web = service(5);
        let (mut a, mut b) = (Changes::default(), Changes::default());
        a.run_command("a", &web, "10.0.0.1:8080", BackendCommand::Weight(7))
            .unwrap();
        b.run_command("b", &web, "10.0.0.1:8080", BackendCommand::Drain)
            .unwrap();
        b.run_command("b", &web, "10.0.0.3", BackendCommand::Add(2))
            .unwrap();
        assert!(a.merge(b.clone()) | b.merge(a.clone()));
        assert!(!a.merge(b.clone()) && !b.merge(a.clone()));
        assert_eq!(a, b);
        let wanted = [("10.0.0.1:8080", 0), ("10.0.0.2", 1), ("10.0.0.3", 2)];
        assert_eq!(
            weights(&a, &web),
            wanted.map(|(name, weight)| (name.to_owned(), weight))
        );
        b.run_command("b", &web, "10.0.0.3", BackendCommand::Remove)
            .unwrap();
        assert!(a.merge(b) && weights(&a, &web).len() == 2);
        assert_eq!(a.servers(&web).len(), 3, "its connections stay");
    }

    /// A server that has been removed from the configuration gets no clients.
    #[test]
    fn added_server_is_removed_with_its_config_entry() {
        let without = with_servers("{ address: 10.0.0.1 }");
        let with = with_servers("{ address: 10.0.0.1 }, { address: 10.0.0.3, weight: 2 }");
        let mut changes = Changes::default();
        let add = |changes: &mut Changes| {
            changes
                .run_command("a", &without, "10.0.0.3", BackendCommand::Add(5))
                .unwrap()
        };
        add(&mut changes);
        // A configuration that does not mention the server leaves it in place.
        assert!(!changes.cancel_conflicting("a", std::slice::from_ref(&without)));
        assert_eq!(changes.deviations(&without).len(), 1);
        assert_eq!(weights(&changes, &without)[1], ("10.0.0.3".to_owned(), 5));
        assert!(changes.cancel_conflicting("a", std::slice::from_ref(&with)));
        assert_eq!(weights(&changes, &with)[1], ("10.0.0.3".to_owned(), 2));
        assert!(changes.cancel_conflicting("a", std::slice::from_ref(&without)));
        assert_eq!(weights(&changes, &without).len(), 1);
        assert_eq!(changes.deviations(&without), Vec::<String>::new());
        // A host that receives the change after it was cancelled still ends up with the
        // cancellation.
        let mut late = Changes::default();
        add(&mut late);
        assert!(late.merge(changes.clone()) && !changes.merge(late));
        add(&mut changes);
        assert_eq!(
            weights(&changes, &without).len(),
            2,
            "it can be added again"
        );
    }

    #[test]
    fn restoring_old_weight_does_not_revive_drain() {
        let mut changes = Changes::default();
        changes
            .run_command("a", &service(5), "10.0.0.1:8080", BackendCommand::Drain)
            .unwrap();
        assert!(
            !changes.cancel_conflicting("a", &[service(5)]),
            "nothing has changed"
        );
        assert!(changes.cancel_conflicting("a", &[service(6)]));
        assert!(changes.cancel_conflicting("a", &[service(5)]));
        assert_eq!(weights(&changes, &service(5))[0].1, 5);
        assert!(
            !changes.cancel_conflicting("a", &[service(5)]),
            "once is enough"
        );
    }

    #[test]
    fn full_list_forgets_only_what_has_no_effect() {
        let web = service(5);
        let busy = ("web".to_owned(), "10.0.0.9:1".to_owned());
        let mut author = Changes::default();
        author.set_in_use([busy.clone()].into());
        let mut peer = author.clone();

        let mut run = |server: &str, command| {
            author.run_command("a", &web, server, command).unwrap();
            let outdated = peer.clone();
            assert!(peer.merge(author.clone()));
            assert!(!author.merge(outdated), "an evicted entry has returned");
        };
        run("10.0.0.3", BackendCommand::Add(1));
        run("10.0.0.2", BackendCommand::Remove);
        for port in 1..=MAX + 10 {
            run(&format!("10.0.0.9:{port}"), BackendCommand::Add(1));
            run(&format!("10.0.0.9:{port}"), BackendCommand::Remove);
        }
        run("10.0.0.1:8080", BackendCommand::Drain);

        assert_eq!(peer, author);
        assert_eq!(peer.entries.len(), MAX);
        assert!(peer.entries.contains_key(&busy));
        assert_eq!(
            weights(&peer, &web),
            [("10.0.0.1:8080".into(), 0), ("10.0.0.3".into(), 1)]
        );
    }

    #[test]
    fn reset_undoes_all_changes() {
        let (web, mut changes) = (service(5), Changes::default());
        changes
            .run_command("a", &web, "10.0.0.3", BackendCommand::Add(2))
            .unwrap();
        changes
            .run_command("a", &web, "10.0.0.1:8080", BackendCommand::Weight(7))
            .unwrap();
        changes
            .run_command("a", &web, "10.0.0.2", BackendCommand::Remove)
            .unwrap();
        assert_eq!(
            changes.deviations(&web),
            [
                "10.0.0.1:8080 has weight 7; its configured weight is 5 (changed on a)",
                "10.0.0.2 was removed at runtime but is still in the config file (changed on a)",
                "10.0.0.3 was added at runtime with weight 2 (changed on a)",
            ]
        );
        changes
            .run_command("b", &web, "", BackendCommand::Reset)
            .unwrap();
        assert_eq!(changes.deviations(&web), Vec::<String>::new());
        assert_eq!(weights(&changes, &web), weights(&Changes::default(), &web));
    }

    #[test]
    fn new_configured_weight_overrides_runtime_change() {
        let mut changes = Changes::default();
        changes
            .run_command("a", &service(5), "10.0.0.1:8080", BackendCommand::Weight(7))
            .unwrap();
        assert_eq!(weights(&changes, &service(5))[0].1, 7);
        assert_eq!(weights(&changes, &service(6))[0].1, 6);
    }
}
