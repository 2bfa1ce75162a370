//! Runs a command in a terminal whose screen a test can read, using Debian's tmux.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use onemac_testkit::command;

use crate::processes::process::Process;
use crate::wait::poll_until;

/// A terminal with 80 columns and 24 rows. Dropping it terminates the command that runs in it.
#[derive(Debug)]
pub struct Terminal {
    _server: Process,
    socket: PathBuf,
}

impl Terminal {
    /// Runs a command in a new terminal, which keeps its files in `dir`. The command inherits the
    /// test's environment.
    ///
    /// # Errors
    /// Returns an error if tmux fails to start.
    pub fn run(program: &Command, dir: &Path) -> Result<Self> {
        let socket = dir.join("tmux");
        let mut server = Command::new("tmux");
        server.args(["-f", "/dev/null", "-D", "-S"]).arg(&socket);
        let server = Process::start(server, "tmux", &dir.join("tmux.log"), false)?;
        let terminal = Self {
            _server: server,
            socket,
        };
        poll_until(Duration::from_secs(30), || Ok(terminal.socket.exists()))?;
        let mut session = terminal.tmux(&["new-session", "-d", "-x", "80", "-y", "24"]);
        session.arg(program.get_program()).args(program.get_args());
        command::run_command(&mut session)?;
        Ok(terminal)
    }

    /// Returns the text on the screen.
    ///
    /// # Errors
    /// Returns an error if the command has exited.
    pub fn text(&self) -> Result<String> {
        command::run_command(&mut self.tmux(&["capture-pane", "-p"]))
            .context("the program has ended")
    }

    /// Sends key presses, using tmux's key names such as `q`, `Down` and `Enter`.
    ///
    /// # Errors
    /// Returns an error if the command has exited.
    pub fn press(&self, keys: &[&str]) -> Result<()> {
        command::run_command(self.tmux(&["send-keys"]).args(keys)).map(drop)
    }

    fn tmux(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("tmux");
        command.arg("-S").arg(&self.socket).args(arguments);
        command
    }
}
