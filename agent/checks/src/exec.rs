//! Runs a command as a health check or as a hook. It runs in its own process group, which is killed
//! on timeout.

use std::fs;
use std::io::{self, Seek, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use onemac_config::{Role, RoleHook};
use onemac_linux::sys::{Watched, set_cloexec_on_all_files};
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, kill_process_group, pidfd_open};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::runtime::Handle;

use crate::argument_mask::ArgumentMask;
use crate::deadline::Deadline;
use crate::failure::{Cause, CommandError, Failure, MAX_EXCERPT_LEN, Note, Step, excerpt, io_text};
use crate::hook_log::HookLog;
use crate::launch::{Launch, USER, command_environment, command_path, unsplit_command};
use crate::sandbox::{Sandbox, scripts_are_unrestricted};
use crate::spare_reader::SpareReader;
use crate::stop_jobs;

/// Maximum output of a command, in KiB. A command that writes more is killed.
const OUTPUT_KIB: usize = 1024;
/// Makes the OOM killer pick a command first (see `oom_score_adj` in proc(5)). The agent itself is
/// picked last.
const OOM_SCORE: &str = "1000";
/// The score of a command that may start a daemon, which inherits it.
const NEUTRAL_OOM_SCORE: &str = "0";

/// A command that is run repeatedly as the agent's own user, each time with data on its standard
/// input.
///
/// The agent tolerates a command that hangs, fails, spawns other processes or produces endless
/// output. Any processes left running in its process group are killed, unless the drop-in for
/// scripts is installed.
#[derive(Debug)]
pub struct Hook {
    command: Vec<String>,
    lingering: Option<Running>,
}

impl Hook {
    /// Creates a hook from the program's path and its arguments.
    #[must_use]
    pub fn new(command: Vec<String>) -> Self {
        Hook {
            command,
            lingering: None,
        }
    }

    /// Runs the command to completion, or kills it after `limit`.
    ///
    /// # Errors
    /// Returns a short message that explains why the command could not be run or how it failed.
    pub async fn run(&mut self, input: &[u8], limit: Duration) -> Result<(), String> {
        let user = geteuid().as_raw().to_string();
        let deadline = Deadline::start(limit);
        let input = CommandInput::Input(input);

        let result = run(
            &self.command,
            Some(&user),
            input,
            deadline,
            &mut self.lingering,
        )
        .await;
        result.map(drop).map_err(|failure| failure.to_string())
    }
}

/// Runs a role hook to completion, or kills it after its timeout. The service and the role are
/// passed in environment variables.
///
/// # Errors
/// Returns a short message that explains why the command could not be run or how it failed.
pub async fn run_role_hook(hook: &RoleHook, service: &str, role: Role) -> Result<(), String> {
    let user = hook
        .user
        .clone()
        .unwrap_or_else(|| geteuid().as_raw().to_string());
    let input = CommandInput::Role(service, role);
    let deadline = Deadline::start(hook.timeout);

    let result = run(&hook.command, Some(&user), input, deadline, &mut None).await;
    result.map(drop).map_err(|failure| failure.to_string())
}

/// A command that was started, and its process group.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    group: Pid,
    /// Becomes readable when the process exits.
    pidfd: Watched<OwnedFd>,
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

impl CommandInput<'_> {
    /// Returns the log for the output of a hook. Checks run too often for their output to be
    /// logged.
    fn log(self) -> Option<HookLog> {
        match self {
            Self::Nothing | Self::Server(_) => None,
            Self::Input(_) => Some(HookLog::new("`on_event` command".into())),
            Self::Role(service, role) => {
                Some(HookLog::new(format!("`{role}` hook of service {service}")))
            }
        }
    }

    fn pass_to(self, command: &mut Command) -> io::Result<()> {
        match self {
            Self::Nothing => {}
            Self::Server(server) => {
                command.env("SERVER_ADDRESS", server.ip().to_string());
                command.env("SERVER_PORT", server.port().to_string());
            }
            Self::Role(service, role) => {
                command.env("ONEMAC_SERVICE", service);
                command.env("ONEMAC_ROLE", role.to_string());
            }
            Self::Input(data) => {
                // Writing to a pipe would block if the input is large and the command does not read
                // it.
                let mut file = fs::File::from(memfd_create(c"input", MFdFlags::MFD_CLOEXEC)?);
                file.write_all(data)?;
                file.rewind()?;
                command.stdin(file);
            }
        }
        Ok(())
    }
}

