//! Carries out the replica's edits in nftables.

use std::collections::BTreeMap;

use onemac_core::time::Time;
use onemac_director::replication::{Edit, Element, Entry, Key, Kind, Map, Replica, State};
use onemac_rules::netlink::Error;
use onemac_rules::{Forward, SharedEdit, SharedKey, SharedMap, SharedValue};

use super::now;
use crate::kernel::netfilter::with_kept_socket;

/// Reads a map, and makes the edits that the replica asks for.
pub fn install(replica: &mut Replica, map: &Map, forwards: &[Forward]) -> Result<(), Error> {
    let read_at = now();

    if let Some(target) = shared_map(map, forwards)
        && let Some(found) = with_kept_socket(|rules| rules.shared_elements(target, map.is_ipv6))?
    {
        let edits = replica.reconcile(now(), map, &elements(read_at, found));
        let edits = shared_edits(map, &edits);
        return with_kept_socket(|rules| rules.edit_shared(target, map.is_ipv6, &edits));
    }

    // The configuration has no such map. Its records are kept, in case a reload adds it.
    replica.reconcile(now(), map, &BTreeMap::new());
    Ok(())
}

/// Removes outdated entries from this director's own connection maps.
pub fn forget(outdated: &[(Map, Entry)]) -> Result<(), Error> {
    let mut by_map: BTreeMap<&Map, Vec<SharedEdit>> = BTreeMap::new();
    for (map, entry) in outdated {
        let is_closing = entry.state != State::Open;
        let edit = SharedEdit::forgetting(shared_key(map, entry.key), entry.server, is_closing);
        by_map.entry(map).or_default().push(edit);
    }

    for (map, edits) in by_map {
        with_kept_socket(|rules| rules.forget_connections(map.is_ipv6, &edits))?;
    }
    Ok(())
}

fn shared_map<'a>(map: &Map, forwards: &'a [Forward]) -> Option<SharedMap<'a>> {
    match &map.kind {
        Kind::Direct => Some(SharedMap::Direct),
        Kind::Nat => Some(SharedMap::Nat),
        Kind::Clients(service) => forwards
            .iter()
            .find(|forward| forward.service == *service)
            .map(SharedMap::Clients),
    }
}

fn elements(read_at: Time, found: Vec<(SharedKey, SharedValue)>) -> BTreeMap<Key, Element> {
    let elements = found.into_iter().map(|(key, value)| {
        let key = match key {
            SharedKey::Connection(client, vip) => Key::of_connection(client, vip),
            SharedKey::Client(client) => Key::of_client(client),
        };
        (
            key,
            Element {
                server: value.server,
                expires_at: read_at + value.left,
            },
        )
    });
    elements.collect()
}

fn shared_edits(map: &Map, edits: &[Edit]) -> Vec<SharedEdit> {
    let now = now();
    let edits = edits.iter().map(|edit| SharedEdit {
        key: shared_key(map, edit.key),
        old: edit.old,
        new: edit.new.map(|element| SharedValue {
            server: element.server,
            left: element.expires_at.since(now),
        }),
    });
    edits.collect()
}

fn shared_key(map: &Map, key: Key) -> SharedKey {
    if let Kind::Clients(_) = map.kind {
        return SharedKey::Client(key.client(map.is_ipv6));
    }

    let (client, vip) = key.endpoints(map.is_ipv6);
    SharedKey::Connection(client, vip)
}
