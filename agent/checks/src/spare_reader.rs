//! Keeps the output pipe of a command open for the processes that it leaves in the background.
//!
//! A process that writes to a pipe without a reader is killed by SIGPIPE, and one whose pipe is
//! full blocks. The agent cannot be the only reader, because a server that a script has started
//! must outlive a restart of the agent.

use std::fs::File;
use std::io::{self, PipeWriter};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;

use tokio::net::unix::pipe::Receiver;

use crate::helper_shell;

/// Waits for the end of its standard input, and then discards the data of the pipe that it got as
/// descriptor 1.
const SCRIPT: &str = "exec 3<&0 4<&1 >/dev/null; { read -r line <&3; exec cat <&4; } &";

/// A process that takes over a pipe when this value is dropped or the agent ends. It exits after
/// the last writer.
pub(crate) struct SpareReader {
    _hold: Option<PipeWriter>,
}

impl SpareReader {
    /// Starts the process. A failure is only logged, because it does not affect the command's
    /// result.
    pub(crate) fn start(output: &Receiver) -> Self {
        let hold = spawn(output).inspect_err(|error| {
            tracing::warn!(
                "cannot keep a script's output open, so its background processes may die: {error}"
            );
        });
        SpareReader { _hold: hold.ok() }
    }
}

fn spawn(output: &Receiver) -> io::Result<PipeWriter> {
    // A duplicate of the descriptor would share its non-blocking mode.
    let pipe = File::open(format!("/proc/self/fd/{}", output.as_raw_fd()))?;

    let mut shell = helper_shell::prepare(SCRIPT);
    shell.process_group(0);
    helper_shell::start(shell, pipe.into())
}
