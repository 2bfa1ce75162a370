//! `onemac backend drain --wait`: waits until a drained server has no clients left.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_director::open_connections::OpenConnections;
use onemac_director::remaining::{Clients, MAX_LISTED, RemainingClients};

use super::wait::{POLL, is_called, is_selected};
use crate::cli::commands::inspect;
use crate::cli::commands::progress::Progress;
use crate::control::messages::{Backend, BackendRequest, Status};
use crate::director::command::BackendCommand;
use crate::util::error::Result;
use crate::util::names::format_age;

/// Interval at which the remaining connections are listed.
const LIST_INTERVAL: Duration = Duration::from_mins(1);
/// How long after a command the agent's connection counts may still be stale.
const COUNT_DELAY: Duration = Duration::from_secs(8);
/// Number of client addresses to print.
const EXAMPLES: usize = 5;

/// The state of the wait, with the text to show for it.
enum Outcome {
    Done(String),
    Waiting(String),
}

/// Waits until a drain has had its full effect.
pub fn wait_until_drained(
    run_dir: &Path,
    request: &BackendRequest,
    timeout: Option<Duration>,
) -> Result<()> {
    let server = &request.server;
    let started_at = Instant::now();
    let mut seen_at = started_at;
    let mut next_list_at = started_at + COUNT_DELAY;
    let mut progress = Progress::new();

    loop {
        sleep(POLL);
        let status: Status = inspect::query(run_dir, "/status")?;
        let entries = Entries::drained(&status, request);

        // An agent that has just restarted lists no servers for a moment.
        if !entries.backends.is_empty() {
            seen_at = Instant::now();
        } else if seen_at.elapsed() >= COUNT_DELAY {
            return Err(failed!(
                "{server} is no longer drained: another command or a new configuration has \
                 changed or removed it; see `onemac backend list`"
            ));
        }

        let text = match entries.outcome(request, started_at.elapsed()) {
            Outcome::Waiting(text) => text,
            Outcome::Done(text) => {
                // Dropping it clears the progress line.
                drop(progress);
                println!("{text}");
                return Ok(());
            }
        };

        let list = entries.list_connections();
        if timeout.is_some_and(|limit| started_at.elapsed() >= limit) {
            return Err(failed!(
                "timed out: {text}; it stays drained, so repeat the command to wait longer{list}"
            ));
        }

        if !list.is_empty() && Instant::now() >= next_list_at {
            next_list_at = Instant::now() + LIST_INTERVAL;
            progress = Progress::new();
            println!("{}", list.trim_start());
        }
        progress.update(text);
    }
}

/// The entries of the status on which the command is in effect.
#[derive(Default)]
struct Entries<'a> {
    backends: Vec<&'a Backend>,
    /// Hosts that have not reported their counts.
    uncounted: BTreeSet<&'a str>,
}

impl<'a> Entries<'a> {
    fn drained(status: &'a Status, request: &BackendRequest) -> Self {
        let mut entries = Entries::default();
        for service in status
            .services
            .iter()
            .filter(|service| is_selected(service, request))
        {
            entries
                .uncounted
                .extend(service.uncounted.iter().map(String::as_str));
            for backend in &service.backends {
                if is_called(backend, &request.server) && backend.weight == 0 {
                    entries.backends.push(backend);
                }
            }
        }
        entries
    }

