//! Commands that change state: drain, resume, weight, reload and restart.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::ClusterConfig;

use super::inspect;
use super::progress::Progress;
use crate::config::setup;
use crate::control::client;
use crate::control::messages::{
    AdminCommand, CommandRequest, CommandResponse, GivenUpCount, Host, MovingSlice, Status,
};
use crate::kernel::frames::added_vips;
use crate::util::error::{Failure, Result};
use crate::util::names::{NAMED_CONNECTIONS, format_age, format_clients, pluralize};
use crate::util::runtime::runtime;

/// Interval between polls of the agent.
const POLL: Duration = Duration::from_millis(500);

/// Interval between the first polls while a configuration is being activated, which usually takes
/// less than [`POLL`].
const ACTIVATION_POLL: Duration = Duration::from_millis(50);

/// Maximum time to wait for a restarted agent to respond.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Implements `onemac resume` and `onemac weight`.
pub fn send_admin_command(
    run_dir: &Path,
    host: Option<String>,
    command: AdminCommand,
) -> Result<()> {
    post(run_dir, "/order", &CommandRequest { host, command })
}

/// Implements `onemac drain`.
pub fn drain(
    run_dir: &Path,
    host: Option<String>,
    service: Option<String>,
    wait: bool,
    persist: bool,
) -> Result<()> {
    let command = if persist {
        AdminCommand::PersistentDrain {
            service: service.clone(),
        }
    } else {
        AdminCommand::Drain {
            service: service.clone(),
        }
    };
    let before = wait.then(|| inspect::status(run_dir)).transpose()?;
    send_admin_command(run_dir, host.clone(), command)?;

    if persist {
        println!("the drain lasts until `onemac resume`, even across a reboot");
    } else {
        println!("a drain ends when the host reboots, unless you use `onemac drain --persist`");
    }

    if let Some(before) = before {
        let name = host.as_deref().unwrap_or(&before.host);
        wait_until_empty(run_dir, &before, name, service.as_deref())?;
    } else {
        println!(
            "the host may still have open connections; add `--wait` to return only when they have \
             closed"
        );
    }
    Ok(())
}

/// Implements `onemac reload`.
pub fn reload(run_dir: &Path, force: bool, wait: bool) -> Result<()> {
    if force {
        post(run_dir, "/reload/force", &())?;
    } else {
        let status = inspect::status(run_dir)?;
        // The agent reports what is wrong with a file that cannot be loaded.
        if let Ok(config) = setup::load_config(&status.process.config) {
            ensure_added_vips_unused(&status, &config)?;
        }
        post(run_dir, "/reload", &())?;
    }

    if wait {
        wait_until_config_active(run_dir)?;
    }
    Ok(())
}

/// Fails if `new` adds a VIP that is in use, and prints a note if the test leaves doubt.
pub(super) fn ensure_added_vips_unused(status: &Status, new: &ClusterConfig) -> Result<()> {
    if let Some(note) = added_vips::ensure_unused(status, new)? {
        println!("note: {note}");
    }
    Ok(())
}

/// Waits until every live host has the configuration that this host has loaded.
pub(super) fn wait_until_config_active(run_dir: &Path) -> Result<()> {
    let mut progress = Progress::new();
    let started_at = Instant::now();

    loop {
        let status = inspect::status(run_dir)?;
        match &status.staged {
            Some(staged) if staged.waits_for.is_empty() => {
                progress.update("waiting for this host to join the cluster".into());
            }
            Some(staged) => progress.update(format!("waiting for {}", staged.waits_for.join(", "))),
            None if !status.view.agreed => {
                progress.update("waiting for the hosts to agree on the new configuration".into());
            }
            None => {
                drop(progress);
                println!("configuration {} is active", status.config);
                return Ok(());
            }
        }

        let is_early = started_at.elapsed() < POLL * 2;
        sleep(if is_early { ACTIVATION_POLL } else { POLL });
    }
}

/// Implements `onemac restart`.
pub fn restart(run_dir: &Path) -> Result<()> {
    let before = inspect::status(run_dir)?;
    post(run_dir, "/restart", &())?;
    let after = wait_for_restart(run_dir, &before)?;

    if after.incarnation == before.incarnation {
        println!("{} has restarted without interrupting traffic", after.host);
    } else {
        println!(
            "{} has restarted, but its lease expired in the meantime, so it is rejoining the \
             cluster",
            after.host
        );
    }
    Ok(())
}

