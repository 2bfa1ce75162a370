//! Starts the small shell scripts that look after a command when the agent no longer can.
//!
//! Such a script must move to the background at once, because a restarted agent would not know that
//! it has a child to reap.

use std::io::{self, PipeWriter};
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use onemac_linux::sys::set_cloexec_on_all_files;
use rustix::process::Pid;

use crate::launch::command_path;
use crate::running::{adopts_orphans, reap_later};

pub(crate) fn prepare(script: &str) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", script])
        .env_clear()
        .env("PATH", command_path(None))
        .current_dir("/");
    shell
}

/// Starts the shell with the read end of a command's output as descriptor 1. Returns the pipe to
/// its standard input.
pub(crate) fn start(mut shell: Command, output: OwnedFd) -> io::Result<PipeWriter> {
    let (reader, writer) = io::pipe()?;

    set_cloexec_on_all_files();
    let mut child = shell
        .stdin(reader)
        .stdout(output)
        .stderr(Stdio::null())
        .spawn()?;
    let status = child.wait()?;

    // This finds nothing if the shell has joined a command's group, which is reaped with the command.
    if adopts_orphans() {
        reap_later(Pid::from_child(&child));
    }

    if status.success() {
        Ok(writer)
    } else {
        Err(io::Error::other(format!("/bin/sh failed ({status})")))
    }
}
