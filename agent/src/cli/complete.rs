//! Shell completion. The completion script calls this binary on every Tab press, so it can offer
//! host and service names.

use std::env;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};

use super::{DEFAULT_CONFIG, examples};
use crate::config::setup::read_config;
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
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// Adds completion candidates to every argument that takes a host name, service name or warning
/// code.
fn with_name_candidates(command: Command) -> Command {
    let offer = |arg: Arg| match arg.get_id().as_str() {
        "host" | "alive" => arg.add(ArgValueCandidates::new(|| names().0)),
        "service" => arg.add(ArgValueCandidates::new(|| names().1)),
        "code" => arg.add(ArgValueCandidates::new(|| {
            Code::all()
                .map(|code| CompletionCandidate::new(code.id).help(Some(code.title.into())))
                .collect::<Vec<_>>()
        })),
        _ => arg,
    };
    command
        .mut_args(offer)
        .mut_subcommands(with_name_candidates)
}

/// Returns the host and service names. They come from the config file on the command line if there
/// is one, otherwise from the running agent, and otherwise from the default config file.
fn names() -> (Vec<CompletionCandidate>, Vec<CompletionCandidate>) {
    let words: Vec<PathBuf> = env::args_os().map(PathBuf::from).collect();
    let of_file = |file: &Path| {
        let config = read_config(file).ok()?;
        let hosts = config.hosts.into_iter().map(|host| host.name).collect();
        Some((
            hosts,
            config
                .services
                .into_iter()
                .map(|service| service.name)
                .collect(),
        ))
    };
    let is_config =
        |word: &&PathBuf| word.extension().is_some_and(|end| end == "yaml") && word.is_file();
    let run_dir = words
        .iter()
        .skip_while(|word| word.as_os_str() != "--run-dir")
        .nth(1);
    let of_agent = || {
        let run_dir = run_dir.map_or(Path::new(DEFAULT_RUN_DIR), PathBuf::as_path);
        let status: Status = runtime()
            .ok()?
            .block_on(client::get(run_dir, "/status"))
            .ok()?;
        let hosts = status.hosts.into_iter().map(|host| host.name).collect();
        Some((
            hosts,
            status
                .services
                .into_iter()
                .map(|service| service.name)
                .collect(),
        ))
    };
    let found: Option<(Vec<String>, Vec<String>)> = match words.iter().find(is_config) {
        Some(file) => of_file(file),
        None => of_agent().or_else(|| of_file(Path::new(DEFAULT_CONFIG))),
    };
    let (hosts, services) = found.unwrap_or_default();
    let offered = |names: Vec<String>| names.into_iter().map(CompletionCandidate::new).collect();
    (offered(hosts), offered(services))
}
