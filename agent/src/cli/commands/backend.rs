//! `onemac backend`: manages the real servers in director mode.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::progress::Progress;
use super::{admin, backend_table, inspect};
use crate::cli::{Backend, BackendServiceArgs};
use crate::control::messages::{self, BackendRequest, Service, Status};
use crate::director::command::BackendCommand;
use crate::util::error::Result;
use crate::util::stdout::print_json;

pub fn execute(subcommand: Backend) -> Result<()> {
    let (server, command, service_args) = match subcommand {
        Backend::List {
            service,
            json,
            run_dir,
        } => return list(&run_dir, service.as_deref(), json),
        Backend::Weight { server, weight, of } => (server, BackendCommand::Weight(weight), of),
        Backend::Drain {
            server,
            wait: false,
            of,
        } => (server, BackendCommand::Drain, of),
        Backend::Drain {
            server,
            wait: true,
            of,
        } => return drain_and_wait(server, of),
        Backend::Add { server, weight, of } => (server, BackendCommand::Add(weight), of),
        Backend::Remove { server, of } => (server, BackendCommand::Remove, of),
        Backend::Reset { of } => (String::new(), BackendCommand::Reset, of),
    };

    let BackendServiceArgs { service, run_dir } = service_args;
    let request = BackendRequest {
        service,
        server,
        command,
    };
    admin::post(&run_dir, "/backend", &request)
}

/// Interval between polls of the agent, and how long after the command its connection counts may
/// still be stale.
const POLL: Duration = Duration::from_secs(1);
const COUNT_DELAY: Duration = Duration::from_secs(8);

fn drain_and_wait(server: String, service_args: BackendServiceArgs) -> Result<()> {
    let BackendServiceArgs { service, run_dir } = service_args;
    let request = BackendRequest {
        service: service.clone(),
        server: server.clone(),
        command: BackendCommand::Drain,
    };
    admin::post(&run_dir, "/backend", &request)?;

    let started_at = Instant::now();
    let mut progress = Progress::new();
    loop {
        sleep(POLL);
        let status: Status = inspect::query(&run_dir, "/status")?;
        let (left, uncounted) = remaining_connections(&status, service.as_deref(), &server);

        match left {
            Some(0) if started_at.elapsed() >= COUNT_DELAY => {
                drop(progress);
                println!("{server} has no connections left");
                if !uncounted.is_empty() {
                    println!(
                        "note: connections through {} could not be counted",
                        uncounted.join(", ")
                    );
                }
                return Ok(());
            }
            Some(0) | None => progress.update(format!("counting the connections to {server}")),
            Some(left) => progress.update(format!("{server} has {left} connections left")),
        }
    }
}

/// Returns a real server's connection count across all hosts, and the hosts that have not reported
/// theirs.
fn remaining_connections(
    status: &Status,
    service: Option<&str>,
    server: &str,
) -> (Option<u32>, Vec<String>) {
    let services = status
        .services
        .iter()
        .filter(|candidate| service.is_none_or(|name| candidate.name == name));
    let backends = services
        .clone()
        .flat_map(|service| &service.backends)
        .filter(|backend| backend.address == server || backend_table::endpoint(backend) == server);

    // The total is unknown if any count is, or if there is no such server.
    let total = backends
        .map(|backend| backend.cluster.connections)
        .reduce(|sum, count| Some(sum? + count?))
        .flatten();
    let uncounted = services.flat_map(|service| service.uncounted.clone());
    (total, uncounted.collect())
}

fn list(run_dir: &Path, service: Option<&str>, json: bool) -> Result<()> {
    let status: Status = inspect::query(run_dir, "/status")?;
    inspect::check_service_exists(&status, service)?;

    let services: Vec<&Service> = status
        .services
        .iter()
        .filter(|candidate| {
            !candidate.backends.is_empty() && service.is_none_or(|name| candidate.name == name)
        })
        .collect();

    if json {
        let backends: BTreeMap<&str, &Vec<messages::Backend>> = services
            .iter()
            .map(|service| (service.name.as_str(), &service.backends))
            .collect();
        return print_json(&backends);
    }

    if services.is_empty() {
        println!("no real servers are configured; the cluster hosts serve clients directly");
    } else {
        print!("{}", backend_table::table(&services));
    }
    Ok(())
}
