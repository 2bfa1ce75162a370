//! The `onemac` program: it reads the command line, executes the command and prints its error.

use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches;
use onemac::cli::{Cli, complete, matches};
use onemac::command;

fn main() -> ExitCode {
    complete::answer();
    let cli = Cli::from_arg_matches(&matches()).unwrap_or_else(|error| error.exit());
    // A reader that closes the pipe early (`onemac slices | head`) ends the command quietly, as with other tools. SAFETY: called
    // before any thread exists; the default action of SIGPIPE needs no handler.
    unsafe {
        let _ = nix::sys::signal::signal(nix::sys::signal::SIGPIPE, nix::sys::signal::SigHandler::SigDfl);
    }
    match command::execute(cli.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Editors and scripts find the place by the beginning of the line, which must be the file's name.
            let name = if failure.names_a_file() { "" } else { "onemac: " };
            if !failure.is_told() {
                say(format!("{name}{failure}"));
            }
            ExitCode::from(failure.code())
        }
    }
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