    /// Decides whether a drain that began `elapsed` ago is complete. It waits for the server's
    /// connections, and only with `--move-clients` also for its UDP and persistent clients.
    fn outcome(&self, request: &BackendRequest, elapsed: Duration) -> Outcome {
        let server = &request.server;
        if self.backends.is_empty() {
            return Outcome::Waiting(format!("{server} is not listed as drained"));
        }

        let unconfirmed = self.unconfirmed_hosts().join(", ");
        if !unconfirmed.is_empty() && elapsed >= COUNT_DELAY {
            return Outcome::Waiting(format!(
                "{server} may still get new clients through {unconfirmed}, where the drain is not \
                 confirmed (see `onemac backend list` there)"
            ));
        }

        let connections: Option<u32> = self
            .backends
            .iter()
            .map(|backend| backend.cluster.connections)
            .sum();
        match connections {
            // An earlier count of zero may date from before the drain.
            Some(0) if elapsed >= COUNT_DELAY => {}
            Some(0) | None => {
                return Outcome::Waiting(format!("counting the connections to {server}"));
            }
            Some(1) => return Outcome::Waiting(format!("{server} has 1 connection left")),
            Some(left) => return Outcome::Waiting(format!("{server} has {left} connections left")),
        }

        let moves_clients = request.command == BackendCommand::DrainAndMove;
        let mut text = match self.remaining_clients() {
            Some(clients) if clients.is_empty() => format!("{server} has no connections left"),
            Some(clients) if moves_clients => {
                return Outcome::Waiting(format!("{server} still has {}", describe(&clients)));
            }
            None if moves_clients => {
                return Outcome::Waiting(format!("counting the clients of {server}"));
            }
            Some(clients) => format!(
                "{server} has no TCP connections left, but still has {}\n\
                 note: to move them to other servers, repeat the command with --move-clients",
                describe(&clients)
            ),
            None => format!(
                "{server} has no connections left\n\
                 note: its UDP and persistent clients could not be counted on every director"
            ),
        };

        if !self.uncounted.is_empty() {
            let hosts = Vec::from_iter(self.uncounted.iter().copied()).join(", ");
            text += &format!("\nnote: connections through {hosts} could not be counted");
        }
        Outcome::Done(text)
    }

    fn unconfirmed_hosts(&self) -> Vec<&str> {
        let hosts = self
            .backends
            .iter()
            .flat_map(|backend| &backend.drain_unconfirmed_by);
        let distinct: BTreeSet<&str> = hosts.map(String::as_str).collect();
        distinct.into_iter().collect()
    }

    /// Returns the lines that name the remaining connections, each after a line break.
    fn list_connections(&self) -> String {
        let mut open = OpenConnections::default();
        for backend in &self.backends {
            open.merge(&backend.open_connections);
        }
        if open.is_empty() {
            return String::new();
        }

        let has_idle_times = open
            .listed()
            .iter()
            .any(|connection| connection.idle_s.is_some());
        let mut text = String::from("\nremaining connections include:");
        for connection in open.listed() {
            text += &format!("\n  {}", connection.client());
            if let Some(idle_s) = connection.idle_s {
                text += &format!(", idle for {}", format_age(idle_s));
            }
        }

        if has_idle_times {
            text += "\nnote: with `direct` or `tunnel`, directors do not see the server close a \
                     connection; it is safe to restart once `ss -tn state established` on the \
                     server shows no clients";
        }
        text
    }

    fn remaining_clients(&self) -> Option<RemainingClients> {
        let mut all = RemainingClients::default();
        for backend in &self.backends {
            all.merge(backend.remaining_clients.as_ref()?);
        }
        Some(all)
    }
}

fn describe(clients: &RemainingClients) -> String {
    let udp = describe_group(&clients.udp, "UDP");
    let persistent = describe_group(&clients.persistent, "persistent");
    Vec::from_iter(udp.into_iter().chain(persistent)).join(" and ")
}

fn describe_group(clients: &Clients, kind: &str) -> Option<String> {
    let addresses = clients.addresses();
    let amount = match addresses.len() {
        0 => return None,
        1 => format!("1 {kind} client"),
        MAX_LISTED => format!("at least {MAX_LISTED} {kind} clients"),
        count => format!("{count} {kind} clients"),
    };

    let mut examples: Vec<String> = addresses
        .iter()
        .take(EXAMPLES)
        .map(ToString::to_string)
        .collect();
    if addresses.len() > EXAMPLES {
        examples.push("...".into());
    }
    Some(format!("{amount} ({})", examples.join(", ")))
}
