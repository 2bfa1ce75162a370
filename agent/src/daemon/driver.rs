//! The event loop. It waits for events, feeds them to the agent, and executes the agent's
//! decisions.

mod activation;
mod config;
mod config_jobs;
mod inputs;
mod outputs;
mod requests;
mod roles;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use onemac_core::node::Input;
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::exchange::Via;
use tokio::sync::mpsc;

pub use self::activation::Activation;
use self::activation::Ordered;
use self::inputs::Notice;
pub use self::inputs::{Inputs, NoticeSources};
pub use self::requests::Requests;
use super::checks::Checks;
use super::connection_lists::Connections;
use super::context::Context;
use super::housekeeping::Housekeeping;
use super::link_watch::LinkWatch;
use super::probes::Probes;
use super::real_servers::RealServers;
use super::relay::Relay;
use super::run_files::RunFiles;
use super::signals::{TerminationSignal, TerminationTracker};
use super::transports::Transports;
use crate::gossip::socket::{Datagram, Incoming};
use crate::kernel::frame_watch::Sender;
use crate::kernel::netfilter::Committed;
use crate::kernel::{Kernel, PathState};
use crate::util::clock;
use crate::util::error::Result;

/// Maximum number of datagrams handled per loop iteration.
const MAX_DATAGRAM_BATCH: usize = 256;

/// Maximum time to wait for the recording to be flushed on exit.
const RECORDER_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How the agent exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitState {
    /// The host is no longer serving any traffic.
    HandedOver,
    /// No host could take over, so the kernel keeps serving until its lease expires or a new agent
    /// resumes.
    KernelStillServing,
}

/// The agent's state machine, together with the I/O components that execute its decisions.
pub struct Driver {
    pub agent: Agent,
    pub context: Context,
    pub kernel: Arc<Kernel>,
    /// Last reported state of the packet path. The event loop does not wait for the path to be
    /// repaired.
    pub path: PathState,
    pub transports: Transports,
    pub probes: Probes,
    pub checks: Checks,
    pub links: LinkWatch,
    pub real_servers: RealServers,
    pub connections: Connections,
    pub files: RunFiles,
    pub requests: Requests,
    pub activation: Activation,
    pub relay: Relay,
    pub housekeeping: Housekeeping,
}

impl Driver {
    /// Runs the event loop until the agent exits or a fatal error occurs.
    pub async fn drive(mut self, inputs: Inputs) -> Result<ExitState> {
        let ended = self.run(inputs).await;
        self.stop_roles().await;
        self.files.recorder.finish(RECORDER_FLUSH_TIMEOUT);
        ended?;
        let serves_on = self
            .agent
            .lease_until
            .is_some_and(|until| until > clock::now());
        let left = self.agent.exit_checkpoint().filter(|_| serves_on);
        if left.is_some() && self.files.checkpoint.save(left) {
            tracing::info!(
                "no other host can take over, so the VIPs stay on this host until its lease has \
                 expired"
            );
            self.kernel.netfilter.finish().await;
            self.context
                .warnings
                .events()
                .hand_over(&self.context.run_dir, true);
            self.prepare_for_another_binary().await;
            return Ok(ExitState::KernelStillServing);
        }
        Ok(ExitState::HandedOver)
    }

