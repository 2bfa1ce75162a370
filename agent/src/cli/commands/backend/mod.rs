//! `onemac backend`: manages the real servers in director mode.

mod drain;
mod resume;
mod wait;

use std::collections::BTreeMap;
use std::path::Path;

use super::{admin, backend_table, inspect};
use crate::cli::{Backend, BackendServiceArgs};
use crate::control::messages::{self, BackendRequest, Service, Status};
use crate::director::command::BackendCommand;
use crate::util::error::Result;
use crate::util::stdout::print_json;

/// Lists the real servers, or sends a change to the agent and, with `--wait`, waits for its effect.
pub fn execute(subcommand: Backend) -> Result<()> {
    let (should_wait, timeout) = match subcommand {
        Backend::Drain { wait, timeout, .. } | Backend::Resume { wait, timeout, .. } => {
            (wait, timeout)
        }
        _ => (false, None),
    };

    let (server, command, service_args) = match subcommand {
        Backend::List {
            service,
            json,
            run_dir,
        } => return list(&run_dir, service.as_deref(), json),
        Backend::Weight { server, weight, of } => (server, BackendCommand::Weight(weight), of),
        Backend::Drain {
            server,
            move_clients: true,
            of,
            ..
        } => (server, BackendCommand::DrainAndMove, of),
        Backend::Drain { server, of, .. } => (server, BackendCommand::Drain, of),
        Backend::Resume { server, of, .. } => (server, BackendCommand::Resume, of),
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
    if should_wait && command == BackendCommand::Resume {
        return resume::resume_when_healthy(&run_dir, &request, timeout);
    }

    admin::post(&run_dir, "/backend", &request)?;
    if should_wait {
        drain::wait_until_drained(&run_dir, &request, timeout)?;
    }
    Ok(())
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
