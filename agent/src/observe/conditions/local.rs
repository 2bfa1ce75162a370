//! Faults in this host's agent and director, and their messages.

use std::net::IpAddr;

use onemac_config::Role;

use super::codes::{Code, host, network, service};
use super::text::Text;

/// A fault that a subsystem of this agent reports through [`crate::observe::warnings`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalFault {
    GossipAddressMissing { address: IpAddr },
    MemoryNotLocked { error: String },
    LogBlocked,
    LogLinesDropped { count: u64 },
    EventHookFailed { error: String, undelivered: u64 },
    RoleHookFailed { service: String, role: Role, command: String, error: String },
    MetricsUnavailable { error: String },
    IpvsUpdateFailed { error: String },
    IpvsTimeoutsNotSet { error: String },
    IpvsSyncFailed { error: String },
    ConnectionTableFull,
}

impl LocalFault {
    pub fn code(&self) -> &'static Code {
        match self {
            Self::GossipAddressMissing { .. } => &network::GOSSIP_ADDRESS_MISSING,
            Self::MemoryNotLocked { .. } => &host::MEMORY_NOT_LOCKED,
            Self::LogBlocked | Self::LogLinesDropped { .. } => &host::LOG_LINES_DROPPED,
            Self::EventHookFailed { .. } => &host::EVENT_HOOK_FAILED,
            Self::RoleHookFailed { .. } => &service::ROLE_HOOK_FAILED,
            Self::MetricsUnavailable { .. } => &host::METRICS_UNAVAILABLE,
            Self::IpvsUpdateFailed { .. } => &service::IPVS_UPDATE_FAILED,
            Self::IpvsTimeoutsNotSet { .. } => &service::IPVS_TIMEOUTS_NOT_SET,
            Self::IpvsSyncFailed { .. } => &service::IPVS_SYNC_FAILED,
            Self::ConnectionTableFull => &service::CONNECTION_TABLE_FULL,
        }
    }

    pub(super) fn text(&self) -> Text {
        match self {
            Self::GossipAddressMissing { address } => Text::new(
                format!(
                    "this host no longer has its gossip address {address}, which the other hosts use to reach it"
                ),
                "restore the address and make it permanent (a static address or a DHCP reservation); do not restart \
                 the agent until then, because it cannot start without it",
            ),
            Self::MemoryNotLocked { error } => Text::new(
                format!(
                    "the agent's memory is not locked ({error}), so under memory pressure it may stall and lose its lease"
                ),
                crate::util::container::Environment::detect().memory_lock_advice(),
            ),
            Self::LogBlocked => Text::new(
                "the agent is dropping log lines because the log destination is blocked or closed",
                "check the journal (`systemctl status systemd-journald`), or the program or disk that receives the log",
            ),
            Self::LogLinesDropped { count } => Text::new(
                format!("{count} log lines were dropped; logging has resumed"),
                "check why the log destination (the journal, a pipe or a file) was blocked",
            ),
            Self::EventHookFailed { error, undelivered } => Text::new(
                format!(
                    "the `on_event` command is failing: {error}; {undelivered} events have not been delivered"
                ),
                "test the command by hand, with a line from `onemac events --json` on its standard input",
            ),
            Self::RoleHookFailed { service, role, command, error } => Text::new(
                format!("the `{role}` hook of service {service} failed: {command}: {error}"),
                "fix the cause, then run `onemac restart` to run the hook again",
            ),
            Self::MetricsUnavailable { error } => Text::new(
                format!("metrics and the status page are unavailable: {error}"),
                "check `metrics.listen` in the configuration, and use `ss -ltnp` to see whether the port is taken; \
                 the agent retries every five seconds",
            ),
            Self::IpvsUpdateFailed { error } => Text::new(
                format!(
                    "cannot update the IPVS table, so connections may not reach the right real servers: {error}"
                ),
                "inspect the table with `ipvsadm -Ln`; the agent keeps retrying",
            ),
            Self::IpvsTimeoutsNotSet { error } => Text::new(
                format!("cannot apply `ipvs_timeouts`: {error}"),
                "remove those virtual services, or remove `ipvs_timeouts` from the configuration",
            ),
            Self::IpvsSyncFailed { error } => Text::new(
                format!(
                    "connections are not being synchronised to the other directors, and will break if this host \
                     fails: {error}"
                ),
                "check the `sync` section of the configuration; the agent keeps retrying",
            ),
            Self::ConnectionTableFull => Text::new(
                "this director's connection table is nearly full; connections that do not fit can break when real \
                 servers or weights change",
                "add a director, or add memory to this host (the table is sized from the memory size at the first \
                 start after a boot)",
            ),
        }
    }
}
