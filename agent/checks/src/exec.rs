//! Runs a command as a health check or as a hook. It runs in its own process group, which is killed
//! on timeout.

use std::fs;
use std::io::{self, Seek, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use onemac_config::{Keyword, Role, RoleHook, program_name};
use onemac_import::scripts::without_env;
use onemac_linux::sys::set_cloexec_on_all_files;
use rustix::process::geteuid;
use tokio::net::unix::pipe::Receiver;

use crate::argument_mask::ArgumentMask;
use crate::deadline::Deadline;
use crate::failure::{Cause, CommandError, Failure, MAX_EXCERPT_LEN, Note, Step, excerpt, io_text};
use crate::hook_log::HookLog;
use crate::launch::{
    Launch, USER, command_environment, command_path, unsplit_command, without_group,
};
use crate::local_output::{self, Output, Source};
use crate::permissions::Examiner;
use crate::running::{KilledRuns, Running};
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
    earlier: EarlierRuns,
}

impl Hook {
    /// Creates a hook from the program's path and its arguments.
    #[must_use]
    pub fn new(command: Vec<String>) -> Self {
        Hook {
            command,
            earlier: EarlierRuns::default(),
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
            &mut self.earlier,
        )
        .await;
        result.map(drop).map_err(|failure| failure.to_string())
    }
}

/// Runs a role hook to completion, or kills it after its timeout. The service, the role and the
/// previous role are passed in environment variables.
///
/// # Errors
/// Returns a short message that explains why the command could not be run or how it failed.
pub async fn run_role_hook(
    hook: &RoleHook,
    service: &str,
    role: Role,
    previous: Option<Role>,
) -> Result<(), String> {
    let user = user_of(hook);
    let input = CommandInput::Role {
        service,
        role,
        previous,
    };
    let deadline = Deadline::start(hook.timeout);
    let mut earlier = EarlierRuns::default();

    let result = run(&hook.command, Some(&user), input, deadline, &mut earlier).await;
    result.map(drop).map_err(|failure| failure.to_string())
}

pub(crate) fn user_of(hook: &RoleHook) -> String {
    let own = || geteuid().as_raw().to_string();
    hook.user.clone().unwrap_or_else(own)
}

/// Input that is passed to a command in addition to its arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommandInput<'a> {
    Nothing,
    /// The server to check, passed in environment variables.
    Server(SocketAddr),
    /// Data on its standard input.
    Input(&'a [u8]),
    /// A change of this host's role in a service, passed in environment variables.
    Role {
        service: &'a str,
        role: Role,
        previous: Option<Role>,
    },
}

