//! Computes the changes that turn the current table into the desired one.
//!
//! IPVS cannot record who owns a service, so the caller keeps a list of its own services. Services
//! created by other software are never modified. If one has the same key as a desired service, that
//! is reported as an error before any change is made.
//!
//! The kernel drops the packets of a connection whose server or service has been removed from the
//! table. A server or service that is no longer wanted is therefore kept with weight 0 while it has
//! connections, and is removed by a later diff.

use std::collections::BTreeSet;

use crate::table::{Destination, Key, Service, ServiceState, Usage};

/// A single change to the table. Each corresponds to an ipvsadm command (see [`crate::command`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a service. Its destinations are added by separate changes.
    AddService(Service),
    /// Changes how a service picks its servers. Existing connections are preserved.
    EditService(Service),
    /// Removes a service and its destinations. Packets of its connections are dropped from then on.
    DeleteService(Key),
    /// Adds a real server.
    AddDestination(Key, Destination),
    /// Changes a real server. Existing connections are preserved.
    EditDestination(Key, Destination),
    /// Removes a real server. Packets of its connections are dropped from then on.
    DeleteDestination(Key, Destination),
}

/// The keys of desired services that already exist but belong to other software.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignServices(pub Vec<Key>);

/// Returns the changes that make the table contain the `wanted` services and no other services from
/// `own`.
///
/// # Errors
///
/// Returns [`ForeignServices`] if other software has already created one of the wanted services. In
/// that case, no changes may be applied.
pub fn difference(
    present: &[ServiceState],
    wanted: &[Service],
    own: &BTreeSet<Key>,
) -> Result<Vec<Change>, ForeignServices> {
    let found = |key: Key| present.iter().find(|present| present.service.key == key);
    let foreign: Vec<Key> = wanted
        .iter()
        .map(|service| service.key)
        .filter(|key| !own.contains(key) && found(*key).is_some())
        .collect();
    if !foreign.is_empty() {
        return Err(ForeignServices(foreign));
    }
    let mut changes = Vec::new();
    for service in wanted {
        match found(service.key) {
            None => {
                let bare = Service {
                    destinations: Vec::new(),
                    ..service.clone()
                };
                changes.push(Change::AddService(bare));
                changes.extend(
                    service
                        .destinations
                        .iter()
                        .map(|d| Change::AddDestination(service.key, *d)),
                );
            }
            Some(present) => edit(present, service, &mut changes),
        }
    }
    let unwanted =
        |key: &Key| own.contains(key) && !wanted.iter().any(|service| service.key == *key);
    for present in present
        .iter()
        .filter(|present| unwanted(&present.service.key))
    {
        if present.usage.iter().any(Usage::is_used) {
            edit(
                present,
                &Service {
                    destinations: Vec::new(),
                    ..present.service.clone()
                },
                &mut changes,
            );
        } else {
            changes.push(Change::DeleteService(present.service.key));
        }
    }
    Ok(changes)
}

fn edit(present: &ServiceState, wanted: &Service, changes: &mut Vec<Change>) {
    let key = wanted.key;
    let bare = |service: &Service| Service {
        destinations: Vec::new(),
        ..service.clone()
    };
    if bare(&present.service) != bare(wanted) {
        changes.push(Change::EditService(bare(wanted)));
    }
    let there = &present.service.destinations;
    // Add new servers first, so that there is always one to accept clients.
    for server in &wanted.destinations {
        match there.iter().find(|other| other.key() == server.key()) {
            None => changes.push(Change::AddDestination(key, *server)),
            Some(other) if other != server => changes.push(Change::EditDestination(key, *server)),
            Some(_) => {}
        }
    }
    for (server, usage) in there.iter().zip(&present.usage) {
        if wanted
            .destinations
            .iter()
            .any(|other| other.key() == server.key())
        {
            continue;
        }
        if !usage.is_used() {
            changes.push(Change::DeleteDestination(key, *server));
        } else if server.weight != 0 {
            changes.push(Change::EditDestination(
                key,
                Destination {
                    weight: 0,
                    ..*server
                },
            ));
        }
    }
}

#[cfg(test)]
mod tests;
