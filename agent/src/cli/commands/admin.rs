//! Commands that change state: drain, resume, weight, reload and restart.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::inspect;
use super::progress::Progress;
use crate::control::client;
use crate::control::messages::{
    AdminCommand, CommandRequest, CommandResponse, MovingSlice, format_slice_count,
};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// Interval between polls of the agent.
const POLL: Duration = Duration::from_millis(500);

/// Interval between the first polls while a configuration is being activated, which usually takes less than [`POLL`].
const ACTIVATION_POLL: Duration = Duration::from_millis(50);

/// Maximum time to wait for a restarted agent to respond.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum number of slices that are listed individually.
const MAX_LISTED_SLICES: usize = 5;

/// Implements `onemac resume` and `onemac weight`.
pub fn send_admin_command(run_dir: &Path, host: Option<String>, command: AdminCommand) -> Result<()> {
    post(run_dir, "/order", &CommandRequest { host, command })
}

/// Returns the usage error for a name that could refer to either a host or a service.
pub fn ambiguous_name_error(command: &str, name: &str) -> Failure {
    usage!(
        "specify whether `{name}` is a host or a service: `onemac {command} --host {name}` or `onemac {command} --service {name}`"
    )
}

/// Implements `onemac drain`.
pub fn drain(run_dir: &Path, host: Option<String>, service: Option<String>, wait: bool) -> Result<()> {
    let command = AdminCommand::Drain { service: service.clone() };
    post(run_dir, "/order", &CommandRequest { host: host.clone(), command })?;
    if wait {
        wait_until_empty(run_dir, host, service.as_deref())?;
    }
    Ok(())
}

/// Implements `onemac reload`.
pub fn reload(run_dir: &Path, force: bool, wait: bool) -> Result<()> {
    post(run_dir, if force { "/reload/force" } else { "/reload" }, &())?;
    if wait { wait_until_config_active(run_dir) } else { Ok(()) }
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
        sleep(if began.elapsed() < POLL * 2 { ACTIVATION_POLL } else { POLL });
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
        progress.update_if_terminal(format!("restarting {} ({} s)", before.host, began.elapsed().as_secs()));
        match inspect::status(run_dir) {
            Ok(after) if after.run != before.run => {
                drop(progress);
                match after.incarnation == before.incarnation {
                    true => println!("{} has restarted without interrupting traffic", after.host),
                    false => println!(
                        "{} has restarted, but its lease expired in the meantime, so it is rejoining the cluster",
                        after.host
                    ),
                }
                return Ok(());
            }
            Err(error) if Instant::now() >= until => return Err(error),
            Ok(_) if Instant::now() >= until => {
                return Err(Failure::failed("the agent did not restart; check its log for the reason"));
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
        let row = status.hosts.iter().find(|h| h.name.eq_ignore_ascii_case(name));
        let Some(row) = row.filter(|h| h.alive) else {
            // The host was removed from the configuration, and exits once its connections have closed.
            if name == status.host && !status.moving.is_empty() {
                progress.update(describe_local_connections(&status.moving));
                continue;
            }
            return Err(failed!("{name} is down, so there are no connections to wait for"));
        };
        if !(service.is_none() || row.drained.iter().any(|s| Some(s.as_str()) == service))
            || service.is_none() && row.drained.is_empty()
        {
            return Err(failed!("stopped waiting because {name} was resumed"));
        }
        let slices_of = row.slices.iter().filter(|(s, _)| service.is_none_or(|wanted| wanted == *s));
        let owned: u32 = slices_of.map(|(_, n)| n).sum();
        let of_service = |name| row.services.get(name).and_then(|standing| standing.moving);
        let moving = service.and_then(of_service).unwrap_or(row.moving);
        let is_wanted = |moving: &&MovingSlice| service.is_none_or(|service| service == moving.service);
        let found: Vec<MovingSlice> = status.moving.iter().filter(is_wanted).cloned().collect();
        let text = match owned {
            0 if moving == 0 && row.still_relaying => format!(
                "waiting for VIP traffic to stop arriving at {name}; if it goes on, clear the router's ARP and neighbour \
                 entries for the VIPs"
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
            0 if service.is_some() => {
                format!("waiting for connections to close on {}", format_slice_count(moving))
            }
            0 => format_connections_left(
                row.connections,
                &format_slice_count(moving),
                Some(u64::from(row.oldest_s)),
            ),
            n => format!("waiting to hand over {}", format_slice_count(n)),
        };
        progress.update(text);
    }
}

/// Describes the connections that remain on this host, listing each slice if there are only a few.
fn describe_local_connections(moving: &[MovingSlice]) -> String {
    let found: Vec<&MovingSlice> = moving.iter().filter(|m| m.connections.is_some_and(|n| n > 0)).collect();
    if moving.iter().any(|m| m.connections.is_none()) {
        return format!("scanning conntrack for connections on {}", format_slice_count(moving.len() as u32));
    }
    if found.len() > MAX_LISTED_SLICES {
        let connections = found.iter().filter_map(|m| m.connections).sum();
        let oldest = found.iter().filter_map(|m| m.oldest_s).max();
        return format_connections_left(connections, &format_slice_count(found.len() as u32), oldest);
    }
    let line = |m: &&MovingSlice| {
        format_connections_left(m.connections.unwrap_or(0), &format!("slice {}", m.slice), m.oldest_s)
    };
    match found.is_empty() {
        true => "no connections left; finishing the handover".into(),
        false => found.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}

/// Formats a line such as `3 connections left on slice 17, oldest 4 min`. An age of 0 means unknown.
pub fn format_connections_left(connections: u32, of: &str, oldest_s: Option<u64>) -> String {
    let what = if connections == 1 { "connection" } else { "connections" };
    let oldest = oldest_s.filter(|&s| s > 0).map_or(String::new(), |s| format!(", oldest {}", age(s)));
    format!("{connections} {what} left on {of}{oldest}")
}

/// Formats a duration in seconds, minutes or hours.
fn age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_remaining_connections_per_slice_when_few() {
        let moving = |slice, connections, oldest_s| MovingSlice {
            service: "default".into(),
            slice,
            connections: Some(connections),
            oldest_s,
            closes_in_s: 300,
        };
        let few = [moving(17, 3, Some(250)), moving(18, 0, None), moving(19, 1, None)];
        assert_eq!(
            describe_local_connections(&few),
            "3 connections left on slice 17, oldest 4 min\n1 connection left on slice 19"
        );
        let many: Vec<MovingSlice> = (0..9).map(|s| moving(s, 2, Some(u64::from(s)))).collect();
        assert_eq!(describe_local_connections(&many), "18 connections left on 9 slices, oldest 8 s");
        assert_eq!(
            describe_local_connections(&[MovingSlice { connections: None, ..moving(1, 0, None) }]),
            "scanning conntrack for connections on 1 slice"
        );
    }
}
