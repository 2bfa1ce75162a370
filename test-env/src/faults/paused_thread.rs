//! Stops a single thread of a process, to emulate a system call that does not return.

use std::fs;

use anyhow::{Result, bail, ensure};
use nix::libc;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::processes::process::find_thread;

/// A thread that stays stopped until this value is dropped.
#[derive(Debug)]
pub struct PausedThread(Pid);

impl PausedThread {
    /// Stops the thread of `process` that has this name.
    ///
    /// # Errors
    /// Returns an error if there is no such thread or it cannot be traced.
    pub fn new(process: Pid, name: &str) -> Result<Self> {
        let thread = find_thread(process, name)?;
        ptrace::seize(thread, ptrace::Options::PTRACE_O_TRACESYSGOOD)?;
        ptrace::interrupt(thread)?;

        let status = waitpid(thread, Some(WaitPidFlag::__WALL))?;
        ensure!(
            matches!(status, WaitStatus::PtraceEvent(..)),
            "{name}: {status:?}"
        );
        Ok(Self(thread))
    }

    /// Lets the thread run until it is about to send a message of at least this many bytes.
    ///
    /// # Errors
    /// Returns an error if the thread exits, or sends no such message in its next thousand system
    /// calls.
    pub fn run_until_send(&self, bytes: usize) -> Result<()> {
        // The thread stops at the start and at the end of each call.
        for _ in 0..2000 {
            ptrace::syscall(self.0, None)?;
            waitpid(self.0, Some(WaitPidFlag::__WALL))?;
            let call = fs::read_to_string(format!("/proc/{}/syscall", self.0))?;
            if let [number, _socket, _buffer, length, ..] =
                call.split(" 0x").collect::<Vec<_>>()[..]
                && number.parse() == Ok(libc::SYS_sendto)
                && usize::from_str_radix(length, 16)? >= bytes
            {
                return Ok(());
            }
        }
        bail!("thread {} sends no message of {bytes} bytes", self.0)
    }
}

impl Drop for PausedThread {
    fn drop(&mut self) {
        let _ = ptrace::detach(self.0, None);
    }
}
