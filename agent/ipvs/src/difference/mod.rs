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
    let foreign: Vec<Key> = wanted
        .iter()
        .map(|service| service.key)
        .filter(|key| !own.contains(key) && find(present, *key).is_some())
        .collect();
    if !foreign.is_empty() {
        return Err(ForeignServices(foreign));
    }

    let mut changes = Vec::new();
    for service in wanted {
        match find(present, service.key) {
            None => add(service, &mut changes),
            Some(state) => edit(state, service, &mut changes),
        }
    }

    for state in present {
        let key = state.service.key;
        if own.contains(&key) && !wanted.iter().any(|service| service.key == key) {
            retire(state, &mut changes);
        }
    }
    Ok(changes)
}

fn find(table: &[ServiceState], key: Key) -> Option<&ServiceState> {
    table.iter().find(|state| state.service.key == key)
}

fn without_destinations(service: &Service) -> Service {
    Service {
        destinations: Vec::new(),
        ..service.clone()
    }
}

fn add(service: &Service, changes: &mut Vec<Change>) {
    changes.push(Change::AddService(without_destinations(service)));
    for server in &service.destinations {
        changes.push(Change::AddDestination(service.key, *server));
    }
}

/// Deletes a service, or drains its servers while it still has connections.
fn retire(present: &ServiceState, changes: &mut Vec<Change>) {
    if present.usage.iter().any(Usage::is_used) {
        edit(present, &without_destinations(&present.service), changes);
    } else {
        changes.push(Change::DeleteService(present.service.key));
    }
}

fn edit(present: &ServiceState, wanted: &Service, changes: &mut Vec<Change>) {
    let key = wanted.key;
    let installed = &present.service.destinations;

    let settings = without_destinations(wanted);
    if without_destinations(&present.service) != settings {
        changes.push(Change::EditService(settings));
    }

    // Add new servers first, so that there is always one to accept clients.
    for server in &wanted.destinations {
        match installed.iter().find(|other| other.key() == server.key()) {
            None => changes.push(Change::AddDestination(key, *server)),
            Some(other) if other != server => changes.push(Change::EditDestination(key, *server)),
            Some(_) => {}
        }
    }

    for (server, usage) in installed.iter().zip(&present.usage) {
        let is_wanted = wanted
            .destinations
            .iter()
            .any(|other| other.key() == server.key());
        if is_wanted {
            continue;
        }

        if !usage.is_used() {
            changes.push(Change::DeleteDestination(key, *server));
        } else if server.weight != 0 {
            let drained = Destination {
                weight: 0,
                ..*server
            };
            changes.push(Change::EditDestination(key, drained));
        }
    }
}

#[cfg(test)]
mod tests;
