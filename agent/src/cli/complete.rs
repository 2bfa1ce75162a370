//! Shell completion. The completion script calls this binary on every Tab press, so it can offer
//! host and service names.

use std::env;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use super::{DEFAULT_CONFIG, examples};
use crate::config::setup::load_config;
use crate::control::messages::Status;
use crate::control::{DEFAULT_RUN_DIR, client};
use crate::observe::conditions::Code;
use crate::util::runtime::runtime;

/// Environment variable that the completion script sets to request completions.
const VARIABLE: &str = "ONEMAC_COMPLETE";
const BINARY_NAME: &str = "onemac";

/// Prints completions and exits if the process was invoked by the completion script.
pub fn handle_request() {
    CompleteEnv::with_factory(|| with_name_candidates(examples::command()))
        .var(VARIABLE)
        .bin(BINARY_NAME)
        .complete();
}

/// Returns the completion script for `shell`.
pub(crate) fn script(shell: clap_complete::Shell) -> std::io::Result<String> {
    let mut script = Vec::new();
    if let Some(shell) = Shells::builtins().completer(&shell.to_string()) {
        shell.write_registration(VARIABLE, BINARY_NAME, BINARY_NAME, BINARY_NAME, &mut script)?;
    }
    Ok(String::from_utf8_lossy_owned(script))
}

/// Adds completion candidates to every argument that takes a host name, service name or warning
/// code.
fn with_name_candidates(command: Command) -> Command {
    command
        .mut_args(add_candidates)
        .mut_subcommands(with_name_candidates)
}

fn add_candidates(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "host" | "alive" => arg.add(ArgValueCandidates::new(|| candidates(names().hosts))),
        "service" => arg.add(ArgValueCandidates::new(|| candidates(names().services))),
        "host_or_service" => arg.add(ArgValueCandidates::new(|| {
            let Names { hosts, services } = names();
            candidates([hosts, services].concat())
        })),
        "code" => arg.add(ArgValueCandidates::new(code_candidates)),
        _ => arg,
    }
}

fn candidates(names: Vec<String>) -> Vec<CompletionCandidate> {
    names.into_iter().map(CompletionCandidate::new).collect()
}

fn code_candidates() -> Vec<CompletionCandidate> {
    Code::all()
        .map(|code| CompletionCandidate::new(code.id).help(Some(code.title.into())))
        .collect()
}

#[derive(Default)]
struct Names {
    hosts: Vec<String>,
    services: Vec<String>,
}

/// Returns the host and service names. They come from the config file on the command line if there
/// is one, otherwise from the running agent, and otherwise from the default config file.
fn names() -> Names {
    let words: Vec<PathBuf> = env::args_os().map(PathBuf::from).collect();
    let config_file = words
        .iter()
        .find(|word| word.extension().is_some_and(|end| end == "yaml") && word.is_file());
    if let Some(file) = config_file {
        return names_from_file(file).unwrap_or_default();
    }

    let run_dir = words
        .iter()
        .skip_while(|word| word.as_os_str() != "--run-dir")
        .nth(1);
    let run_dir = run_dir.map_or(Path::new(DEFAULT_RUN_DIR), PathBuf::as_path);
    names_from_agent(run_dir)
        .or_else(|| names_from_file(Path::new(DEFAULT_CONFIG)))
        .unwrap_or_default()
}

fn names_from_file(file: &Path) -> Option<Names> {
    let config = load_config(file).ok()?;

    let hosts = config.hosts.into_iter().map(|host| host.name);
    let services = config.services.into_iter().map(|service| service.name);
    Some(Names {
        hosts: hosts.collect(),
        services: services.collect(),
    })
}

fn names_from_agent(run_dir: &Path) -> Option<Names> {
    let runtime = runtime().ok()?;
    let status: Status = runtime.block_on(client::get(run_dir, "/status")).ok()?;

    let hosts = status.hosts.into_iter().map(|host| host.name);
    let services = status.services.into_iter().map(|service| service.name);
    Some(Names {
        hosts: hosts.collect(),
        services: services.collect(),
    })
}