    async fn run(&mut self, mut inputs: Inputs) -> Result<()> {
        let (mut datagrams, mut ends) = (Vec::new(), TerminationTracker::default());
        self.process_outputs();
        while !self.should_exit() {
            self.transports.update_interface(clock::now(), &self.path);
            // Sources that belong to the previous configuration are not read while a new one is
            // being installed.
            let is_installed = !self.activation.is_installing();
            let probes_due = self.probes.due(&self.context, &self.agent);
            let due = probes_due
                .into_iter()
                .fold(self.transports.due(clock::now(), &self.agent), Time::min);
            tokio::select! {
                () = inputs.alarm.wait(due) => {
                    // Read pending messages first, so that the next heartbeat acknowledges them.
                    let heard = self.receive_frames();
                    match clock::now() >= self.agent.next_deadline() {
                        true => self.handle(Input::Tick),
                        false if heard || probes_due == Some(due) => {}
                        false => continue,
                    }
                }
                () = self.transports.beacon.wait() => if !self.receive_frames() {
                    continue;
                },
                1.. = inputs.incoming.recv_many(&mut datagrams, MAX_DATAGRAM_BATCH) => self.receive(datagrams.drain(..), &inputs.gossip_in),
                Some(notice) = inputs.notices.next() => if self.handle_notice(notice, &mut ends)?.is_break() {
                    return Ok(());
                },
                () = self.activation.wait() => self.finish_installation().await,
                outcome = self.checks.next_outcome(), if is_installed => {
                    let (outcome, now) = (outcome?, self.now());
                    self.housekeeping.counts.record_check(&outcome);
                    self.agent.record_check(now, outcome.at, (&outcome.service, outcome.index), outcome.result);
                }
                up = self.links.changed(), if is_installed => {
                    let (up, now) = (up?, self.now());
                    self.agent.set_links(now, up);
                }
                () = until(self.real_servers.due()) => self.sync_next_host(),
                news = self.real_servers.next_update(), if is_installed => {
                    let now = self.now();
                    for (service, failure) in self.real_servers.handle_update(news, self.context.warnings.events())? {
                        self.agent.set_forwarding_failure(now, service, failure);
                    }
                    self.notify_directors();
                }
                () = until(self.connections.scanner.due()), if is_installed => self.connections.scan(&self.context, &self.agent),
                scanned = self.connections.scanner.result(&self.agent) => if let Some(scanned) = scanned {
                    let (scan, lists) = self.connections.handle_scan(&self.agent, scanned);
                    lists.iter().for_each(|(host, list)| self.transports.send(host, list));
                    self.handle(Input::Scanned(scan));
                },
                Some(result) = self.requests.config.next(), if is_installed => self.continue_job(result.map_err(cannot!("access the config file"))?),
                Some(Ok(checked)) = self.requests.restart.checks.join_next() => self.requests.restart.decide(clock::now(), checked),
            }
            self.finish_iteration().await;
            self.checks.follow_roles(&self.agent.healths);
        }
        // Give the final report time to leave the socket's send queue, since the core does not wait
        // for it.
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }

    /// Handles a notice. Returns `Break` if the agent must exit immediately.
    fn handle_notice(
        &mut self,
        notice: Notice,
        ends: &mut TerminationTracker,
    ) -> Result<ControlFlow<()>> {
        match notice {
            Notice::GossipBody(body) => {
                let now = self.now();
                self.agent.receive(now, [(Via::AntiEntropy, &body[..])]);
            }
            Notice::Frame(Sender::SwitchPort) => self.handle(Input::SwitchFrame),
            Notice::Frame(Sender::Machine) => {
                let now = self.now();
                self.transports.on_frame(now, &mut self.agent);
            }
            Notice::Committed(Committed { change, ok }) => {
                self.housekeeping
                    .counts
                    .commit_finished(clock::now(), change, ok);
                self.handle(Input::Committed { change, ok });
            }
            Notice::Path(path) => self.handle_path_change(path),
            Notice::Request(request) => self.run_in_order(Ordered::Request(request)),
            Notice::Hangup => self.reload_and_log(),
            Notice::Terminate => match ends.record(
                clock::now(),
                matches!(self.agent.state(), HostState::Leaving | HostState::Left),
            ) {
                TerminationSignal::First => self.leave(),
                TerminationSignal::Duplicate => {}
                TerminationSignal::Second => return Ok(self.stop_now()),
            },
            Notice::Failed(failure) => return Err(failure),
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the timestamp for the agent's next input. If the kernel lease has been renewed since
    /// the last call, the agent is notified of the new expiry first.
    fn now(&mut self) -> Time {
        if let Some(until) = self.kernel.netfilter.renewed() {
            self.housekeeping.counts.counters.renewals += 1;
            self.agent.handle(clock::now(), Input::Renewed { until });
        }
        clock::now()
    }

    pub fn handle(&mut self, input: Input) {
        let now = self.now();
        self.agent.handle(now, input);
    }

    /// Passes frames received on the service network to the agent. Returns whether any of them were
    /// new.
    fn receive_frames(&mut self) -> bool {
        let now = self.now();
        self.transports
            .receive_frames(now, &mut self.agent, self.context.config.hosts.len() - 1)
    }

    /// Passes a batch of datagrams to the agent in a single step.
    fn receive(
        &mut self,
        datagrams: impl Iterator<Item = Incoming>,
        chitchat: &mpsc::Sender<Datagram>,
    ) {
        let mut messages = Vec::new();
        for datagram in datagrams {
            match datagram {
                Incoming::Message(from, message) => messages.push((from, message)),
                Incoming::Unauthenticated(host) => self.handle(Input::Unauthenticated { host }),
                Incoming::PeerMessage(from, message) => self.handle_peer_message(from, message),
                // If chitchat falls behind, drop the datagram, as a network would.
                Incoming::Chitchat(datagram) => drop(chitchat.try_send(datagram)),
            }
        }
        let now = self.now();
        self.agent.receive(
            now,
            messages
                .iter()
                .map(|(from, message)| (Via::Datagram(from), &message[..])),
        );
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn until(due: Option<Time>) {
    match due {
        Some(due) => tokio::time::sleep(due.since(clock::now())).await,
        None => std::future::pending().await,
    }
}
