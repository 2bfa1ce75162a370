//! Runs a command, either as a health check or with data on its standard input. It runs in its own process group, which
//! is killed on timeout.
//!
//! Commands are started with posix_spawn and never with fork, because fork holds the allocator and memory map locks and
//! would block the agent's main loop. posix_spawn cannot run code before exec, so setpriv(1) is used to change the
//! user.

use std::fs;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::libc;
use onemac_config::{Role, RoleHook};
use rustix::process::{Pid, PidfdFlags, Signal, getegid, geteuid, kill_process_group, pidfd_open};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::unix::pipe::Receiver;
use tokio::runtime::Handle;

use crate::clock::Deadline;
use crate::failure::{MAX_EXCERPT_LEN, excerpt, io_text};
use crate::own_address::LOCAL_CHECK_GID;
use crate::sandbox::Sandbox;

/// The user that commands run as by default.
const USER: &str = "nobody";
/// Group for a numeric user ID that is not in `/etc/passwd`. This is Debian's `nogroup`.
const NOGROUP: u32 = 65534;
/// Paths at which util-linux installs setpriv.
const SETPRIV: [&str; 2] = ["/usr/bin/setpriv", "/bin/setpriv"];
/// Environment of every command.
const ENVIRONMENT: [(&str, &str); 2] =
    [("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"), ("LC_ALL", "C.UTF-8")];
/// Maximum output of a command, in KiB. A command that writes more is killed.
const OUTPUT_KIB: usize = 1024;
/// Makes the OOM killer pick a command first (see `oom_score_adj` in proc(5)). The agent itself is picked last.
const OOM_SCORE: &str = "1000";

/// A command that is run repeatedly as the agent's own user, each time with data on its standard input.
///
/// The agent tolerates a command that hangs, fails, spawns other processes or produces endless output. Any processes
/// left running in its process group are killed.
#[derive(Debug)]
pub struct Hook {
    command: Vec<String>,
    lingering: Option<Running>,
}

impl Hook {
    /// Creates a hook from the program's path and its arguments.
    #[must_use]
    pub fn new(command: Vec<String>) -> Self {
        Hook { command, lingering: None }
    }

    /// Runs the command to completion, or kills it after `limit`. At most 4,000 bytes of `input` are passed to it.
    ///
    /// # Errors
    /// Returns a short message that explains why the command could not be run or how it failed.
    pub async fn run(&mut self, input: &[u8], limit: Duration) -> Result<(), String> {
        let user = geteuid().as_raw().to_string();
        // An empty pipe has room for at least a page, so writing does not wait for the command to read.
        let input = &input[..input.len().min(4000)];
        let clock = Deadline::start(limit);
        run(&self.command, Some(&user), CommandInput::Input(input), clock, &mut self.lingering)
            .await
            .map(drop)
    }
}

/// Runs a role hook to completion, or kills it after its timeout. The service and the role are passed in environment
/// variables.
///
/// # Errors
/// Returns a short message that explains why the command could not be run or how it failed.
pub async fn run_role_hook(hook: &RoleHook, service: &str, role: Role) -> Result<(), String> {
    let user = hook.user.clone().unwrap_or_else(|| geteuid().as_raw().to_string());
    let (given, clock) = (CommandInput::Role(service, role), Deadline::start(hook.timeout));
    run(&hook.command, Some(&user), given, clock, &mut None).await.map(drop)
}

/// A command that was started, and its process group.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    group: Pid,
    end: AsyncFd<OwnedFd>,
    reaped: bool,
}

