//! Faults in this host's agent and director, and their messages.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use onemac_config::Role;

use super::codes::{Code, config, host, network, service};
use super::text::Text;
use crate::config::root_commands::RefusedCommand;
use crate::util::container::Environment;

/// A fault that a subsystem of this agent reports through [`crate::observe::warnings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalFault {
    HeartbeatSocketFailed {
        interface: String,
        error: String,
    },
    HeartbeatNotSent {
        interface: String,
        error: String,
    },
    ProbeSocketFailed {
        address: SocketAddr,
        error: String,
    },
    SecretReused,
    ReloadRefused,
    ScriptRefused(RefusedCommand),
    StalledByUpdate,
    RunDirectorySlow {
        took: Duration,
    },
    CheckpointNotSaved {
        file: PathBuf,
        error: String,
    },
    CheckpointStale {
        file: PathBuf,
        error: String,
        removal_error: String,
    },
    OverridesNotSaved {
        error: String,
    },
    RecordNotSaved {
        subject: &'static str,
        file: PathBuf,
        error: String,
    },
    RecordingStopped {
        file: PathBuf,
        cause: RecordingFailure,
    },
    MemoryNotLocked {
        error: String,
        environment: Environment,
    },
    ThreadRestarted {
        thread: String,
    },
    TaskFailed {
        thread: String,
    },
    LogBlocked,
    LogLinesDropped {
        count: u64,
    },
    EventHookFailed {
        error: String,
        undelivered: u64,
    },
    RoleHookFailed {
        service: String,
        role: Role,
        program: String,
        error: String,
        /// Whether the hook has `kill: false`, and has merely been running for too long.
        is_overdue: bool,
    },
    MetricsUnavailable {
        error: String,
    },
    IpvsUpdateFailed {
        error: String,
    },
    IpvsTimeoutsNotSet {
        error: String,
    },
    IpvsSyncFailed {
        error: String,
    },
    ConnectionTableFull,
    ReplicationFull,
    SnatPortsExhausted {
        server: String,
        ports: u64,
    },
}

/// The reason why a recording has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordingFailure {
    SlowDisk,
    WriterExited,
    Io(String),
}

