//! An operator's requests to an agent: commands, here or by way of another host; a reload; a restart.

use std::time::Duration;

use onemac_config::Definition;
use onemac_core::node::Input;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::{Agent, Output};
use crate::commands::pending::{PATIENCE, Pending, RETRY};
use crate::commands::{self, AdminCommand, Effect};
use crate::definitions::{RUN_RELOAD, Read};
use crate::refusal::{Refusal, Said};

/// Time after a standstill in which an agent reads all messages that waited.
const WAKING: Duration = Duration::from_millis(200);

/// Sender of a command, who waits for the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asker {
    /// This host's operator, by the number that [`Agent::command`] has returned. An unknown number is the agent's own.
    Operator(u64),
    /// Another host, and its number of the command.
    Host(String, u64),
}

/// State of the commands.
pub(super) struct Requests {
    /// Number of the last command; each run of an agent begins with another one.
    last: u64,
    pending: Pending<AdminCommand>,
    /// Number of the commands that bring the applied definition to hosts that were away, and time of the next ones.
    updates: (u64, Time),
    /// Time of the last step.
    stepped: Time,
    /// Time before which an incoming command may have waited for longer than its operator.
    awake: Time,
    /// Whether a supervisor ends this agent in the end, whatever the operator says.
    is_stopped: bool,
}

impl Requests {
    pub(super) fn new(now: Time, run: u64) -> Self {
        Requests {
            last: run,
            pending: Pending::new(),
            updates: (run, now),
            stepped: now,
            awake: Time::default(),
            is_stopped: false,
        }
    }

    /// Notes a step. Returns whether all messages have been read that waited while this agent stood still.
    pub(super) fn is_awake(&mut self, now: Time) -> bool {
        if now.since(std::mem::replace(&mut self.stepped, now)) >= PATIENCE {
            self.awake = now + WAKING;
        }
        now >= self.awake
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.pending.due()
    }
}

impl Agent {
    /// Takes an operator's command for this host, or the named one. Returns the number of its [`Output::Answer`].
    pub fn command(&mut self, now: Time, host: Option<&str>, command: AdminCommand) -> u64 {
        self.requests.last = self.requests.last.wrapping_add(1);
        let id = self.requests.last;
        match commands::target(&self.definitions, &self.node, host, &command) {
            Err(why) => self.answer(Asker::Operator(id), Err(why)),
            Ok(host) if host == self.definitions.me.name => self.carry_out(now, Asker::Operator(id), command),
            Ok(host) => self.requests.pending.add(now, id, host, command),
        }
        id
    }

    /// Takes a command that another host passes on. Returns false if its operator may have given up: if not, it comes again.
    pub fn take_command(&mut self, now: Time, from: String, id: u64, command: AdminCommand) -> bool {
        let is_awaited = self.requests.is_awake(now);
        if is_awaited {
            self.carry_out(now, Asker::Host(from, id), command);
        }
        is_awaited
    }

    /// Takes another host's answer to a command.
    pub fn take_reply(&mut self, from: &str, id: u64, result: Result<String, String>) {
        if id == self.requests.updates.0 && self.definitions.kept.applied.away.remove(from) {
            self.outputs.push_back(Output::Kept);
        } else if !self.requests.pending.replied(id) {
            return;
        }
        self.answer(Asker::Operator(id), result.map_err(Refusal::Failed));
    }

    /// Sends the applied definition to the hosts that have come back without it.
    fn update_returned(&mut self, now: Time) {
        self.requests.updates.1 = now + RETRY;
        let away = self.definitions.kept.applied.away.len();
        for host in self.definitions.returned(&self.node) {
            // The cluster runs by it already.
            let command =
                AdminCommand::Apply { definition: self.definitions.kept.applied.text.clone(), force: true };
            self.outputs.push_back(Output::Command(host, self.requests.updates.0, command));
        }
        if self.definitions.kept.applied.away.len() < away {
            self.outputs.push_back(Output::Kept);
        }
    }

