//! Restarts during which the kernel keeps serving, from validating the new binary to executing it
//! or exiting for systemd to start it.
//!
//! A restart has side effects at three moments. Just after a reload, it waits only up to 3 s for
//! first results. A service that the reload has added, and whose check has no result yet, then
//! counts as healthy until the check has failed `fall` times, as it also does after a crash. Within
//! about a heartbeat of adding ports, a restart can also run the `standby` and `active` hooks.
//!
//! During a drain, new sessions of a service with `track: sessions` wait for about 2 s in slices
//! that have sessions on another host.
//!
//! In the first half second of a peer's pause, the new agent resets that peer's connections at
//! once. With two hosts, the restart also waits until the peer has been silent for half a lease.
//! With a lease of 10 s or more, the command can then report that the agent is not responding,
//! although the agent still restarts.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::time::Time;
use tokio::task::JoinSet;

use crate::config::setup;
use crate::control;
use crate::control::messages::{VERSION, is_compatible_version};
use crate::control::server::ReplySender;
use crate::daemon::context::Context;
use crate::kernel::reset_guard;
use crate::util::error::{Failure, Result};
use crate::util::priority::without_realtime;

/// Maximum time that a restart waits for handovers to finish.
const SETTLE: Duration = Duration::from_secs(3);

/// Time allowed for validating the binary while systemd waits.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Who has requested a restart.
pub enum Initiator {
    /// `onemac restart`, which waits for a reply and can be refused.
    Operator(ReplySender),
    /// `systemctl restart`, which waits for the agent to exit.
    Systemd,
}

/// Result of validating the binary, and whose request it belongs to.
pub type CheckResult = (Result<()>, Initiator);

/// State of the restart in progress, if any.
#[derive(Default)]
pub struct Restart {
    /// Deadline for handovers to finish, and who has requested the restart.
    pub pending: Option<(Time, Initiator)>,
    /// Whether the lease was renewed in this loop iteration.
    pub renewed: bool,
    /// Binary validations in progress.
    pub checks: JoinSet<CheckResult>,
    /// When to hand the clients over after all, if systemd is waiting.
    systemd_deadline: Option<Time>,
}

impl Restart {
    /// Validates the binary on a separate thread.
    pub fn check(&mut self, context: &Context, initiator: Initiator) {
        let program = context.binary.clone();
        let file = context.file.clone();
        let active = context.config.clone();
        let gossip = context.host.gossip.ip();

        self.checks.spawn_blocking(move || {
            let result = ensure_local_address(gossip)
                .and_then(|()| validate_binary(&program, &file))
                .and_then(|()| ensure_accepts_active_config(&program, &file, &active));
            (result, initiator)
        });
    }

    /// Schedules the restart for when all handovers have finished.
    pub fn schedule(&mut self, now: Time, initiator: Initiator) {
        self.pending = Some((now + SETTLE, initiator));
    }

    /// Returns whether to restart at the end of this loop iteration. A restart only happens right
    /// after a lease renewal.
    pub fn is_due(&mut self, now: Time, settled: bool) -> bool {
        let was_renewed = std::mem::take(&mut self.renewed);
        let Some((deadline, _)) = self.pending else {
            return false;
        };
        was_renewed && (settled || now >= deadline)
    }

    /// Records that systemd is waiting for the agent to exit. The deadline leaves time for each
    /// step, of which the last is the lease renewal.
    pub fn begin_for_systemd(&mut self, now: Time, lease: Duration) {
        self.systemd_deadline = Some(now + VALIDATION_TIMEOUT + SETTLE + lease);
    }

    pub fn cancel_for_systemd(&mut self) {
        self.systemd_deadline = None;
    }

    pub fn is_systemd_waiting(&self) -> bool {
        self.systemd_deadline.is_some()
    }

    pub fn has_systemd_waited_too_long(&self, now: Time) -> bool {
        self.systemd_deadline
            .is_some_and(|deadline| now >= deadline)
    }
}

/// Replies to the operator with the reason why the restart was rejected.
pub fn refuse(reply_to: ReplySender, why: Failure) {
    let message = format!("{why}; the current agent keeps running");
    // Keep the exit code of a usage error.
    let failure = match why.code() {
        2 => Failure::usage(message),
        _ => Failure::failed(message),
    };
    let _ = reply_to.send(Err(failure));
}

