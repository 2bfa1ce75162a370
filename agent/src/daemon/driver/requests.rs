//! Handles requests from operators (through the control socket or another host) and from other
//! agents.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use onemac_core::compat::Capability;
use onemac_core::time::Time;
use onemac_decisions::agent::Requester;
use onemac_decisions::refusal::CommandResult;

use super::Driver;
use super::config_jobs::ConfigJobs;
use crate::control::messages::CommandRequest;
use crate::control::server::{ControlRequest, ReplySender};
use crate::daemon::leaving::quorum_loss_warning;
use crate::daemon::restart::{self, Restart};
use crate::daemon::status::Snapshot;
use crate::gossip::peer_message::PeerMessage;
use crate::gossip::sealed::Sealed;
use crate::util::clock;

/// Time allowed after a second termination signal for telling the other hosts that this one has
/// left.
const EXIT_GRACE: Duration = Duration::from_millis(500);

/// Operator requests that are waiting for a reply.
#[derive(Default)]
pub struct Requests {
    pub config: ConfigJobs,
    /// Reply channels of pending commands, keyed by the command ID that the agent assigned.
    commands: HashMap<u64, ReplySender>,
    pub restart: Restart,
    /// When to exit at the latest, after a second termination signal.
    pub exit_by: Option<Time>,
}

impl Driver {
    pub(super) fn handle_request(&mut self, control_request: ControlRequest) {
        match control_request {
            ControlRequest::Backend(request, answer) => {
                let result = self.real_servers.apply_command(&self.context, request);
                if result.is_ok() {
                    let (message, peers) = (
                        self.real_servers.changes_message(),
                        self.agent.configs.peers(),
                    );
                    peers
                        .values()
                        .for_each(|host| self.transports.send(host, &message));
                }
                drop(answer.send(result));
            }
            ControlRequest::Command(CommandRequest { host, command }, answer) => {
                let now = self.now();
                self.requests.commands.insert(
                    self.agent.submit_command(now, host.as_deref(), command),
                    answer,
                );
            }
            ControlRequest::Reload(force, answer) => self.reload(force, answer),
            ControlRequest::Restart(answer) => match self.can_restart() {
                Ok(()) => self.requests.restart.check(&self.context, answer),
                Err(why) => restart::refuse(answer, why),
            },
            ControlRequest::Status(to) => drop(to.send(self.snapshot().status())),
            ControlRequest::Config(to) => drop(to.send(self.agent.configs.active().to_yaml())),
            ControlRequest::Slices(to) => drop(to.send(self.snapshot().slices())),
            ControlRequest::Owner(client, port, service, to) => {
                drop(to.send(self.snapshot().owner(client, port, service)));
            }
        }
    }

    /// Sends the result of a command to whoever issued it, once any change to the persistent drain
    /// is on disk.
    pub(super) fn reply(&mut self, requester: Requester, result: CommandResult) {
        if let Some((requester, result)) = self.files.drain.hold(&self.agent, requester, result) {
            self.send_reply(requester, result);
        }
    }

    /// Stores any change to the persistent drain, and sends the replies that have waited for that.
    pub(super) fn store_persistent_drain(&mut self) {
        for (requester, result) in self.files.drain.poll(&mut self.agent) {
            self.send_reply(requester, result);
        }
    }

    fn send_reply(&mut self, requester: Requester, result: CommandResult) {
        match requester {
            Requester::Host(host, id) => {
                self.send_sealed(
                    &host,
                    &PeerMessage::Reply {
                        id,
                        result: result.map_err(|why| why.to_string()),
                    },
                );
            }
            Requester::Operator(id) => match (self.requests.commands.remove(&id), result) {
                (Some(answer), result) => drop(answer.send(result.map_err(Into::into))),
                (None, Ok(message)) => {
                    tracing::info!("a returning host received the current configuration: {message}")
                }
                (None, Err(why)) => {
                    tracing::warn!("a returning host rejected the current configuration: {why}")
                }
            },
        }
    }

    /// Sends a message that may contain a config. It is encrypted unless the host runs a release
    /// that cannot decrypt it. During a secret rotation the host may accept only one of our
    /// secrets, so one copy is sent per secret.
    pub(super) fn send_sealed(&self, host: &str, message: &PeerMessage) {
        if !self.agent.supports(host, Capability::SealedMessages) {
            return self.transports.send(host, message);
        }
        for sealed in self
            .context
            .secrets
            .frame_keys()
            .iter()
            .filter_map(|key| Sealed::new(message, key))
        {
            self.transports.send(host, &PeerMessage::Sealed(sealed));
        }
    }