    fn carry_out(&mut self, now: Time, asker: Asker, command: AdminCommand) {
        let is_own = matches!(asker, Asker::Operator(_));
        let said: Said = match commands::carry_out(&mut self.definitions, &self.node, now, command, is_own) {
            Err(why) => Err(Refusal::Failed(why)),
            Ok(Effect::Edit(edit)) => return self.outputs.extend([Output::Kept, Output::Edit(asker, edit)]),
            Ok(Effect::Core(input, mut said)) => {
                if self.requests.is_stopped && matches!(input, Input::Resume { .. }) {
                    // A stop cannot be revoked. A start queued behind it follows at once when this agent ends.
                    said += "; systemd will still stop this agent when its stop timeout expires, so run `systemctl start \
                         onemac` now to have it started again immediately";
                }
                self.handle(now, input);
                Ok(said)
            }
        };
        self.answer(asker, said);
    }

    /// Answers a command after all that it has caused.
    pub fn answer(&mut self, asker: Asker, said: Said) {
        self.outputs.push_back(Output::Answer(asker, said));
    }

    /// Sends the commands that are due.
    pub(super) fn send_commands(&mut self, now: Time) {
        if now >= self.requests.updates.1 {
            self.update_returned(now);
        }
        while let Some((id, host, command)) = self.requests.pending.next(now) {
            self.outputs.push_back(match command {
                Some(command) => Output::Command(host, id, command),
                None => {
                    let why = format!(
                        "{host} did not respond; check `onemac status` to see whether the command took effect"
                    );
                    Output::Answer(Asker::Operator(id), Err(Refusal::Failed(why)))
                }
            });
        }
    }

    /// Begins to leave. `by_supervisor` if one has asked for it, and kills this agent after a time.
    pub fn leave(&mut self, now: Time, by_supervisor: bool) {
        self.requests.is_stopped |= by_supervisor;
        self.handle(now, Input::Leave);
    }

    /// Takes the contents of the definition's file, which [`crate::definitions::Definitions::admit`] has admitted. Returns a sentence
    /// for the operator.
    pub fn reload(&mut self, now: Time, definition: Definition) -> String {
        let before = self.definition();
        let (input, costs) = match self.definitions.read(&self.node, definition) {
            Read::Stage(input, costs) => (input, costs),
            Read::OwnKeys(keys) => {
                self.outputs.push_back(Output::InForce(None));
                return format!(
                    "the new configuration is active; only {keys} has changed, which affects only this host"
                );
            }
        };
        self.handle(now, input);
        let waits =
            |when: &str| format!("the new configuration is loaded and will become active when {when}{costs}");
        match self.staged() {
            None if self.definition() == before => format!("the configuration has not changed{costs}"),
            None => format!("the new configuration is active{costs}"),
            Some((_, hosts)) if hosts.is_empty() => waits("this host has joined the cluster"),
            Some((_, hosts)) => {
                let hosts = hosts.into_iter().collect::<Vec<_>>().join(", ");
                format!("{}{RUN_RELOAD}{hosts}", waits("all running hosts have loaded it"))
            }
        }
    }

    /// Fails if another agent could not continue this incarnation by the file. The new program itself refuses an unreadable one.
    pub fn ensure_restartable(&self, now: Time, file: Option<Definition>) -> Result<(), Refusal> {
        if self.lease_until.is_none_or(|until| until <= now) {
            let why = "this host is not serving, so it cannot restart in place; use `systemctl restart onemac`, which \
                 will not affect any clients";
            return Err(Refusal::Failed(why.into()));
        }
        self.definitions.ensure_member().map_err(Refusal::Failed)?;
        if self.state() == HostState::Leaving {
            let why = "this host is leaving the cluster and its agent is about to exit; run `onemac resume` first to keep it";
            return Err(Refusal::Failed(why.into()));
        }
        file.map_or(Ok(()), |file| self.definitions.ensure_in_force(&self.node, file))
    }
}