/// Runs a command and returns the start of its output if it succeeds. Kills its process group
/// afterwards, unless scripts are unrestricted and the command exited by itself. A command that was
/// killed but has not exited yet is stored in `lingering`, and later runs fail until it has.
pub(crate) async fn run(
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
    deadline: Deadline,
    lingering: &mut Option<Running>,
) -> Result<Vec<u8>, Failure> {
    if let Some(previous) = lingering
        && previous.try_reap().is_none()
    {
        return Err(Cause::Command(CommandError::Lingering).into());
    }
    *lingering = None;

    let (mut running, mut output) = start(command, user, input).map_err(Cause::Setup)?;
    let mut captured = CapturedOutput {
        log: input.log(),
        mask: ArgumentMask::new(command),
        ..CapturedOutput::default()
    };

    let is_unrestricted = scripts_are_unrestricted();
    // A spare reader keeps the pipe open if the agent restarts while a hook is still running.
    // Checks, which have no log, run too often to prepare for that every time.
    let spare_reader = if is_unrestricted && captured.log.is_some() {
        Some(SpareReader::start(&output))
    } else {
        None
    };

    // A role hook that runs `systemctl stop` could deadlock with systemd while the agent stops.
    let is_role_hook = matches!(input, CommandInput::Role(..));
    let exit = read_until_exit(&running, &mut output, &mut captured);
    let exited = tokio::select! {
        result = deadline.step(Step::Exit, exit) => result.flatten(),
        never = stop_jobs::keep_unblocking(running.group), if is_role_hook => match never {},
    };

    // keepalived lets a script leave a process in the background, such as a server that it has
    // restarted.
    let keeps_group = is_unrestricted && exited.is_ok();
    if !keeps_group {
        // Kill the rest of the group too. The group ID cannot have been reused, because the leader
        // has not been reaped.
        running.kill();
    }

    let is_closed = captured.drain_pipe(&output);
    if is_unrestricted && !is_closed {
        // Background processes still hold the pipe. The spare reader takes over when it is dropped.
        let spare_reader = spare_reader.unwrap_or_else(|| SpareReader::start(&output));
        if let Some(log) = captured.log.take() {
            log.follow(output, spare_reader);
        }
    }

    let status = running.try_reap();
    let cause = match (exited, status) {
        (Ok(()), Some(status)) if status.success() => return Ok(captured.first),
        (Ok(()), Some(status)) => Cause::Command(CommandError::Exited(status)),
        (Ok(()), None) => Cause::Command(CommandError::UnknownStatus),
        (Err(cause), _) => cause,
    };
    if !running.reaped {
        *lingering = Some(running);
    }

    let cause = explain_failure(cause, &captured, command, user, input);
    let exit_code = status.and_then(|status| status.code());
    Err(Failure::of_command(cause, exit_code))
}

/// Adds the end of a command's output to a cause, and a hint if its restrictions may be the cause.
fn explain_failure(
    mut cause: Cause,
    captured: &CapturedOutput,
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
) -> Cause {
    let output = excerpt(&captured.last);
    if !output.is_empty() {
        cause = cause.with_note(Note::Output(output.clone()));
    }

    let user = match input {
        // The `on_event` command has no `user` key to suggest.
        CommandInput::Input(_) => None,
        _ => unprivileged(user),
    };
    match Sandbox::detect(user).hint(command, &output) {
        Some(hint) => cause.with_note(Note::Restriction(hint)),
        None => cause,
    }
}

/// Returns the name of the user that a check runs as, or `None` for root.
fn unprivileged(user: Option<&str>) -> Option<&str> {
    let default = if geteuid().is_root() {
        USER
    } else {
        "the agent's user"
    };

    match user.unwrap_or(default) {
        "root" | "0" => None,
        name => Some(name),
    }
}

fn start(
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
) -> Result<(Running, Receiver), String> {
    // The error of setpriv would quote the arguments, which may hold a password.
    if let Some(note) = unsplit_command(command) {
        return Err(note);
    }

    let launch = Launch {
        user,
        is_check: matches!(input, CommandInput::Nothing | CommandInput::Server(_)),
        is_unrestricted: scripts_are_unrestricted(),
    };
    let prefix = launch.prefix()?;

    let mut prepared = Command::new(&prefix[0]);
    // None of these options makes the standard library use fork.
    prepared
        .args(&prefix[1..])
        .args(command)
        .env_clear()
        .envs(command_environment(user, &command_path(None)));
    prepared
        .current_dir("/")
        .stdin(Stdio::null())
        .process_group(0);

    let (running, output) = spawn(prepared, input)
        .map_err(|error| format!("cannot start the command: {}", io_text(&error)))?;

    let score = if launch.is_unrestricted {
        NEUTRAL_OOM_SCORE
    } else {
        OOM_SCORE
    };
    // The command may already have exited.
    let _ = fs::write(format!("/proc/{}/oom_score_adj", running.child.id()), score);

    Ok((running, output))
}

