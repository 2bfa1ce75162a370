//! A restart of the agent's program at an operator's request, from the check of the program to the moment when it takes over.

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::libc;
use onemac_core::time::Time;
use socket2::{Domain, Protocol, SockRef};
use tokio::task::JoinSet;

use super::context::Context;
use crate::control::messages::{VERSION, speaks_ours};
use crate::control::server::Answer;
use crate::util::error::{Failure, Result};

/// Time for which a restart waits for moves to end.
const SETTLE: Duration = Duration::from_secs(3);

/// Result of the check of the program, and the channel to the operator.
pub type Checked = (Result<()>, Answer);

/// Restart that is under way, if any.
#[derive(Default)]
pub struct Restart {
    /// Time until which the restart waits for moves, and the channel to the operator.
    pub pending: Option<(Time, Answer)>,
    /// Whether the lease was renewed in this step.
    pub renewed: bool,
    /// Checks of the program that are under way.
    pub checks: JoinSet<Checked>,
}

impl Restart {
    /// Checks the program in a thread of its own.
    pub fn check(&mut self, context: &Context, answer: Answer) {
        let (program, file, gossip) =
            (context.program.clone(), context.file.clone(), context.host.gossip.ip());
        self.checks
            .spawn_blocking(move || (ensure_has(gossip).and_then(|()| try_out(&program, &file)), answer));
    }

    /// Schedules the restart for the end of all moves if the check succeeded, or refuses it.
    pub fn decide(&mut self, now: Time, (result, answer): Checked) {
        match result {
            Ok(()) => self.pending = Some((now + SETTLE, answer)),
            Err(why) => refuse(answer, why),
        }
    }

    /// Whether the restart is due at the end of a step: only with a fresh lease.
    pub fn is_due(&mut self, now: Time, settled: bool) -> bool {
        std::mem::take(&mut self.renewed)
            && self.pending.as_ref().is_some_and(|(until, _)| settled || now >= *until)
    }
}

/// Tells the operator why the program is not restarted.
pub fn refuse(answer: Answer, why: Failure) {
    let said = format!("{why}; the current agent keeps running");
    let _ = answer.send(Err(match why.code() {
        2 => Failure::usage(said),
        _ => Failure::failed(said),
    }));
}

/// Executes the program in place of this one, with the same host name: the machine may have another one by now. Returns only if
/// that fails.
pub fn execute(program: &Path, host: &str) {
    let error = Command::new(program).args(as_host(std::env::args_os().skip(1).collect(), host)).exec();
    tracing::error!("cannot execute {}: {error}; the current agent keeps running", program.display());
}

/// Adds the host's name to an agent's arguments.
fn as_host(mut arguments: Vec<OsString>, host: &str) -> Vec<OsString> {
    let names_it = |argument: &OsString| argument == "--host" || argument.as_bytes().starts_with(b"--host=");
    if !arguments.iter().any(names_it) {
        arguments.extend(["--host".into(), host.into()]);
    }
    arguments
}

/// Closes the connections to netfilter that an earlier release left open when it executed this program. Call it before anything
/// is opened.
pub fn close_inherited() {
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers: Vec<RawFd> = descriptors
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > 2)
        .collect();
    for fd in numbers {
        // SAFETY: nothing here closes it before this ends; what is not open any more is refused by the kernel.
        let socket = unsafe { BorrowedFd::borrow_raw(fd) };
        let socket = SockRef::from(&socket);
        let netlink = socket.domain().is_ok_and(|domain| domain == Domain::from(libc::AF_NETLINK));
        if netlink && socket.protocol().is_ok_and(|p| p == Some(Protocol::from(libc::NETLINK_NETFILTER))) {
            // SAFETY: nobody in this program has opened it.
            drop(unsafe { OwnedFd::from_raw_fd(fd) });
        }
    }
}

/// Fails if this machine has lost the address at which the other hosts reach this one: the next agent could not listen there, and
/// would end.
pub fn ensure_has(gossip: IpAddr) -> Result<()> {
    match UdpSocket::bind((gossip, 0)) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Err(failed!(
            "this host no longer has its gossip address {gossip}, which the other hosts use to reach it"
        )),
        _ => Ok(()),
    }
}

/// Tests a program before the restart. One that cannot read the definition would leave the kernel alone until its lease ends. One
/// with another version of the protocol could not continue this incarnation, and its connections would break.
fn try_out(program: &Path, file: &Path) -> Result<()> {
    let name = program.display();
    let run = |arguments: &[&OsStr]| {
        let output = Command::new(program).args(arguments).output();
        output.map_err(cannot!("run {name}"))
    };
    let output = run(&["--version".as_ref()])?;
    let version = String::from_utf8_lossy(&output.stdout);
    if version.trim().is_empty() {
        return Err(failed!(
            "{name} failed to run ({}) and may be damaged; reinstall it and try again",
            output.status
        ));
    }
    if !speaks_ours(&version) {
        return Err(failed!(
            "the new binary {name} ({}) is not compatible with protocol {VERSION}, so it cannot be restarted in place. \
             Run `systemctl restart onemac` instead, which hands this host's clients over first; the new version starts \
             serving once all hosts are upgraded",
            version.trim(),
        ));
    }
    let output = run(&["check".as_ref(), file.as_os_str()])?;
    match output.status.success() {
        true => Ok(()),
        // The same exit code as from `reload`.
        false => Err(usage!(
            "the new binary {name} rejects the configuration {}: {}",
            file.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_program_is_told_which_host_it_is() {
        let arguments = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (before, after) in [
            ("run --config a.yaml", "run --config a.yaml --host ns1"),
            ("run --host ns2 --config a.yaml", "run --host ns2 --config a.yaml"),
            ("run --host=ns2", "run --host=ns2"),
        ] {
            assert_eq!(as_host(arguments(before), "ns1"), arguments(after));
        }
    }
}