/// Replaces this process with `program`. The host name is passed explicitly, because the machine's
/// hostname may have changed. Returns only on failure.
pub fn execute(program: &Path, host: &str) {
    let arguments = with_host_argument(std::env::args_os().skip(1).collect(), host);
    let mut command = Command::new(program);
    command.args(arguments);
    if let Some(socket) = reset_guard::socket_for_next_agent() {
        command.stdin(socket);
    }

    let error = command.exec();
    // The standard input has been replaced already.
    drop(reset_guard::take_socket_from_stdin());
    tracing::error!(
        "cannot execute {}: {error}; the current agent keeps running",
        program.display()
    );
}

/// Exits without touching the kernel, for the agent that systemd starts next to resume.
pub fn exit(run_dir: &Path) -> ! {
    control::remove_sockets(run_dir);
    std::process::exit(0)
}

/// Appends `--host` to the agent's arguments unless it is already present.
fn with_host_argument(mut arguments: Vec<OsString>, host: &str) -> Vec<OsString> {
    let has_host = arguments
        .iter()
        .any(|argument| argument == "--host" || argument.as_bytes().starts_with(b"--host="));
    if !has_host {
        arguments.extend(["--host".into(), host.into()]);
    }
    arguments
}

/// Returns an error if this machine no longer has its gossip address. The new agent would be unable
/// to bind to it and would exit.
pub fn ensure_local_address(gossip: IpAddr) -> Result<()> {
    onemac_linux::local_address::require(gossip).map_err(|_| {
        failed!(
            "this host no longer has its gossip address {gossip}, which the other hosts use to \
             reach it"
        )
    })
}

/// Validates a binary before a restart. A binary that cannot read the configuration would leave the
/// kernel unattended until the lease expires. A binary with a different protocol version could not
/// resume this incarnation, which would break its connections.
fn validate_binary(program: &Path, file: &Path) -> Result<()> {
    let name = program.display();

    let output = run(program, &["--version".as_ref()])?;
    let version = String::from_utf8_lossy(&output.stdout);
    if version.trim().is_empty() {
        return Err(failed!(
            "{name} failed to run ({}) and may be damaged; reinstall it and try again",
            output.status
        ));
    }
    if !is_compatible_version(&version) {
        return Err(failed!(
            "the new binary {name} ({}) is not compatible with protocol {VERSION}, so it cannot \
             be restarted in place. Run `systemctl restart onemac` instead, which hands this \
             host's clients over first; the new version starts serving once all hosts are upgraded",
            version.trim(),
        ));
    }

    let output = run(program, &["check".as_ref(), file.as_os_str()])?;
    if !output.status.success() {
        // Use the same exit code as `reload`.
        return Err(usage!(
            "the new binary {name} rejects the configuration {}: {}",
            file.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(())
}

/// If the file has changed, the next agent resumes with the active configuration. That may still
/// have a key which the new binary rejects, and which was removed from the file for that reason.
fn ensure_accepts_active_config(program: &Path, file: &Path, active: &ClusterConfig) -> Result<()> {
    if setup::load_config(file).is_ok_and(|config| config == *active) {
        return Ok(());
    }

    let output = without_realtime(|| check_text(program, &active.to_yaml()))
        .map_err(cannot!("run {}", program.display()))?;
    if output.status.success() {
        return Ok(());
    }

    Err(usage!(
        "the new binary {} rejects the active configuration, which differs from {}",
        program.display(),
        file.display()
    ))
}

fn check_text(program: &Path, text: &str) -> std::io::Result<Output> {
    let mut child = Command::new(program)
        .args(["check", "/dev/stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;

    if let Some(mut input) = child.stdin.take() {
        // A binary that exits without reading everything gives its verdict in the exit code.
        let _ = input.write_all(text.as_bytes());
    }
    child.wait_with_output()
}

fn run(program: &Path, arguments: &[&OsStr]) -> Result<Output> {
    let output = without_realtime(|| Command::new(program).args(arguments).output());
    output.map_err(cannot!("run {}", program.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_passes_host_argument() {
        let arguments = |text: &str| text.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (before, after) in [
            ("run --config a.yaml", "run --config a.yaml --host ns1"),
            (
                "run --host ns2 --config a.yaml",
                "run --host ns2 --config a.yaml",
            ),
            ("run --host=ns2", "run --host=ns2"),
        ] {
            assert_eq!(
                with_host_argument(arguments(before), "ns1"),
                arguments(after)
            );
        }
    }
}
