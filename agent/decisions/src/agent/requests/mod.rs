//! Handles operator requests: commands that arrive locally or through another host, reloads and
//! restarts.

mod stop;

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::Input;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::commands::pending::{COMMAND_TIMEOUT, Pending, RETRY_INTERVAL};
use crate::commands::{self, AdminCommand, Effect};
use crate::configs::{Contention, LoadOutcome, RUN_RELOAD};
use crate::operator::PersistentDrain;
use crate::refusal::{CommandResult, Refusal};

/// Time allowed after a stall for the agent to read all queued messages.
const STALL_CATCH_UP: Duration = Duration::from_millis(200);

/// The sender of a command, which is waiting for the reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requester {
    /// The local operator, identified by the ID that [`Agent::submit_command`] returned. An unknown
    /// ID belongs to a command that the agent issued itself.
    Operator(u64),
    /// Another host, with the ID that it assigned to the command.
    Host(String, u64),
}

/// State of the commands in progress.
pub(super) struct Requests {
    /// ID of the last command. Each agent run starts from a different value.
    last_id: u64,
    pending: Pending<AdminCommand>,
    /// The command ID used to send the applied config to hosts that were offline.
    update_id: u64,
    /// Time of the next attempt to send it.
    next_update: Time,
    last_step: Time,
    /// Until this time, an incoming command may have been queued for longer than its operator was
    /// willing to wait.
    caught_up_at: Time,
    /// Whether a supervisor will eventually terminate this agent, regardless of operator commands.
    is_stopped: bool,
    /// When a stop gives up waiting for open connections.
    stop_deadline: Option<Time>,
    /// The slices, each with its service, whose connections the stop has given up.
    abandoned: BTreeSet<(String, u32)>,
    pub(super) persistent_drain: PersistentDrain,
}

impl Requests {
    pub(super) fn new(now: Time, run: u64) -> Self {
        Requests {
            last_id: run,
            pending: Pending::new(),
            update_id: run,
            next_update: now,
            last_step: now,
            caught_up_at: Time::default(),
            is_stopped: false,
            stop_deadline: None,
            abandoned: BTreeSet::new(),
            persistent_drain: PersistentDrain::default(),
        }
    }

    /// Records a step. Returns whether all messages that were queued while this agent was stalled
    /// have been read.
    pub(super) fn record_step(&mut self, now: Time) -> bool {
        if now.since(self.last_step) >= COMMAND_TIMEOUT {
            self.caught_up_at = now + STALL_CATCH_UP;
        }
        self.last_step = now;

        now >= self.caught_up_at
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.pending.due()
    }
}

impl Agent {
    /// Submits an operator command for the named host, or for this host if `host` is `None`.
    /// Returns the ID that its [`Output::Reply`] will carry.
    pub fn submit_command(&mut self, now: Time, host: Option<&str>, command: AdminCommand) -> u64 {
        self.requests.last_id = self.requests.last_id.wrapping_add(1);
        let id = self.requests.last_id;

        match commands::target(&self.configs, &self.node, host, &command) {
            Err(why) => self.reply(Requester::Operator(id), Err(why)),
            Ok(host) if host == self.configs.me.name => {
                self.execute(now, Requester::Operator(id), command);
            }
            Ok(host) => self.requests.pending.add(now, id, host, command),
        }
        id
    }

    /// Handles a command forwarded by another host.
    ///
    /// Returns false and ignores the command if its operator may have timed out. If the operator is
    /// still waiting, the command will be resent.
    pub fn handle_forwarded_command(
        &mut self,
        now: Time,
        from: String,
        id: u64,
        command: AdminCommand,
    ) -> bool {
        let is_awaited = self.requests.record_step(now);
        if is_awaited {
            self.execute(now, Requester::Host(from, id), command);
        }
        is_awaited
    }

    /// Handles another host's reply to a command.
    pub fn handle_reply(&mut self, from: &str, id: u64, result: Result<String, String>) {
        // A returning host may still be locked by a command that lost contact with it. Keep trying.
        if id == self.requests.update_id
            && let Err(why) = &result
            && Contention::from_reply(why).is_some()
        {
            return;
        }

        if id == self.requests.update_id && self.configs.saved.applied.offline.remove(from) {
            self.outputs.push_back(Output::SavedStateChanged);
        } else if !self.requests.pending.complete(id) {
            return;
        }
        self.reply(Requester::Operator(id), result.map_err(Refusal::Failed));
    }

    /// Sends the applied config to hosts that have come back without it.
    fn update_returned_hosts(&mut self, now: Time) {
        self.requests.next_update = now + RETRY_INTERVAL;
        let offline_before = self.configs.saved.applied.offline.len();

        for host in self.configs.returned_hosts(&self.node) {
            // Force the config, because the cluster is already running with it.
            let command = AdminCommand::Apply {
                config: self.configs.saved.applied.text.clone(),
                force: true,
            };
            self.outputs
                .push_back(Output::Command(host, self.requests.update_id, command));
        }

        if self.configs.saved.applied.offline.len() < offline_before {
            self.outputs.push_back(Output::SavedStateChanged);
        }
    }

