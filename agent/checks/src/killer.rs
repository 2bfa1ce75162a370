//! Ends a command with SIGTERM, and with SIGKILL if it ignores that.
//!
//! The signals come from a small shell, so the agent need not wait, and may exit or restart in
//! between. The shell joins the command's process group, which keeps the group's ID from being
//! reused. It also holds the output pipe open, so a command that prints while it cleans up does not
//! die of SIGPIPE.

use std::io::{self, PipeWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;

use rustix::process::Pid;
use tokio::net::unix::pipe::Receiver;

use crate::helper_shell;

/// Reads whom to kill: `0` for its own group, or an empty line for nobody. If the agent ends
/// first, it kills the command in `$0`, but not what that has started. SIGCONT lets a stopped
/// command receive SIGTERM.
const SCRIPT: &str = r#"trap '' TERM INT HUP; exec 3<&0 4<&1 >/dev/null
{ read -r who <&3 || who=$0
[ "$who" ] && kill -s TERM "$who" && { kill -s CONT "$who"; sleep 2; kill -s KILL "$who"; }; } &"#;

/// A process that waits for the order to kill a command. If this value is dropped or the agent
/// ends, it kills only the leader of the group.
#[derive(Debug)]
pub(crate) struct Killer {
    orders: PipeWriter,
}

impl Killer {
    /// Starts the process. The leader of `group` must not have been reaped.
    pub(crate) fn start(group: Pid, output: &Receiver) -> io::Result<Self> {
        let group = group.as_raw_nonzero().get();
        let mut shell = helper_shell::prepare(SCRIPT);
        shell.arg(group.to_string()).process_group(group);

        let orders = helper_shell::start(shell, output.as_fd().try_clone_to_owned()?)?;
        Ok(Killer { orders })
    }

    /// Sends SIGTERM to the whole group, and SIGKILL two seconds later.
    pub(crate) fn kill_group(mut self) -> io::Result<()> {
        self.orders.write_all(b"0\n")
    }

    /// Lets the process exit without killing anything.
    pub(crate) fn dismiss(mut self) {
        // It may have been killed together with the group.
        let _ = self.orders.write_all(b"\n");
    }
}
