//! Commands that change state: drain, resume, weight, reload and restart.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_core::compat::Capability;

use super::inspect;
use super::progress::Progress;
use crate::control::client;
use crate::control::messages::{AdminCommand, CommandRequest, CommandResponse, MovingSlice};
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

/// Returns the usage error for a name that could refer to either a host or a service.
pub fn ambiguous_name_error(command: &str, name: &str) -> Failure {
    usage!(
        "specify whether `{name}` is a host or a service: `onemac {command} --host {name}` or \
         `onemac {command} --service {name}`"
    )
}

/// Implements `onemac drain`.
pub fn drain(
    run_dir: &Path,
    host: Option<String>,
    service: Option<String>,
    wait: bool,
    persist: bool,
) -> Result<()> {
    let command = match persist {
        true if !Capability::PersistentDrain
            .is_in(inspect::status(run_dir)?.protocol.supported) =>
        {
            return Err(failed!(
                "the running agent is too old for --persist; run `onemac restart` to upgrade it"
            ));
        }
        true => AdminCommand::PersistentDrain {
            service: service.clone(),
        },
        false => AdminCommand::Drain {
            service: service.clone(),
        },
    };
    post(
        run_dir,
        "/order",
        &CommandRequest {
            host: host.clone(),
            command,
        },
    )?;
    match persist {
        true => println!("the drain lasts until `onemac resume`, even across a reboot"),
        false => {
            println!("a drain ends when the host reboots, unless you use `onemac drain --persist`")
        }
    }
    if wait {
        wait_until_empty(run_dir, host, service.as_deref())?;
    }
    Ok(())
}

/// Implements `onemac reload`.
pub fn reload(run_dir: &Path, force: bool, wait: bool) -> Result<()> {
    post(
        run_dir,
        if force { "/reload/force" } else { "/reload" },
        &(),
    )?;
    if wait {
        wait_until_config_active(run_dir)
    } else {
        Ok(())
    }
}

/// Waits until every live host has the configuration that this host has loaded.
pub(super) fn wait_until_config_active(run_dir: &Path) -> Result<()> {
    let (mut progress, began) = (Progress::new(), Instant::now());
    loop {
        let status = inspect::status(run_dir)?;
        match &status.staged {
            Some(staged) if staged.waits_for.is_empty() => {
                progress.update("waiting for this host to join the cluster".into());
            }
            Some(staged) => progress.update(format!("waiting for {}", staged.waits_for.join(", "))),
            None if !status.view.agreed => {
                progress.update("waiting for the hosts to agree on the new configuration".into())
            }
            None => {
                drop(progress);
                println!("configuration {} is active", status.config);
                return Ok(());
            }
        }
        sleep(if began.elapsed() < POLL * 2 {
            ACTIVATION_POLL
        } else {
            POLL
        });
    }
}

/// Implements `onemac restart`.
pub fn restart(run_dir: &Path) -> Result<()> {
    let before = inspect::status(run_dir)?;
    post(run_dir, "/restart", &())?;
    let began = Instant::now();
    let until = began + RESTART_TIMEOUT;
    let mut progress = Progress::new();
    loop {
        sleep(Duration::from_millis(50));
        progress.update_if_terminal(format!(
            "restarting {} ({} s)",
            before.host,
            began.elapsed().as_secs()
        ));
        match inspect::status(run_dir) {
            Ok(after) if after.run != before.run => {
                drop(progress);
                match after.incarnation == before.incarnation {
                    true => println!("{} has restarted without interrupting traffic", after.host),
                    false => println!(
                        "{} has restarted, but its lease expired in the meantime, so it is \
                         rejoining the cluster",
                        after.host
                    ),
                }
                return Ok(());
            }
            Err(error) if Instant::now() >= until => return Err(error),
            Ok(_) if Instant::now() >= until => {
                return Err(Failure::failed(
                    "the agent did not restart; check its log for the reason",
                ));
            }
            _ => {}
        }
    }
}

pub(super) fn post(run_dir: &Path, what: &str, body: &impl serde::Serialize) -> Result<()> {
    println!("{}", send(run_dir, what, body)?);
    Ok(())
}

/// Sends a command to the agent and returns its response.
pub fn send(run_dir: &Path, what: &str, body: &impl serde::Serialize) -> Result<String> {
    let done: CommandResponse = runtime()?.block_on(client::post(run_dir, what, body))?;
    Ok(done.message)
}

/// Waits until a host has handed over all slices of a service and has no connections to it left.
fn wait_until_empty(run_dir: &Path, host: Option<String>, service: Option<&str>) -> Result<()> {
    let mut progress = Progress::new();
    loop {
        sleep(POLL);
        let status = inspect::status(run_dir)?;
        let name = host.as_deref().unwrap_or(&status.host);
        let row = status
            .hosts
            .iter()
            .find(|h| h.name.eq_ignore_ascii_case(name));
        let Some(row) = row.filter(|h| h.alive) else {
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
        if !(service.is_none() || row.drained.iter().any(|s| Some(s.as_str()) == service))
            || service.is_none() && row.drained.is_empty()
        {
            return Err(failed!("stopped waiting because {name} was resumed"));
        }
        let slices_of = row
            .slices
            .iter()
            .filter(|(s, _)| service.is_none_or(|wanted| wanted == *s));
        let owned: u32 = slices_of.map(|(_, n)| n).sum();
        let of_service = |name| row.services.get(name).and_then(|standing| standing.moving);
        let moving = service.and_then(of_service).unwrap_or(row.moving);
        let is_wanted =
            |moving: &&MovingSlice| service.is_none_or(|service| service == moving.service);
        let found: Vec<MovingSlice> = status.moving.iter().filter(is_wanted).cloned().collect();
        let text = match owned {
            0 if moving == 0 && row.still_relaying => format!(
                "waiting for VIP traffic to stop arriving at {name}; if it goes on, clear the \
                 router's ARP and neighbour entries for the VIPs"
            ),
            0 if moving == 0 => {
                drop(progress);
                println!(
                    "{name} has no connections{} left",
                    service.map_or(String::new(), |of| format!(" to {of}"))
                );
                return Ok(());
            }
            0 if row.name == status.host && !found.is_empty() => describe_local_connections(&found),
            0 if service.is_some() || row.connections == 0 => {
                format!("waiting for the connections on {name} to close")
            }
            0 => describe_wait(row.connections, row.oldest_s.into(), &[], None),
            _ => format!("waiting for other hosts to take over the clients of {name}"),
        };
        progress.update(text);
    }
}

/// Describes the connections that remain on this host.
fn describe_local_connections(moving: &[MovingSlice]) -> String {
    let open = || {
        moving
            .iter()
            .filter(|slice| slice.connections.is_some_and(|count| count > 0))
    };
    match open().filter_map(|slice| slice.connections).sum() {
        _ if moving.iter().any(|slice| slice.connections.is_none()) => {
            "counting the open connections".into()
        }
        0 => "no connections left; finishing the handover".into(),
        count => {
            let oldest_s = open().filter_map(|slice| slice.oldest_s).max().unwrap_or(0);
            let mut by_age: Vec<&MovingSlice> = open().collect();
            by_age.sort_by_key(|slice| Reverse(slice.oldest_s));
            let clients = by_age
                .iter()
                .flat_map(|slice| slice.clients.iter().copied());
            let clients: Vec<SocketAddr> = clients.take(NAMED_CONNECTIONS).collect();
            describe_wait(
                count,
                oldest_s,
                &clients,
                open().map(|slice| slice.closes_in_s).max(),
            )
        }
    }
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