/// Input that is passed to a command in addition to its arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommandInput<'a> {
    Nothing,
    /// The server to check, passed in environment variables.
    Server(SocketAddr),
    /// Data on its standard input.
    Input(&'a [u8]),
    /// A service and this host's new role in it, passed in environment variables.
    Role(&'a str, Role),
}

/// Runs a command to completion and returns the start of its output. A command that was killed on timeout but has not
/// exited yet is stored in `lingering`.
pub(crate) async fn run(
    command: &[String],
    user: Option<&str>,
    given: CommandInput<'_>,
    clock: Deadline,
    lingering: &mut Option<Running>,
) -> Result<Vec<u8>, String> {
    if lingering.as_mut().is_some_and(|earlier| earlier.status().is_none()) {
        return Err("the previous run of the command was killed but has not exited yet".to_owned());
    }
    *lingering = None;
    let (mut running, mut output) = start(command, user, given)?;
    let mut said = CapturedOutput::default();
    let watched = clock.step("did not finish", watch(&running, &mut output, &mut said)).await;
    // Kill the rest of the group too. The group ID cannot have been reused, because the leader has not been reaped.
    running.kill();
    said.drain_pipe(&output);
    let has_exited = matches!(watched, Ok(Ok(())));
    let why = match (watched, running.status()) {
        (Ok(Ok(())), Some(status)) if status.success() => return Ok(said.first),
        (Ok(Ok(())), Some(status)) => status_text(status),
        (Ok(Ok(())), None) => "the exit status of the command is unknown".to_owned(),
        (Ok(Err(why)) | Err(why), _) => why,
    };
    if !running.reaped {
        *lingering = Some(running);
    }
    let output = excerpt(&said.last);
    // Hints refer to the `user` key, which `on_event` does not have.
    let has_user_key = !matches!(given, CommandInput::Input(_));
    let hint = (has_exited && has_user_key)
        .then(|| Sandbox::detect(unprivileged(user)).hint(command, &output))
        .flatten();
    let why = if output.is_empty() { why } else { format!("{why}: {output}") };
    Err(match hint {
        Some(hint) => format!("{why} ({hint})"),
        None => why,
    })
}

/// Returns the name of the user that a check runs as, or `None` for root.
fn unprivileged(user: Option<&str>) -> Option<&str> {
    let default = if geteuid().is_root() { USER } else { "the agent's user" };
    Some(user.unwrap_or(default)).filter(|user| !matches!(*user, "root" | "0"))
}

fn start(
    command: &[String],
    user: Option<&str>,
    given: CommandInput<'_>,
) -> Result<(Running, Receiver), String> {
    let is_check = matches!(given, CommandInput::Nothing | CommandInput::Server(_));
    let mut prepared = prepare(command, user, is_check)?;
    let fail = |error: io::Error| format!("cannot start the command: {}", io_text(&error));
    match given {
        CommandInput::Nothing => {}
        CommandInput::Server(server) => {
            prepared
                .env("SERVER_ADDRESS", server.ip().to_string())
                .env("SERVER_PORT", server.port().to_string());
        }
        CommandInput::Role(service, role) => {
            prepared.env("ONEMAC_SERVICE", service).env("ONEMAC_ROLE", role.to_string());
        }
        CommandInput::Input(input) => {
            let (reader, mut writer) = io::pipe().map_err(fail)?;
            writer.write_all(input).map_err(fail)?;
            prepared.stdin(reader);
        }
    }
    let (reader, writer) = io::pipe().map_err(fail)?;
    prepared.stdout(writer.try_clone().map_err(fail)?).stderr(writer);
    let output = Receiver::from_owned_fd(reader.into()).map_err(fail)?;
    set_cloexec_on_all_files();
    let mut child = prepared.spawn().map_err(fail)?;
    // Closes our write ends of the pipe.
    drop(prepared);
    let group = Pid::from_child(&child);
    let end = pidfd_open(group, PidfdFlags::empty()).map_err(io::Error::from).and_then(register_pidfd);
    match end {
        Ok(end) => {
            // The command may already have exited.
            let _ = fs::write(format!("/proc/{}/oom_score_adj", child.id()), OOM_SCORE);
            Ok((Running { child, group, end, reaped: false }, output))
        }
        Err(error) => {
            let _ = kill_process_group(group, Signal::KILL);
            let _ = child.try_wait();
            Err(fail(error))
        }
    }
}

/// Marks all open files as close-on-exec so that commands do not inherit them. C libraries do not set that flag on
/// their netlink sockets. The call fails on kernels before 5.11, where a command may therefore inherit them.
fn set_cloexec_on_all_files() {
    // SAFETY: the call takes no pointer, and with this flag it closes nothing.
    let _ = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
}

/// Registers a pidfd with the runtime. It becomes readable when the process exits.
fn register_pidfd(process: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always refers to the same descriptor, which stays open until it is dropped.
    let registered = unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) };
    registered.map_err(io::Error::from)
}

/// Builds the setpriv invocation for a command, avoiding options that would make the standard library use fork.
fn prepare(command: &[String], user: Option<&str>, is_check: bool) -> Result<Command, String> {
    let Some(setpriv) = SETPRIV.iter().find(|path| Path::new(path).exists()) else {
        return Err(format!("cannot start the command: {} is missing; install util-linux", SETPRIV[0]));
    };
    let mut prepared = Command::new(setpriv);
    // Kill the command when the agent exits.
    prepared.arg("--pdeathsig=KILL");
    let identity = identity(user)?;
    if let Some((uid, _)) = identity {
        prepared.args([format!("--reuid={uid}").as_str(), "--no-new-privs", "--inh-caps=-all"]);
    }
    match identity.map_or(getegid().as_raw(), |(_, gid)| gid) {
        // The nftables rules keep this group's packets for a VIP on this host. The user's own group is retained for
        // file access.
        gid if is_check && geteuid().is_root() => {
            prepared.args([format!("--regid={LOCAL_CHECK_GID}"), format!("--groups={gid}")]);
        }
        gid if identity.is_some() => drop(prepared.args([&format!("--regid={gid}"), "--clear-groups"])),
        _ => {}
    }
    prepared
        .args(command)
        .env_clear()
        .envs(ENVIRONMENT)
        .current_dir("/")
        .stdin(Stdio::null())
        .process_group(0);
    Ok(prepared)
}