/// Waits until a new agent process responds, and returns its status.
fn wait_for_restart(run_dir: &Path, before: &Status) -> Result<Status> {
    let started_at = Instant::now();
    let deadline = started_at + RESTART_TIMEOUT;
    let mut progress = Progress::new();

    loop {
        sleep(Duration::from_millis(50));
        let elapsed_s = started_at.elapsed().as_secs();
        progress.update_if_terminal(format!("restarting {} ({elapsed_s} s)", before.host));

        match inspect::status(run_dir) {
            Ok(after) if after.run != before.run => return Ok(after),
            Err(error) if Instant::now() >= deadline => return Err(error),
            Ok(_) if Instant::now() >= deadline => {
                return Err(Failure::failed(
                    "the agent did not restart; check its log for the reason",
                ));
            }
            _ => {}
        }
    }
}

pub(super) fn post(run_dir: &Path, url_path: &str, body: &impl serde::Serialize) -> Result<()> {
    println!("{}", send(run_dir, url_path, body)?);
    Ok(())
}

/// Sends a command to the agent and returns its response.
pub fn send(run_dir: &Path, url_path: &str, body: &impl serde::Serialize) -> Result<String> {
    let response: CommandResponse = runtime()?.block_on(client::post(run_dir, url_path, body))?;
    Ok(response.message)
}

/// Waits until a host has handed over all slices of a service and has no connections to it left.
/// `before` is the status from before the drain.
fn wait_until_empty(
    run_dir: &Path,
    before: &Status,
    name: &str,
    service: Option<&str>,
) -> Result<()> {
    let mut progress = Progress::new();
    let mut last_total = total_given_up(before, name, service);
    let mut given_up = GivenUpCount::default();
    let mut expects_counts = false;

    loop {
        sleep(POLL);
        let status = inspect::status(run_dir)?;

        let total = total_given_up(&status, name, service);
        given_up += total.since(last_total);
        last_total = total;

        let Some(drained_host) = find_host(&status, name).filter(|host| host.alive) else {
            // The host was removed from the configuration, and exits once its connections have
            // closed.
            if name == status.host && !status.moving.is_empty() {
                progress.update(describe_local_connections(&status.moving));
                continue;
            }
            return Err(failed!(
                "{name} is down, so there are no connections to wait for"
            ));
        };
        if !is_drained(drained_host, service) {
            return Err(failed!("stopped waiting because {name} was resumed"));
        }

        let Some(remaining) = describe_remaining(&status, drained_host, name, service) else {
            // Another host's counts may arrive just after its report.
            if std::mem::take(&mut expects_counts) {
                continue;
            }
            drop(progress);
            println!("{}", describe_outcome(name, service, given_up));
            return Ok(());
        };
        expects_counts = drained_host.name != status.host;
        progress.update(remaining);
    }
}

fn find_host<'a>(status: &'a Status, name: &str) -> Option<&'a Host> {
    status
        .hosts
        .iter()
        .find(|host| host.name.eq_ignore_ascii_case(name))
}

fn total_given_up(status: &Status, name: &str, service: Option<&str>) -> GivenUpCount {
    let totals = find_host(status, name).and_then(|host| host.given_up.as_ref());
    totals
        .map(|totals| totals.total(service))
        .unwrap_or_default()
}

fn describe_outcome(name: &str, service: Option<&str>, given_up: GivenUpCount) -> String {
    if given_up != GivenUpCount::default() {
        return format!("`timing.drain_timeout` has passed, so {name} {given_up}");
    }

    let to_service = service.map_or(String::new(), |service| format!(" to {service}"));
    format!("{name} has no connections{to_service} left")
}

/// Returns whether a host is drained for `service`, or for any service if that is `None`.
fn is_drained(host: &Host, service: Option<&str>) -> bool {
    match service {
        Some(service) => host.drained.iter().any(|drained| drained == service),
        None => !host.drained.is_empty(),
    }
}

