//! Handles requests from operators (through the control socket or another host) and from other
//! agents.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_decisions::agent::Requester;
use onemac_decisions::configs::forecast::Running;
use onemac_decisions::refusal::CommandResult;

use super::Driver;
use super::config_jobs::ConfigJobs;
use crate::control::messages::CommandRequest;
use crate::control::server::{ControlRequest, ReplySender};
use crate::daemon::process::restart::{Initiator, Restart};
use crate::daemon::process::signals::TerminationTracker;
use crate::daemon::reporting::leaving::quorum_loss_warning;
use crate::daemon::status::Snapshot;
use crate::gossip::peer_message::PeerMessage;
use crate::gossip::sealed;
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
    pub terminations: TerminationTracker,
    /// When to exit at the latest, after a second termination signal.
    pub exit_by: Option<Time>,
}

impl Driver {
    pub(super) fn handle_request(&mut self, control_request: ControlRequest) {
        match control_request {
            ControlRequest::Backend(request, reply_to) => {
                let result = self.real_servers.apply_command(&self.context, request);
                if result.is_ok() {
                    self.broadcast_server_changes();
                }
                let _ = reply_to.send(result);
            }
            ControlRequest::Command(CommandRequest { host, command }, reply_to) => {
                let now = self.now();
                let id = self.agent.submit_command(now, host.as_deref(), command);
                self.requests.commands.insert(id, reply_to);
            }
            ControlRequest::Reload(force, reply_to) => self.reload(force, reply_to),
            ControlRequest::Restart(reply_to) => {
                self.request_restart(Initiator::Operator(reply_to));
            }
            ControlRequest::Status(reply_to) => {
                let _ = reply_to.send(self.snapshot().status());
            }
            ControlRequest::LocalStatus(reply_to) => {
                let _ = reply_to.send(self.snapshot().local_status());
            }
            ControlRequest::Config(reply_to) => {
                let _ = reply_to.send(self.agent.configs().active().to_yaml());
            }
            ControlRequest::Running(reply_to) => {
                let _ = reply_to.send(Running::of(&self.agent, clock::now()));
            }
            ControlRequest::History(reply_to) => {
                let _ = reply_to.send(self.housekeeping.traffic.history.clone());
            }
            ControlRequest::Slices(reply_to) => {
                let _ = reply_to.send(self.snapshot().slices());
            }
            ControlRequest::Owner(client, port, service, reply_to) => {
                let _ = reply_to.send(self.snapshot().owner(client, port, service));
            }
        }
    }

    fn broadcast_server_changes(&self) {
        for host in self.agent.configs().peers().values() {
            self.send_to_director(host, &self.real_servers.change_messages());
        }
    }

    fn send_to_director(&self, host: &str, messages: &[PeerMessage]) {
        for message in messages {
            self.transports.send(host, message);
        }
    }

    /// Sends the result of a command to whoever issued it, once its effects are on disk.
    pub(super) fn reply(&mut self, requester: Requester, result: CommandResult) {
        if let Some((requester, result)) = self.files.hold(&self.agent, (requester, result)) {
            self.send_reply(requester, result);
        }
    }

    pub(super) fn send_reply(&mut self, requester: Requester, result: CommandResult) {
        match requester {
            Requester::Host(host, id) => {
                let result = result.map_err(|why| why.to_string());
                self.send_sealed(&host, &PeerMessage::Reply { id, result });
            }
            Requester::Operator(id) => match (self.requests.commands.remove(&id), result) {
                (Some(reply_to), result) => {
                    let _ = reply_to.send(result.map_err(Into::into));
                }
                (None, Ok(message)) => {
                    tracing::info!(
                        "a returning host received the current configuration: {message}"
                    );
                }
                (None, Err(why)) => {
                    tracing::warn!("a returning host rejected the current configuration: {why}");
                }
            },
        }
    }

    /// Sends a message that may contain a config.
    pub(super) fn send_sealed(&self, host: &str, message: &PeerMessage) {
        let secrets = self.context.secrets.frame_keys();
        for copy in sealed::copies(message, &secrets) {
            self.transports.send(host, &copy);
        }
    }

