//! The `onemac` binary. It parses the command line, runs the command and prints any error.

#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::time::Duration;

use clap::FromArgMatches;
use onemac::cli::{Cli, Command, commands, complete, matches};
use onemac_linux::sys::{Sigpipe, set_sigpipe};

fn main() -> ExitCode {
    complete::handle_request();
    let cli = Cli::from_arg_matches(&matches()).unwrap_or_else(|error| error.exit());

    // Exit quietly, as other tools do, if the reader closes the pipe early
    // (`onemac slices | head`).
    set_sigpipe(Sigpipe::Exit);

    let is_agent = matches!(cli.command, Command::Run { .. });
    let Err(failure) = commands::execute(cli.command) else {
        return ExitCode::SUCCESS;
    };
    if let Some(message) = failure.message() {
        print_error(message);
    }
    if is_agent {
        commands::wait_before_retry(&failure);
    }
    ExitCode::from(failure.code())
}

/// Prints to standard error, giving up after a second if the write blocks.
fn print_error(text: String) {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        eprintln!("{text}");
        sender.send(())
    });
    let _ = receiver.recv_timeout(Duration::from_secs(1));
}