    fn execute(&mut self, now: Time, requester: Requester, command: AdminCommand) {
        let is_own = matches!(requester, Requester::Operator(_));
        let persists = matches!(command, AdminCommand::PersistentDrain { .. });

        match commands::execute(&mut self.configs, &self.node, now, command, is_own) {
            Err(why) => self.reply(requester, Err(Refusal::Failed(why))),
            Ok(Effect::Edit(edit)) => {
                self.outputs.push_back(Output::SavedStateChanged);
                self.outputs.push_back(Output::Edit(requester, edit));
            }
            Ok(Effect::LiftBar { service, reply }) => {
                let input = self.healths.lift_bar(&service);
                self.report_bars(now);
                self.handle(now, input);
                self.reply(requester, Ok(reply));
            }
            Ok(Effect::Core(input, mut message)) => {
                if self.requests.is_stopped && matches!(input, Input::Resume { .. }) {
                    // A stop cannot be cancelled, but a start that is queued behind it runs as
                    // soon as this agent exits.
                    message += "; systemd will still stop this agent when its stop timeout \
                                expires, so run `systemctl start onemac` now to have it \
                                started again immediately";
                }

                let drain = &mut self.requests.persistent_drain;
                match &input {
                    Input::Drain { service } if persists => {
                        drain.add(&self.configs, service.as_deref());
                    }
                    Input::Resume { service } => drain.remove(&self.configs, service.as_deref()),
                    _ => {}
                }

                self.handle(now, input);
                self.reply(requester, Ok(message));
            }
        }
    }

    /// Returns the drains that must outlast a reboot. The caller stores them before it sends a
    /// reply.
    pub fn persistent_drain(&self) -> &PersistentDrain {
        &self.requests.persistent_drain
    }

    /// Replaces the record of those drains without draining anything, for example because it could
    /// not be stored.
    pub fn set_persistent_drain(&mut self, drain: PersistentDrain) {
        self.requests.persistent_drain = drain;
    }

    /// Applies the drains that an earlier agent has stored.
    pub(super) fn restore_persistent_drain(&mut self, now: Time, mut drain: PersistentDrain) {
        drain.remove_foreign(&self.configs);

        // Draining a service again would move it off a host that has become active since.
        let drained = self.as_member().drained;
        self.handle_all(now, drain.inputs(&self.configs, &drained));
        self.requests.persistent_drain = drain;
    }

    /// Queues the reply to a command, after all outputs that the command caused.
    pub fn reply(&mut self, requester: Requester, result: CommandResult) {
        self.outputs.push_back(Output::Reply(requester, result));
    }

    /// Sends the commands that are due, and ends a stop that has waited for long enough.
    pub(super) fn send_commands(&mut self, now: Time) {
        self.enforce_stop_timeout(now);
        if now >= self.requests.next_update {
            self.update_returned_hosts(now);
        }

        while let Some((id, host, command)) = self.requests.pending.next(now) {
            let output = match command {
                Some(command) => Output::Command(host, id, command),
                None => {
                    let why = format!(
                        "{host} did not respond; check `onemac status` to see whether the command \
                         took effect"
                    );
                    Output::Reply(Requester::Operator(id), Err(Refusal::Unconfirmed(why)))
                }
            };
            self.outputs.push_back(output);
        }
    }

    /// Loads a config file that [`crate::configs::Configs::admit`] has accepted. Returns a message
    /// for the operator.
    pub fn reload(&mut self, now: Time, config: ClusterConfig) -> String {
        let before = self.config();
        let (input, impact) = match self.configs.load(&self.node, config) {
            LoadOutcome::Stage(input, impact) => (input, impact),
            LoadOutcome::LocalKeysOnly(keys) => {
                self.outputs.push_back(Output::ConfigApplied(None));
                return format!(
                    "the new configuration is active; only {keys} has changed, which affects only \
                     this host"
                );
            }
        };
        self.handle(now, input);

        let active_when = "the new configuration is loaded and will become active when";
        match self.staged() {
            None if self.config() == before => format!("the configuration has not changed{impact}"),
            None => format!("the new configuration is active{impact}"),
            Some((_, hosts)) if hosts.is_empty() => {
                format!("{active_when} this host has joined the cluster{impact}")
            }
            Some((_, hosts)) => {
                let hosts = hosts.into_iter().collect::<Vec<_>>().join(", ");
                format!("{active_when} all running hosts have loaded it{impact}{RUN_RELOAD}{hosts}")
            }
        }
    }

    /// Returns an error if a new agent could not resume this incarnation with the given config
    /// file. An unreadable file is rejected by the new binary itself.
    pub fn ensure_restartable(
        &self,
        now: Time,
        file: Option<ClusterConfig>,
    ) -> Result<(), Refusal> {
        if self.lease_until.is_none_or(|until| until <= now) {
            let why = "this host is not serving, so it cannot restart in place; use `systemctl \
                       restart onemac`, which will not affect any clients";
            return Err(Refusal::Failed(why.into()));
        }

        self.configs.ensure_member().map_err(Refusal::Failed)?;
        if self.state() == HostState::Leaving {
            let why = "this host is leaving the cluster and its agent is about to exit; run \
                       `onemac resume` first to keep it";
            return Err(Refusal::Failed(why.into()));
        }

        file.map_or(Ok(()), |file| self.configs.ensure_active(&self.node, file))
    }
}
