//! Properties that must hold for every director, and for every pair of directors, at all times.

use std::collections::BTreeSet;

use onemac_config::{ServerAddress, Service};
use onemac_director::pool::{self, Server};

use crate::FALL;
use crate::director::Director;

/// Returns the servers that an operator has neither drained nor removed.
fn enabled(director: &Director, service: &Service) -> Vec<Server> {
    director
        .selector
        .servers(service)
        .into_iter()
        .filter(|server| server.weight > 0)
        .collect()
}

fn is_healthy(director: &Director, service: &Service, server: &Server) -> bool {
    !director
        .selection
        .unhealthy_servers
        .contains(&server.key(service))
}

pub fn failing_servers_are_unhealthy(director: &Director) -> Result<(), String> {
    let mut failing = director
        .failures
        .iter()
        .filter(|(_, failures)| **failures >= FALL);
    match failing.find(|(key, _)| !director.selection.unhealthy_servers.contains(*key)) {
        Some((key, _)) => Err(format!(
            "{key:?} counts as healthy although its checks fail"
        )),
        None => Ok(()),
    }
}

/// Clients go to exactly the healthy enabled servers, or to all enabled servers if none of them is
/// healthy.
pub fn clients_go_to_usable_servers(director: &Director, service: &Service) -> Result<(), String> {
    let (healthy, unhealthy): (Vec<_>, Vec<_>) = enabled(director, service)
        .into_iter()
        .partition(|server| is_healthy(director, service, server));
    let usable = if healthy.is_empty() {
        unhealthy
    } else {
        healthy
    };
    let expected: BTreeSet<_> = usable
        .iter()
        .map(|it| (pool::ip(it.address), it.port))
        .collect();
    let chosen: BTreeSet<_> = director
        .chosen(&service.name)
        .iter()
        .map(|it| (pool::ip(it.address), it.port))
        .collect();
    if chosen == expected {
        Ok(())
    } else {
        Err(format!("clients go to {chosen:?} instead of {expected:?}"))
    }
}

/// A director that takes over may not know of a failure yet, so a failure must not move a healthy
/// server's clients.
pub fn healthy_servers_keep_their_slots(
    director: &Director,
    service: &Service,
) -> Result<(), String> {
    let Some(backends) = &service.backends else {
        return Ok(());
    };
    let servers = director.selector.servers(service);
    let healthy: Vec<bool> = servers
        .iter()
        .map(|server| is_healthy(director, service, server))
        .collect();
    let usual = director.assign(service, &pool::targets(backends, &servers));
    let mut slots = usual.iter().zip(&director.slots[&service.name]);
    match slots.find(|(usual, current)| usual != current && healthy[usize::from(**usual)]) {
        Some((usual, _)) => Err(format!(
            "{} lost a slot while healthy",
            servers[usize::from(*usual)].text()
        )),
        None => Ok(()),
    }
}

/// Given the same weights and health, a client reaches the same machine through any director and
/// any linked service. Returns whether that condition applied.
pub fn same_inputs_choose_the_same_machines(
    pair: [(&Director, &Service); 2],
) -> Result<bool, String> {
    let [first, second] = pair.map(|(director, service)| {
        let state = |it: Server| {
            (
                pool::ip(it.address),
                it.weight,
                is_healthy(director, service, &it),
            )
        };
        enabled(director, service)
            .into_iter()
            .map(state)
            .collect::<BTreeSet<_>>()
    });
    if first != second {
        return Ok(false);
    }
    let [first, second]: [Vec<ServerAddress>; 2] = pair.map(|(director, service)| {
        director
            .chosen(&service.name)
            .iter()
            .map(|it| it.address)
            .collect()
    });
    let names = pair.map(|(director, service)| (&director.name, &service.name));
    if first == second {
        Ok(true)
    } else {
        Err(format!("{names:?} choose different machines"))
    }
}
