//! `--wait` for `onemac backend drain` and `onemac backend resume`.

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use onemac_config::ClusterConfig;
use onemac_director::remaining::{Clients, MAX_LISTED, RemainingClients};

use crate::cli::commands::inspect;
use crate::cli::commands::progress::Progress;
use crate::control::config_drift;
use crate::control::messages::{Backend, BackendRequest, Service, Status};
use crate::director::command::BackendCommand;
use crate::director::{changes, pool};
use crate::observe::conditions::Unhealthy;
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;

/// Interval between polls of the agent.
const POLL: Duration = Duration::from_secs(1);

/// How long after a command the agent's connection counts may still be stale.
const COUNT_DELAY: Duration = Duration::from_secs(8);
/// Number of client addresses to print.
const EXAMPLES: usize = 5;

/// The state of the wait, with the text to show for it.
enum Outcome {
    Done(String),
    Waiting(String),
}

/// Waits until a drain or a resume has had its full effect.
pub fn wait(run_dir: &Path, request: &BackendRequest, timeout: Option<Duration>) -> Result<()> {
    let server = &request.server;
    let is_resume = request.command == BackendCommand::Resume;
    let state = if is_resume { "resumed" } else { "drained" };

    let config = runtime()?.block_on(config_drift::active_config(run_dir))?;

    let started_at = Instant::now();
    let mut seen_at = started_at;
    let mut progress = Progress::new();
    loop {
        sleep(POLL);
        let status: Status = inspect::query(run_dir, "/status")?;
        let entries = Entries::in_requested_state(&status, request);

        // An agent that has just restarted lists no servers for a moment.
        if !entries.backends.is_empty() {
            seen_at = Instant::now();
        } else if seen_at.elapsed() >= COUNT_DELAY {
            return Err(Failure::failed(format!(
                "{server} is no longer {state}: another command or a new configuration has \
                 changed or removed it; see `onemac backend list`"
            )));
        }

        let outcome = if entries.backends.is_empty() {
            Outcome::Waiting(format!("{server} is not listed as {state}"))
        } else if is_resume {
            entries.resume_outcome(server, &config, started_at.elapsed())
        } else {
            entries.drain_outcome(request, started_at.elapsed())
        };

        match outcome {
            Outcome::Done(text) => {
                // Dropping it clears the progress line.
                drop(progress);
                println!("{text}");
                return Ok(());
            }
            Outcome::Waiting(text)
                if timeout.is_some_and(|limit| started_at.elapsed() >= limit) =>
            {
                return Err(Failure::failed(format!(
                    "timed out: {text}; it stays {state}, so repeat the command to wait longer"
                )));
            }
            Outcome::Waiting(text) => progress.update(text),
        }
    }
}

/// The entries of the status on which the command is in effect.
#[derive(Default)]
struct Entries<'a> {
    backends: Vec<&'a Backend>,
    /// The names of their services.
    services: BTreeSet<&'a str>,
    /// Hosts that have not reported their counts.
    uncounted: BTreeSet<&'a str>,
}

impl<'a> Entries<'a> {
    fn in_requested_state(status: &'a Status, request: &BackendRequest) -> Self {
        let wants_weight = request.command == BackendCommand::Resume;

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
                if is_called(backend, &request.server) && (backend.weight > 0) == wants_weight {
                    entries.backends.push(backend);
                    entries.services.insert(&service.name);
                }
            }
        }
        entries
    }

    fn resume_outcome(&self, server: &str, config: &ClusterConfig, elapsed: Duration) -> Outcome {
        match self
            .backends
            .iter()
            .find_map(|backend| backend.why.as_deref())
        {
            Some(why) => Outcome::Waiting(format!(
                "{server} is not healthy yet ({})",
                Unhealthy::decode(why)
            )),
            None if elapsed < self.detection_time(config) => {
                Outcome::Waiting(format!("checking the health of {server}"))
            }
            None => Outcome::Done(format!("{server} is healthy")),
        }
    }

    /// Returns for how long a server that failed just before the command can still count as healthy.
    fn detection_time(&self, config: &ClusterConfig) -> Duration {
        let pools = config
            .services
            .iter()
            .filter(|service| self.services.contains(service.name.as_str()))
            .filter_map(|service| service.backends.as_ref());

        let mut longest = Duration::ZERO;
        for pool in pools {
            let server_checks = pool.servers.iter().flat_map(|server| &server.check);
            for check in pool.check.iter().chain(server_checks) {
                // One more attempt than `fall` allows for the one that is under way.
                let attempts = u32::from(check.fall) + 1;
                longest = longest.max(check.interval.max(check.timeout) * attempts);
            }
        }

        // The directors also have to exchange their results.
        longest + POLL
    }

    /// Decides whether a drain that began `elapsed` ago is complete. It waits for the server's
    /// connections, and only with `--move-clients` also for its UDP and persistent clients.
    fn drain_outcome(&self, request: &BackendRequest, elapsed: Duration) -> Outcome {
        let server = &request.server;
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

    fn remaining_clients(&self) -> Option<RemainingClients> {
        let mut all = RemainingClients::default();
        for backend in &self.backends {
            all.merge(backend.remaining_clients.as_ref()?);
        }
        Some(all)
    }
}

fn is_selected(service: &Service, request: &BackendRequest) -> bool {
    request
        .service
        .as_ref()
        .is_none_or(|name| service.name == *name)
}

fn is_called(backend: &Backend, server: &str) -> bool {
    match changes::parse(server) {
        Some((address, port)) => {
            backend.address == pool::format_server(address, None)
                && (port.is_none() || port == backend.port)
        }
        None => backend
            .name
            .as_ref()
            .is_some_and(|name| name.eq_ignore_ascii_case(server)),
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