impl CommandInput<'_> {
    fn is_check(self) -> bool {
        matches!(self, Self::Nothing | Self::Server(_))
    }

    /// Returns the log for the output of a hook. Checks run too often for their output to be
    /// logged.
    fn log(self) -> Option<HookLog> {
        match self {
            Self::Nothing | Self::Server(_) => None,
            Self::Input(_) => Some(HookLog::new("`on_event` command".into())),
            Self::Role { service, role, .. } => {
                Some(HookLog::new(format!("`{role}` hook of service {service}")))
            }
        }
    }

    /// Returns `None` for a check, because only the runner knows its job.
    fn hook_source(self, command: &[String]) -> Option<Source> {
        match self {
            Self::Nothing | Self::Server(_) => None,
            Self::Input(_) => Some(Source::EventHook),
            Self::Role { service, .. } => Some(Source::RoleHook {
                service: service.into(),
                program: program_name(without_env(command).first()?).into(),
            }),
        }
    }

    fn pass_to(self, command: &mut Command) -> io::Result<()> {
        match self {
            Self::Nothing => {}
            Self::Server(server) => {
                command.env("SERVER_ADDRESS", server.ip().to_string());
                command.env("SERVER_PORT", server.port().to_string());
            }
            Self::Role {
                service,
                role,
                previous,
            } => {
                command.env("ONEMAC_SERVICE", service);
                command.env("ONEMAC_ROLE", role.to_string());
                command.env("ONEMAC_PREVIOUS_ROLE", previous.map_or("", Role::as_str));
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

/// What the earlier runs of a command have left unfinished. Keeping it prevents processes and
/// threads from piling up.
#[derive(Debug, Default)]
pub(crate) struct EarlierRuns {
    killed: KilledRuns,
    examiner: Examiner,
}

/// Runs a command and returns the start of its output if it succeeds.
pub(crate) async fn run(
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
    deadline: Deadline,
    earlier: &mut EarlierRuns,
) -> Result<Vec<u8>, Failure> {
    earlier.killed.reap();
    if earlier.killed.has_stuck_run() {
        return Err(Cause::Command(CommandError::Lingering).into());
    }

    let approval = earlier.examiner.approve(command, user);
    deadline.step(Step::Examination, approval).await??;

    let execution = Execution::start(command, user, input, Lifetime::Until(deadline))?;
    execution.finish(&mut earlier.killed).await
}

/// How long a command may run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lifetime {
    /// It is killed at the deadline, if it prints too much, or when the agent ends.
    Until(Deadline),
    Unlimited,
}

/// One run of a command.
pub(crate) struct Execution<'a> {
    command: &'a [String],
    user: Option<&'a str>,
    input: CommandInput<'a>,
    lifetime: Lifetime,
    running: Running,
    captured: CapturedOutput,
    spare_reader: Option<SpareReader>,
}

impl<'a> Execution<'a> {
    /// Starts a command that an [`Examiner`] has approved.
    pub(crate) fn start(
        command: &'a [String],
        user: Option<&'a str>,
        input: CommandInput<'a>,
        lifetime: Lifetime,
    ) -> Result<Self, Failure> {
        let mut running = launch(command, user, input).map_err(Cause::Setup)?;

        let is_unlimited = matches!(lifetime, Lifetime::Unlimited);
        running.is_lasting = is_unlimited;

        // Checks run too often to prepare for the agent's end every time.
        if !input.is_check() && !is_unlimited {
            running.end_with_agent();
        }
        let may_outlive_agent = is_unlimited || (!input.is_check() && scripts_are_unrestricted());
        let output = running.output.as_ref().filter(|_| may_outlive_agent);
        let spare_reader = output.map(SpareReader::start);

        Ok(Execution {
            command,
            user,
            input,
            lifetime,
            running,
            captured: CapturedOutput {
                log: input.log(),
                mask: ArgumentMask::new(command),
                ..CapturedOutput::default()
            },
            spare_reader,
        })
    }

    pub(crate) fn process_id(&self) -> u32 {
        self.running.group.as_raw_nonzero().get().unsigned_abs()
    }

    /// Waits for the command. Kills its process group afterwards, unless scripts are unrestricted
    /// and the command exited by itself.
    pub(crate) async fn finish(mut self, killed: &mut KilledRuns) -> Result<Vec<u8>, Failure> {
        let exited = self.wait().await;
        match (&exited, self.lifetime) {
            (Err(_), Lifetime::Until(_)) => self.running.terminate(),
            (Ok(()), _) if !scripts_are_unrestricted() => self.running.kill_leftovers(),
            // keepalived lets a script leave a process in the background, such as a server that it
            // has restarted.
            _ => self.running.release(),
        }
        self.read_remaining_output();

        let status = self.running.try_reap();
        let exit_code = status.filter(|_| exited.is_ok()).and_then(|it| it.code());
        let cause = match (exited, status) {
            (Ok(()), Some(status)) if status.success() => return Ok(self.captured.first),
            (Ok(()), Some(status)) => Cause::Command(CommandError::Exited(status)),
            (Ok(()), None) => Cause::Command(CommandError::UnknownStatus),
            (Err(cause), _) => cause,
        };
        if status.is_none() {
            killed.add(self.running);
        }

        let output = excerpt(&self.captured.last);
        let cause = explain_failure(cause, &output, self.command, self.user, self.input);
        let output = (!output.is_empty()).then(|| Output::new(output));
        let failure = Failure::of_command(cause, exit_code, output);

        if let Some(source) = self.input.hook_source(self.command) {
            local_output::keep(source, &failure);
        }
        Err(failure)
    }

    async fn wait(&mut self) -> Result<(), Cause> {
        let exit = async {
            match self.lifetime {
                Lifetime::Until(deadline) => {
                    let exit = read_until_exit(&self.running, &mut self.captured, OUTPUT_KIB);
                    deadline.step(Step::Exit, exit).await.flatten()
                }
                Lifetime::Unlimited => {
                    read_until_exit(&self.running, &mut self.captured, usize::MAX).await
                }
            }
        };

        // A role hook that runs `systemctl stop` could deadlock with systemd while the agent stops.
        let is_role_hook = matches!(self.input, CommandInput::Role { .. });
        tokio::select! {
            result = exit => result,
            never = stop_jobs::keep_unblocking(self.running.group), if is_role_hook => match never {},
        }
    }

    fn read_remaining_output(&mut self) {
        let Some(output) = self.running.output.take() else {
            return;
        };

        let is_closed = self.captured.drain_pipe(&output);
        if scripts_are_unrestricted() && !is_closed {
            // Background processes still hold the pipe. The spare reader takes over when it is
            // dropped.
            let spare_reader = self.spare_reader.take();
            let spare_reader = spare_reader.unwrap_or_else(|| SpareReader::start(&output));
            if let Some(log) = self.captured.log.take() {
                log.follow(output, spare_reader);
            }
        }
    }
}

/// Adds a reference to a command's output to a cause, and a hint if its restrictions may be the cause.
fn explain_failure(
    mut cause: Cause,
    output: &str,
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
) -> Cause {
    if !output.is_empty() {
        cause = cause.with_note(Note::HasOutput);
    }

    let user = match input {
        // The `on_event` command has no `user` key to suggest.
        CommandInput::Input(_) => None,
        _ => unprivileged(user),
    };
    match Sandbox::detect(user).note(command, output) {
        Some(note) => cause.with_note(note),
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

    match without_group(user.unwrap_or(default)) {
        "root" | "0" => None,
        name => Some(name),
    }
}

fn launch(
    command: &[String],
    user: Option<&str>,
    input: CommandInput<'_>,
) -> Result<Running, String> {
    // The error of setpriv would quote the arguments, which may hold a password.
    if let Some(note) = unsplit_command(command) {
        return Err(note);
    }

    let launch = Launch {
        user,
        is_check: input.is_check(),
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

    let running = spawn(prepared, input)
        .map_err(|error| format!("cannot start the command: {}", io_text(&error)))?;

    let score = if launch.is_unrestricted {
        NEUTRAL_OOM_SCORE
    } else {
        OOM_SCORE
    };
    // The command may already have exited.
    let process = running.group.as_raw_nonzero();
    let _ = fs::write(format!("/proc/{process}/oom_score_adj"), score);

    Ok(running)
}

/// Starts a prepared command, with one pipe for its stdout and stderr.
fn spawn(mut command: Command, input: CommandInput<'_>) -> io::Result<Running> {
    input.pass_to(&mut command)?;

    let (reader, writer) = io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let output = Receiver::from_owned_fd(reader.into())?;

    set_cloexec_on_all_files();
    let child = command.spawn()?;
    // Closes our write ends of the pipe.
    drop(command);

    Running::new(child, output)
}

/// Reads the output until the command exits, even if other processes still hold the pipe open.
async fn read_until_exit(
    running: &Running,
    captured: &mut CapturedOutput,
    limit_kib: usize,
) -> Result<(), Cause> {
    let read_output = async {
        if let Some(output) = &running.output {
            captured.read_to_end(output, limit_kib).await?;
        }
        std::future::pending().await
    };

    tokio::select! {
        exited = running.pidfd.readable() => exited.map(drop).map_err(Cause::from),
        failed = read_output => failed,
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
        self.total = self.total.saturating_add(bytes.len());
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

    async fn read_to_end(&mut self, output: &Receiver, limit_kib: usize) -> Result<(), Cause> {
        let mut buffer = [0; 4096];
        while self.total <= limit_kib.saturating_mul(1024) {
            // A command that never stops printing must not keep the other tasks from running.
            tokio::task::coop::consume_budget().await;
            output.readable().await?;

            match output.try_read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(length) => self.add(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Cause::Command(CommandError::TooMuchOutput { limit_kib }))
    }

    /// Drains the data that is already in the pipe, without waiting for processes that are still
    /// running. Returns whether all of them have closed it.
    fn drain_pipe(&mut self, output: &Receiver) -> bool {
        let mut buffer = [0; 4096];
        for _ in 0..OUTPUT_KIB * 1024 / buffer.len() {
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