/// Describes what a drain is still waiting for, or returns `None` if it is complete. `name` is the
/// host's name as the operator typed it.
fn describe_remaining(
    status: &Status,
    host: &Host,
    name: &str,
    service: Option<&str>,
) -> Option<String> {
    if host.unheard {
        return Some(format!("waiting for a heartbeat from {name}"));
    }

    let owns_slices = host
        .slices
        .iter()
        .any(|(served, count)| *count > 0 && service.is_none_or(|wanted| wanted == served));
    if owns_slices {
        return Some(format!(
            "waiting for other hosts to take over the clients of {name}"
        ));
    }

    if host
        .given_up
        .as_ref()
        .is_some_and(|totals| totals.in_progress)
    {
        return Some(format!("closing the remaining connections on {name}"));
    }

    // These slices have a new owner, but may still have connections on the host.
    let moving_slices = service
        .and_then(|service| host.services.get(service))
        .map_or(host.moving, |state| state.moving);
    if moving_slices == 0 && host.still_relaying {
        return Some(format!(
            "waiting for VIP traffic to stop arriving at {name}; if it goes on, clear the \
             router's ARP and neighbour entries for the VIPs"
        ));
    }
    if moving_slices == 0 {
        return None;
    }

    // The status has details only about the local host's connections.
    let local_slices: Vec<MovingSlice> = status
        .moving
        .iter()
        .filter(|slice| service.is_none_or(|service| service == slice.service))
        .cloned()
        .collect();
    let text = if host.name == status.host && !local_slices.is_empty() {
        describe_local_connections(&local_slices)
    } else if service.is_some() || host.connections == 0 {
        // The host's count covers all services, so it is not shown for a single one.
        format!("waiting for the connections on {name} to close")
    } else {
        describe_wait(host.connections, host.oldest_s.into(), &[], None)
    };
    Some(text)
}

/// Describes the connections that remain on this host.
fn describe_local_connections(moving: &[MovingSlice]) -> String {
    if moving.iter().any(|slice| slice.connections.is_none()) {
        return "counting the open connections".into();
    }

    let mut in_use: Vec<&MovingSlice> = moving
        .iter()
        .filter(|slice| slice.connections != Some(0))
        .collect();
    if in_use.is_empty() {
        return "no connections left; finishing the handover".into();
    }

    in_use.sort_by_key(|slice| Reverse(slice.oldest_s));
    let oldest_s = in_use[0].oldest_s.unwrap_or(0);
    let oldest_clients: Vec<SocketAddr> = in_use
        .iter()
        .flat_map(|slice| slice.clients.iter().copied())
        .take(NAMED_CONNECTIONS)
        .collect();

    let connections = in_use.iter().filter_map(|slice| slice.connections).sum();
    let limit_s = in_use.iter().map(|slice| slice.closes_in_s).max();
    describe_wait(connections, oldest_s, &oldest_clients, limit_s)
}

/// Formats a line such as `3 connections left, oldest 4 min; waiting up to 9 min`. An age of 0
/// means unknown.
fn describe_wait(
    connections: u32,
    oldest_s: u64,
    clients: &[SocketAddr],
    limit_s: Option<u64>,
) -> String {
    let oldest = if oldest_s > 0 {
        format!(", oldest {}", format_age(oldest_s))
    } else {
        String::new()
    };

    // Whole minutes keep the line from changing every second, which would flood a log.
    let limit = limit_s.map_or("`drain_timeout`".into(), |seconds| {
        format!("{} min", seconds.div_ceil(60).max(1))
    });

    let clients = format_clients(clients, connections);
    format!(
        "{} left{clients}{oldest}; waiting up to {limit}",
        pluralize(connections, "connection")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_up_the_remaining_connections() {
        let moving = |slice, connections, oldest_s: Option<u64>| MovingSlice {
            service: "default".into(),
            slice,
            connections,
            oldest_s,
            clients: Vec::from_iter(oldest_s.map(|_| ([198, 51, 100, 7], 4000).into())),
            closes_in_s: 290,
        };
        let few = [
            moving(17, Some(3), Some(250)),
            moving(18, Some(0), None),
            moving(19, Some(1), None),
        ];
        assert_eq!(
            describe_local_connections(&few),
            "4 connections left (from 198.51.100.7:4000 and 3 more), oldest 4 min; waiting up to \
             5 min"
        );
        assert_eq!(
            describe_local_connections(&[moving(1, None, None)]),
            "counting the open connections"
        );
    }
}
