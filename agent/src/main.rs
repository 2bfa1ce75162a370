//! The `onemac` program: it reads the command line, executes the command and prints its error.

use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches;
use onemac::cli::{Cli, commands, complete, matches};

fn main() -> ExitCode {
    complete::answer();
    let cli = Cli::from_arg_matches(&matches()).unwrap_or_else(|error| error.exit());
    // A reader that closes the pipe early (`onemac slices | head`) ends the command quietly, as with other tools. SAFETY: called
    // before any thread exists; the default action of SIGPIPE needs no handler.
    unsafe {
        let _ = nix::sys::signal::signal(nix::sys::signal::SIGPIPE, nix::sys::signal::SigHandler::SigDfl);
    }
    let Err(failure) = commands::execute(cli.command) else { return ExitCode::SUCCESS };
    failure.line().into_iter().for_each(say);
    ExitCode::from(failure.code())
}

/// Prints to standard error, and gives up after a second if the reader is stuck.
fn say(text: String) {
    let (said, heard) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        eprintln!("{text}");
        said.send(())
    });
    let _ = heard.recv_timeout(Duration::from_secs(1));
}