    /// Starts a graceful shutdown in response to a signal.
    pub(super) fn leave(&mut self) {
        let now = self.now();
        self.housekeeping
            .systemd
            .stopping(now, self.context.config.timing.stop_timeout());

        if let Some(warning) = quorum_loss_warning(self.agent.configs(), &self.agent.status(now)) {
            tracing::warn!(
                "{}; to cancel the shutdown, run `onemac resume`; {}",
                warning.what,
                warning.advice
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
        let claims = self.agent.own_claims();
        if claims.values().any(|slices| !slices.is_empty()) {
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

    /// Sends the hash of the real server changes to the next host in the rotation.
    pub(super) fn sync_next_host(&mut self) {
        let peers = self.agent.configs().peers().into_values().collect();
        let Some(host) = self.real_servers.next_peer(peers) else {
            return;
        };

        let hash = self.real_servers.changes_hash();
        self.transports.send(&host, &PeerMessage::ChangesHash(hash));
    }

    /// Decides whether this director waits for a briefing, and sends the messages of replication.
    pub(super) fn run_briefing(&mut self) {
        if self
            .real_servers
            .follow_cluster(&self.context.config, &self.agent)
        {
            self.update_forwarding_failures();
        }

        for (host, message) in self.real_servers.take_unicasts() {
            self.send_to_director(&host, &[message]);
        }
    }

    /// Sends pending unsolicited messages to the other directors.
    pub(super) fn notify_directors(&mut self) {
        let messages = self.real_servers.take_messages();
        for host in self.agent.configs().peers().values() {
            self.send_to_director(host, &messages);
        }
    }

    /// Handles any message from another host other than a report.
    pub(super) fn handle_peer_message(&mut self, from: String, message: PeerMessage) {
        let now = self.now();
        match message {
            PeerMessage::Command { id, command } => {
                let description = format!("operator command forwarded by {from}: {command}");
                if self.agent.handle_forwarded_command(now, from, id, command) {
                    tracing::info!("{description}");
                } else {
                    tracing::debug!(
                        "{description}; ignored, because it expired while this agent was stalled"
                    );
                }
            }
            PeerMessage::Reply { id, result } => self.agent.handle_reply(&from, id, result),
            PeerMessage::Sealed(sealed) => {
                let keys = self.context.secrets.frame_keys();
                if let Some(message) = keys.iter().find_map(|key| sealed.open(key)) {
                    self.handle_peer_message(from, message);
                }
            }
            PeerMessage::Replication(message) => {
                self.real_servers.record_replication(from, message);
            }
            PeerMessage::OpenConnections(report) => self.real_servers.record_open(&from, report),
            PeerMessage::Shares(shares) => self.real_servers.record_shares(&from, shares),
            PeerMessage::RealServers(changes) => {
                self.real_servers.merge_changes(&self.context, changes);
            }
            PeerMessage::Drains(drains) => {
                self.real_servers
                    .merge_changes(&self.context, drains.into());
            }
            PeerMessage::ChangesHash(hash) => {
                if hash != self.real_servers.changes_hash() {
                    self.transports.send(&from, &PeerMessage::ChangesRequest);
                }
            }
            PeerMessage::ChangesRequest => {
                self.send_to_director(&from, &self.real_servers.change_messages());
            }
            // The socket reassembles parts, and drops the messages that are no longer used.
            PeerMessage::Part(_) | PeerMessage::Retired5 | PeerMessage::Retired11 => {}
            PeerMessage::RemainingClients(report) => {
                self.real_servers.record_remaining(&from, report);
            }
            PeerMessage::LastingConnections(page) => self.waking.record_page(&from, page),
            PeerMessage::Tally { age_ms, tally } => {
                let counted_at = now - Duration::from_millis(age_ms.into());
                self.comparer.record_tally(from, counted_at, tally);
            }
            PeerMessage::ListConnections { round, slices } => {
                let lists = &mut self.connections.lists;
                if lists.request(&self.agent, now, from, round, slices) {
                    self.connections.scanner.expedite();
                }
            }
            PeerMessage::Connections(list) => {
                let input = self
                    .connections
                    .handle_list(&self.context, &self.agent, from, list);
                if let Some(input) = input {
                    self.handle(input);
                }
            }
            PeerMessage::ConnectionPage(page) => {
                let input = self
                    .connections
                    .handle_page(&self.context, &self.agent, from, page);
                if let Some(input) = input {
                    self.handle(input);
                }
            }
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot {
            now: clock::now(),
            context: &self.context,
            agent: &self.agent,
            transports: &self.transports,
            scanner: &self.connections.scanner,
            checks: &self.checks,
            real_servers: &self.real_servers,
            housekeeping: &self.housekeeping,
            probes: &self.probes,
            findings: self.comparer.findings(),
            path: &self.path,
            xdp: self.kernel.xdp.status(),
        }
    }
}