/// Returns the user and group IDs to switch to, or `None` to keep the agent's own.
fn identity(user: Option<&str>) -> Result<Option<(u32, u32)>, String> {
    let own = geteuid();
    if user.is_none() && !own.is_root() {
        return Ok(None);
    }
    let user = user.unwrap_or(USER);
    let (uid, gid) = look_up_user(user)?;
    match (uid == own.as_raw(), own.is_root()) {
        (true, _) => Ok(None),
        (false, true) => Ok(Some((uid, gid))),
        (false, false) => Err(format!("the agent must run as root to run a command as {user}")),
    }
}

/// Returns the user ID and group ID with which a command runs as `user`.
///
/// Only `/etc/passwd` is read, because lookups in other user databases may hang.
///
/// # Errors
///
/// Returns a message for the operator if the file cannot be read or does not list the name.
pub fn look_up_user(user: &str) -> Result<(u32, u32), String> {
    let users =
        fs::read_to_string("/etc/passwd").map_err(|e| format!("cannot read /etc/passwd: {}", io_text(&e)))?;
    find_user(&users, user).ok_or_else(|| {
        format!("user {user} does not exist in /etc/passwd; for an LDAP or NIS user, give the numeric ID")
    })
}

/// Looks up a user by name or numeric ID in the contents of `/etc/passwd`.
fn find_user(users: &str, user: &str) -> Option<(u32, u32)> {
    let number = user.parse().ok();
    let known = users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let (name, uid, gid) = (fields.next()?, fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?);
        (name == user || number == Some(uid)).then_some((uid, gid))
    });
    known.or(number.map(|uid| (uid, NOGROUP)))
}

/// Reads the output until the command exits, even if other processes still hold the pipe open.
async fn watch(running: &Running, output: &mut Receiver, said: &mut CapturedOutput) -> Result<(), String> {
    let mut open = true;
    let mut buffer = [0; 4096];
    loop {
        let length = tokio::select! {
            ended = running.end.readable() => {
                return ended.map(drop).map_err(|error| io_text(&error));
            }
            read = output.read(&mut buffer), if open => read.map_err(|error| io_text(&error))?,
        };
        open = length > 0;
        said.add(&buffer[..length]);
        if said.total > OUTPUT_KIB * 1024 {
            return Err(format!("wrote more than {OUTPUT_KIB} KiB"));
        }
    }
}

impl Running {
    /// Kills the process group, unless its leader has been reaped and the ID may have been reused.
    fn kill(&self) {
        if !self.reaped {
            let _ = kill_process_group(self.group, Signal::KILL);
        }
    }

    /// Reaps the command and returns its status if it has exited.
    fn status(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten();
        self.reaped |= status.is_some();
        status
    }
}

/// Kills the command if it is still running, and reaps it once it has exited.
impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
        if self.status().is_some() {
            return;
        }
        let end = self.end.get_ref().try_clone().and_then(register_pidfd);
        if let (Ok(end), Ok(runtime)) = (end, Handle::try_current()) {
            let group = self.group;
            runtime.spawn(async move {
                let _ = end.readable().await;
                let _ = rustix::process::waitpid(Some(group), rustix::process::WaitOptions::NOHANG);
            });
        }
    }
}

/// The start and end of a command's output.
#[derive(Debug, Default)]
struct CapturedOutput {
    first: Vec<u8>,
    last: Vec<u8>,
    total: usize,
}

impl CapturedOutput {
    fn add(&mut self, said: &[u8]) {
        let room = MAX_EXCERPT_LEN.saturating_sub(self.total).min(said.len());
        self.first.extend_from_slice(&said[..room]);
        self.total += said.len();
        self.last.extend_from_slice(said);
        let beyond = self.last.len().saturating_sub(MAX_EXCERPT_LEN);
        self.last.drain(..beyond);
    }

    /// Drains the data that is already in the pipe. The process group has stopped writing, and this does not wait for
    /// other writers.
    fn drain_pipe(&mut self, output: &Receiver) {
        let mut buffer = [0; 4096];
        while self.total <= OUTPUT_KIB * 1024
            && let Ok(length @ 1..) = output.try_read(&mut buffer)
        {
            self.add(&buffer[..length]);
        }
    }
}

fn status_text(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "exited for an unknown reason".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_found_by_name_and_number() {
        let users =
            "root:x:0:0:root:/root:/bin/sh\nbroken\nnobody:x:65534:65533:nobody:/:/usr/sbin/nologin\n";
        assert_eq!(find_user(users, "nobody"), Some((65534, 65533)));
        assert_eq!(find_user(users, "65534"), Some((65534, 65533)));
        assert_eq!(find_user(users, "1234"), Some((1234, NOGROUP)));
        assert_eq!(find_user(users, "x"), None);
    }

    #[test]
    fn keeps_start_and_end_of_output() {
        let mut said = CapturedOutput::default();
        for _ in 0..1000 {
            said.add(b"some words and ");
        }
        said.add(b"the end");
        assert_eq!((said.last.len(), said.total), (MAX_EXCERPT_LEN, 15_007));
        assert!(said.last.ends_with(b"and the end"));
        assert!(said.first.len() == MAX_EXCERPT_LEN && said.first.starts_with(b"some words and some"));
    }
}