/// Starts a prepared command, and returns it with the pipe that carries its stdout and stderr.
fn spawn(mut command: Command, input: CommandInput<'_>) -> io::Result<(Running, Receiver)> {
    input.pass_to(&mut command)?;

    let (reader, writer) = io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let output = Receiver::from_owned_fd(reader.into())?;

    set_cloexec_on_all_files();
    let child = command.spawn()?;
    // Closes our write ends of the pipe.
    drop(command);

    Ok((Running::new(child)?, output))
}

enum ProcessEvent {
    /// The number of bytes of output, which is 0 once the pipe is closed.
    Wrote(usize),
    Exited,
}

/// Reads the output until the command exits, even if other processes still hold the pipe open.
async fn read_until_exit(
    running: &Running,
    output: &mut Receiver,
    captured: &mut CapturedOutput,
) -> Result<(), Cause> {
    let mut is_open = true;
    let mut buffer = [0; 4096];
    loop {
        let event = tokio::select! {
            exited = running.pidfd.readable() => exited.map(|_| ProcessEvent::Exited),
            read = output.read(&mut buffer), if is_open => read.map(ProcessEvent::Wrote),
        };
        let length = match event {
            Ok(ProcessEvent::Wrote(length)) => length,
            Ok(ProcessEvent::Exited) => return Ok(()),
            Err(error) => return Err(error.into()),
        };

        is_open = length > 0;
        captured.add(&buffer[..length]);
        if captured.total > OUTPUT_KIB * 1024 {
            return Err(Cause::Command(CommandError::TooMuchOutput {
                limit_kib: OUTPUT_KIB,
            }));
        }
    }
}

impl Running {
    /// Starts watching the leader of a process group. The group is killed if that fails.
    fn new(mut child: Child) -> io::Result<Self> {
        let group = Pid::from_child(&child);
        let pidfd = pidfd_open(group, PidfdFlags::empty())
            .map_err(io::Error::from)
            .and_then(Watched::new);

        match pidfd {
            Ok(pidfd) => Ok(Running {
                child,
                group,
                pidfd,
                reaped: false,
            }),
            Err(error) => {
                let _ = kill_process_group(group, Signal::KILL);
                let _ = child.try_wait();
                Err(error)
            }
        }
    }

    /// Kills the process group, unless its leader has been reaped and the ID may have been reused.
    fn kill(&self) {
        if !self.reaped {
            let _ = kill_process_group(self.group, Signal::KILL);
        }
    }

    /// Reaps the command and returns its status if it has exited.
    fn try_reap(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten();
        self.reaped |= status.is_some();
        status
    }
}

/// Kills the command if it is still running, and reaps it once it has exited.
impl Drop for Running {
    fn drop(&mut self) {
        self.kill();
        if self.try_reap().is_some() {
            return;
        }

        let pidfd = self.pidfd.file().try_clone().and_then(Watched::new);
        if let (Ok(pidfd), Ok(runtime)) = (pidfd, Handle::try_current()) {
            let group = self.group;
            runtime.spawn(async move {
                let _ = pidfd.readable().await;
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
    log: Option<HookLog>,
    mask: ArgumentMask,
}

impl CapturedOutput {
    fn add(&mut self, bytes: &[u8]) {
        self.total += bytes.len();
        let room = MAX_EXCERPT_LEN - self.first.len();
        self.first.extend(bytes.iter().take(room));

        let masked = self.mask.apply(bytes);
        if let Some(log) = &mut self.log {
            log.add(&masked);
        }

        self.last.extend(masked);
        let excess = self.last.len().saturating_sub(MAX_EXCERPT_LEN);
        self.last.drain(..excess);
    }

    /// Drains the data that is already in the pipe, without waiting for processes that are still
    /// running. Returns whether all of them have closed it.
    fn drain_pipe(&mut self, output: &Receiver) -> bool {
        let mut buffer = [0; 4096];
        while self.total <= OUTPUT_KIB * 1024 {
            // `try_read` would find nothing unless the runtime has already seen that the pipe is
            // readable.
            match nix::unistd::read(output, &mut buffer) {
                Ok(0) => return true,
                Ok(length) => self.add(&buffer[..length]),
                Err(_) => break,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_start_and_end_of_output() {
        let mut captured = CapturedOutput::default();
        for _ in 0..1000 {
            captured.add(b"some words and ");
        }
        captured.add(b"the end");
        assert_eq!(
            (captured.last.len(), captured.total),
            (MAX_EXCERPT_LEN, 15_007)
        );
        assert!(captured.last.ends_with(b"and the end"));
        assert!(
            captured.first.len() == MAX_EXCERPT_LEN
                && captured.first.starts_with(b"some words and some")
        );
    }
}