    /// Starts a graceful shutdown in response to a signal.
    pub(super) fn leave(&mut self) {
        let now = self.now();
        self.housekeeping
            .systemd
            .stopping(now, self.context.config.timing.stop_timeout());
        if let Some(cost) = quorum_loss_warning(&self.agent.configs, &self.agent.status(now)) {
            tracing::warn!(
                "{}; to cancel the shutdown, run `onemac resume`; {}",
                cost.what,
                cost.advice
            );
        }
        self.agent
            .leave(now, self.housekeeping.systemd.is_present());
    }

    /// Handles a second termination signal. Returns `Break` if the agent must exit immediately.
    ///
    /// A host that only waits for its connections still leaves in order, so that the others do not
    /// report it as down.
    pub(super) fn stop_now(&mut self) -> ControlFlow<()> {
        if self
            .agent
            .own_claims()
            .values()
            .any(|slices| !slices.is_empty())
        {
            tracing::warn!(
                "received a second termination signal; exiting before another host has taken over"
            );
            return ControlFlow::Break(());
        }
        tracing::info!("received a second termination signal; exiting without waiting any longer");
        let now = self.now();
        self.agent.end_stop_wait(now);
        self.requests.exit_by.get_or_insert(now + EXIT_GRACE);
        ControlFlow::Continue(())
    }

    /// Sends all real server changes to the next host in the rotation.
    pub(super) fn sync_next_host(&mut self) {
        if let Some(host) = self
            .real_servers
            .next_peer(self.agent.configs.peers().into_values().collect())
        {
            self.transports
                .send(&host, &self.real_servers.changes_message());
        }
    }

    /// Sends pending unsolicited messages to the other directors.
    pub(super) fn notify_directors(&mut self) {
        for message in self.real_servers.take_messages() {
            let peers = self.agent.configs.peers().into_values();
            let directors =
                peers.filter(|host| self.agent.supports(host, Capability::RealServerMessages));
            directors.for_each(|host| self.transports.send(&host, &message));
        }
    }

    /// Handles any message from another host other than a report.
    pub(super) fn handle_peer_message(&mut self, from: String, message: PeerMessage) {
        let now = self.now();
        match message {
            PeerMessage::Command { id, command } => {
                let description = format!("operator command forwarded by {from}: {command}");
                match self.agent.handle_forwarded_command(now, from, id, command) {
                    true => tracing::info!("{description}"),
                    false => {
                        tracing::debug!(
                            "{description}; ignored, because it expired while this agent was \
                             stalled"
                        )
                    }
                }
            }
            PeerMessage::Reply { id, result } => self.agent.handle_reply(&from, id, result),
            PeerMessage::Sealed(sealed) => {
                if let Some(message) = self
                    .context
                    .secrets
                    .frame_keys()
                    .iter()
                    .find_map(|key| sealed.open(key))
                {
                    self.handle_peer_message(from, message);
                }
            }
            PeerMessage::PinnedConnections(pinned) => self.real_servers.record_pinned(pinned),
            PeerMessage::Shares(shares) => self.real_servers.record_shares(&from, shares),
            PeerMessage::RealServers(changes) => self.real_servers.merge_changes(&from, changes),
            PeerMessage::ListConnections { round, slices } => {
                if self
                    .connections
                    .lists
                    .request(&self.agent, now, from, round, slices)
                {
                    self.connections.scanner.expedite();
                }
            }
            PeerMessage::Connections(list) => {
                if let Some(input) =
                    self.connections
                        .handle_list(&self.context, &self.agent, from, list)
                {
                    self.handle(input);
                }
            }
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        let Driver {
            agent,
            context,
            path,
            transports,
            probes,
            checks,
            real_servers,
            housekeeping,
            ..
        } = self;
        let (now, scanner, xdp) = (
            clock::now(),
            &self.connections.scanner,
            self.kernel.xdp.status(),
        );
        Snapshot {
            now,
            context,
            agent,
            transports,
            scanner,
            checks,
            real_servers,
            housekeeping,
            probes,
            path,
            xdp,
            receivers: &self.relay.role.receivers,
        }
    }
}