impl LocalFault {
    pub(super) fn code(&self) -> &'static Code {
        match self {
            Self::HeartbeatSocketFailed { .. } | Self::HeartbeatNotSent { .. } => {
                &network::BACKUP_HEARTBEAT_FAILED
            }
            Self::ProbeSocketFailed { .. } => &host::PROBE_PORT_IN_USE,
            Self::SecretReused => &config::SECRET_REUSED,
            Self::ReloadRefused => &config::RELOAD_REFUSED,
            Self::ScriptRefused(_) => &config::SCRIPT_REFUSED,
            Self::StalledByUpdate => &config::SLOW_RULESET_UPDATE,
            Self::RunDirectorySlow { .. } => &host::RUN_DIRECTORY_SLOW,
            Self::CheckpointNotSaved { .. }
            | Self::CheckpointStale { .. }
            | Self::OverridesNotSaved { .. } => &host::STATE_NOT_SAVED,
            Self::RecordNotSaved { .. } => &host::RECORD_NOT_SAVED,
            Self::RecordingStopped { .. } => &host::RECORDING_STOPPED,
            Self::MemoryNotLocked { .. } => &host::MEMORY_NOT_LOCKED,
            Self::ThreadRestarted { .. } => &host::THREAD_RESTARTED,
            Self::TaskFailed { .. } => &host::TASK_FAILED,
            Self::LogBlocked | Self::LogLinesDropped { .. } => &host::LOG_LINES_DROPPED,
            Self::EventHookFailed { .. } => &host::EVENT_HOOK_FAILED,
            Self::RoleHookFailed { .. } => &service::ROLE_HOOK_FAILED,
            Self::MetricsUnavailable { .. } => &host::METRICS_UNAVAILABLE,
            Self::IpvsUpdateFailed { .. } => &service::IPVS_UPDATE_FAILED,
            Self::IpvsTimeoutsNotSet { .. } => &service::IPVS_TIMEOUTS_NOT_SET,
            Self::IpvsSyncFailed { .. } => &service::IPVS_SYNC_FAILED,
            Self::ConnectionTableFull => &service::CONNECTION_TABLE_FULL,
            Self::ReplicationFull => &service::REPLICATION_FULL,
            Self::SnatPortsExhausted { .. } => &service::SNAT_PORTS_EXHAUSTED,
        }
    }

    pub fn text(&self) -> Text {
        match self {
            Self::HeartbeatSocketFailed { interface, error } => Text::new(
                format!("cannot open the layer 2 heartbeat socket on {interface}: {error}"),
                "the agent retries every second; until then heartbeats travel only by gossip",
            ),
            Self::HeartbeatNotSent { interface, error } => Text::new(
                format!("cannot send layer 2 heartbeats on {interface}: {error}"),
                "check `ip link` (the MTU must be at least 1280); until then this host's \
                 heartbeats travel only by gossip",
            ),
            Self::ProbeSocketFailed { address, error } => Text::new(
                format!("cannot listen for delivery probes on {address}: {error}"),
                "stop the program that uses this UDP port on the VIP, or choose another gossip \
                 port; until then this host cannot tell whether VIP traffic reaches it",
            ),
            Self::SecretReused => Text::new(
                "another cluster on this segment uses the same secret; this host ignores its \
                 messages",
                "give that cluster its own secret with `onemac keygen`",
            ),
            Self::ReloadRefused => Text::new(
                "the agent has restarted with its previous configuration, because it refused to \
                 reload the changed config file",
                "run `onemac reload` to see why; fix that or undo the edit, and reload again",
            ),

            Self::StalledByUpdate => Text::new(
                "the agent's own nftables update has stalled it: this kernel is probably too slow \
                 with so many services, ports and slices, and every move of slices can cost the lease",
                "use fewer services, separate ports or `slices`, a longer `timing.lease`, or a \
                 newer kernel; `onemac explain slow-ruleset-update` has the details",
            ),
            Self::RunDirectorySlow { took } => Text::new(
                format!(
                    "a write to the run directory took {} ms; if one takes longer than the lease, \
                     this host loses its slices",
                    took.as_millis()
                ),
                "put the run directory on a tmpfs such as /run (see --run-dir)",
            ),
            Self::CheckpointNotSaved { file, error } => Text::new(
                format!(
                    "cannot write the checkpoint {}: {error}; if the agent stops or crashes, it \
                     may be unable to start again",
                    file.display()
                ),
                format!(
                    "free space in {} before you restart the agent; it should be on a tmpfs such \
                     as /run (see --run-dir)",
                    directory(file)
                ),
            ),
            Self::CheckpointStale {
                file,
                error,
                removal_error,
            } => Text::new(
                format!(
                    "cannot write the checkpoint {}: {error}; the existing checkpoint is out of \
                     date and cannot be removed: {removal_error}",
                    file.display()
                ),
                format!(
                    "make {} writable, and remove {} before you start an agent",
                    directory(file),
                    file.display()
                ),
            ),
            Self::OverridesNotSaved { error } => Text::new(
                format!(
                    "cannot save this host's drain and weight settings, so they will be lost when \
                     the agent restarts: {error}"
                ),
                "free space in the run directory, then repeat the command",
            ),
            Self::RecordNotSaved {
                subject,
                file,
                error,
            } => Text::new(
                format!(
                    "cannot write {}: {error}; a reboot would undo the latest change to {subject}",
                    file.display()
                ),
                format!(
                    "make {} writable and free space there before this host reboots",
                    directory(file)
                ),
            ),
            Self::RecordingStopped { file, cause } => {
                let cause = match cause {
                    RecordingFailure::SlowDisk => "the disk is too slow",
                    RecordingFailure::WriterExited => "the writer thread exited",
                    RecordingFailure::Io(error) => error,
                };
                Text::new(
                    format!("recording to {} has stopped: {cause}", file.display()),
                    "start the agent with a --record file on a faster disk, or one with more free \
                     space",
                )
            }

            Self::MemoryNotLocked { error, environment } => Text::new(
                format!(
                    "the agent's memory is not locked ({error}), so under memory pressure it may \
                     stall and lose its lease"
                ),
                environment.memory_lock_advice(),
            ),
            Self::ThreadRestarted { thread } => Text::new(
                format!("the agent's thread `{thread}` crashed, and restarts automatically"),
                "this is a bug, so please report it with the output of `onemac report`",
            ),
            Self::TaskFailed { thread } => Text::new(
                format!("a task in the agent's thread `{thread}` crashed, and may have stopped"),
                "run `onemac restart`; this is a bug, so please report it with the output of \
                 `onemac report`",
            ),
            Self::LogBlocked => Text::new(
                "the agent is dropping log lines because the log destination is blocked or closed",
                "check the journal (`systemctl status systemd-journald`), or the program or disk \
                 that receives the log",
            ),
            Self::LogLinesDropped { count } => Text::new(
                format!("{count} log lines were dropped; logging has resumed"),
                "check why the log destination (the journal, a pipe or a file) was blocked",
            ),

            Self::ScriptRefused(command) => Text::new(command.description(), &command.advice),
            Self::EventHookFailed { error, undelivered } => Text::new(
                format!(
                    "the `on_event` command is failing: {error}; {undelivered} events have not \
                     been delivered"
                ),
                "test the command by hand, with a line from `onemac events --json` on its \
                 standard input",
            ),
            Self::RoleHookFailed {
                service,
                role,
                program,
                error,
                ..
            } => Text::new(
                format!("the `{role}` hook of service {service} failed: {program}: {error}"),
                "fix the cause, then run `onemac restart` to run the hook again",
            ),
            Self::MetricsUnavailable { error } => Text::new(
                format!("metrics and the status page are unavailable: {error}"),
                "check `metrics.listen` in the configuration, and use `ss -ltnp` to see whether \
                 the port is taken; the agent retries every five seconds",
            ),

            Self::IpvsUpdateFailed { error } => Text::new(
                format!(
                    "cannot update the IPVS table, so connections may not reach the right real \
                     servers: {error}"
                ),
                "inspect the table with `ipvsadm -Ln`; the agent keeps retrying",
            ),
            Self::IpvsTimeoutsNotSet { error } => Text::new(
                format!("cannot apply `ipvs_timeouts`: {error}"),
                "remove those virtual services, or remove `ipvs_timeouts` from the configuration",
            ),
            Self::IpvsSyncFailed { error } => Text::new(
                format!(
                    "connections are not being synchronised to the other directors, and will \
                     break if this host fails: {error}"
                ),
                "check the `sync` section of the configuration; the agent keeps retrying",
            ),
            Self::ReplicationFull => Text::new(
                "too many connections and persistent clients predate a change of the real servers \
                 to share them all; some would break if they moved to another director",
                "do not drain or stop a director until this warning clears",
            ),
            Self::SnatPortsExhausted { server, ports } => Text::new(
                format!(
                    "`snat` is using most of its {ports} source ports for real server {server}; \
                     new flows are dropped when none is free"
                ),
                "use `method: direct` or `gateway` instead, add real servers, or lower the sysctl \
                 net.netfilter.nf_conntrack_udp_timeout (for TCP, \
                 net.netfilter.nf_conntrack_tcp_timeout_time_wait)",
            ),
            Self::ConnectionTableFull => Text::new(
                "this director's connection table is nearly full; connections that do not fit can \
                 break when real servers or weights change",
                "add a director, or add memory to this host (the table is sized from the memory \
                 size at the first start after a boot)",
            ),
        }
    }
}

fn directory(file: &Path) -> std::path::Display<'_> {
    file.parent().unwrap_or(file).display()
}
