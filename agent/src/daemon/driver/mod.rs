//! The event loop. It waits for events, feeds them to the agent, and executes the agent's
//! decisions.
//!
//! Nothing may block the loop, because it renews the lease. Work that could stall it is bounded,
//! and this is what happens beyond each limit:
//!
//! - Ruleset updates have at most 16,384 elements per transaction of a move. On Linux 6.1, the
//!   lease can still be lost if the kernel's validation takes too long.
//! - The log queues 2,048 lines. Further lines are counted, and the status shows a warning.
//! - Notifications to systemd are non-blocking datagrams. They are repeated, so a lost one does no
//!   harm.
//! - A recording queues 4,096 entries. After an overflow, the rest of it is lost, with a warning.
//! - The gossip sockets get a bounded amount of work per iteration. Datagrams beyond the 8 MiB
//!   receive buffer are lost.
//! - Health checks queue 1,024 results. Further results are counted.
//! - The servers' sockets are read by one thread, and by up to 32 more during slow checks. Beyond
//!   that, the load signal is late, or a timeout is not excused.
//! - 500 events are queued for saving. Further events are missing after a restart.
//! - Lost routes, faults of routers and the checks' results are saved at most every 100 ms, and
//!   only after a change. A crash can lose the latest change.
//! - A thread serves the readers of metrics, events and the web page. Events that it drops are
//!   counted.
//!
//! Other work has threads of its own, and can only become late:
//!
//! - Listing and closing connections. A drain then ends late.
//! - Listing lasting connections, and waking clients. Clients are then woken late or not at all.
//! - Looking for connections from a VIP, which only raises a warning.
//! - Comparing the hosts. A late host is left out of the comparison.
//! - Finding out whether the host's firewall filters input or uses conntrack. A starting agent
//!   assumes both.
//! - Counting and replicating a director's connections, deleting the conntrack entries of guests'
//!   UDP flows, saving zone serials and measuring traffic.

mod activation;
mod closing;
mod config;
mod config_jobs;
mod inputs;
mod outputs;
mod requests;
mod roles;
mod sensors;
mod signals;
mod storing;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use onemac_core::node::{ConntrackScan, Input};
use onemac_core::time::Time;
use onemac_core::view::ConfigId;
use onemac_decisions::agent::Agent;
use onemac_decisions::exchange::Via;
use onemac_decisions::shares::OwnShares;
use tokio::sync::mpsc;
use tokio::task::JoinError;

pub use self::activation::Activation;
use self::activation::Ordered;
use self::config_jobs::DiskResult;
use self::inputs::Notice;
pub use self::inputs::{Inputs, NoticeSources};
pub use self::requests::Requests;
use super::connections::connection_lists::Connections;
use super::connections::conntrack_scan::Clients;
use super::connections::guest_flows::GuestFlows;
use super::connections::waking::Waking;
use super::context::Context;
use super::detectors::comparison::Comparer;
use super::network::announcements::Announcements;
use super::network::probes::Probes;
use super::network::relay::{Misdirected, RelayIo};
use super::network::transports::Transports;
use super::process::restart::CheckResult;
use super::process::run_files::RunFiles;
use super::reporting::housekeeping::Housekeeping;
use super::services::checks::{Checks, Measurement};
use super::services::link_watch::LinkWatch;
use super::services::real_servers::RealServers;
use super::services::roles::RoleRunner;
use crate::director::updates::Update;
use crate::gossip::socket::{Datagram, Incoming};
use crate::kernel::monitors::frame_watch::Sender;
use crate::kernel::netfilter::Committed;
use crate::kernel::{Kernel, PathState};
use crate::util::clock;
use crate::util::error::Result;
use crate::util::panics;

/// Maximum number of datagrams handled per loop iteration.
const MAX_DATAGRAM_BATCH: usize = 256;

/// Maximum time to wait for the recording to be flushed on exit.
const RECORDER_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How the agent exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitState {
    /// The host is no longer serving any traffic. It had these shares before.
    HandedOver(OwnShares),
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
    pub roles: RoleRunner,
    pub announcements: Announcements,
    pub connections: Connections,
    pub guest_flows: GuestFlows,
    pub waking: Waking,
    pub comparer: Comparer,
    pub files: RunFiles,
    pub requests: Requests,
    pub activation: Activation,
    pub relay: RelayIo,
    pub misdirected: Misdirected,
    pub housekeeping: Housekeeping,
}

/// What has woken the event loop.
enum Event {
    Alarm,
    Frames,
    /// Datagrams have been read into the loop's buffer.
    Datagrams,
    Notice(Notice),
    InstallationEnded,
    Measured(Result<Measurement>),
    LinksChanged(Result<BTreeSet<String>>),
    RealServerSyncDue,
    RealServerUpdate(Option<Update>),
    ScanDue,
    Scanned(Option<(ConntrackScan, Option<(ConfigId, Clients)>)>),
    ConfigDiskResult(std::result::Result<Box<DiskResult>, JoinError>),
    BinaryChecked(CheckResult),
    HooksEnded,
}

impl Driver {
    /// Runs the event loop until the agent exits or a fatal error occurs.
    pub async fn drive(mut self, inputs: Inputs) -> Result<ExitState> {
        let result = self.run(inputs).await;

        // A second signal, a stop timeout or an error ends the loop before the host has left.
        if self.agent.exit_checkpoint().is_none() {
            self.kernel.netfilter.set_lease(None);
        }

        if result.is_ok() {
            self.give_up_connections().await;
        }
        self.cut_before_exit().await;
        self.stop_roles().await;
        self.flush_findings().await;
        self.files.recorder.finish(RECORDER_FLUSH_TIMEOUT);
        result?;
        ensure_threads_are_alive()?;

        let checkpoint = self.agent.checkpoint_if_still_serving(clock::now());
        if checkpoint.is_some() && self.files.checkpoint.save(checkpoint) {
            tracing::info!(
                "no other host can take over, so the VIPs stay on this host until its lease has \
                 expired"
            );
            self.kernel.netfilter.finish().await;
            return Ok(ExitState::KernelStillServing);
        }

        Ok(ExitState::HandedOver(
            self.agent.shares_while_serving().clone(),
        ))
    }

    /// Handles events until the agent exits. Each is followed by `finish_iteration`, which executes
    /// the agent's decisions, unless the wake-up has brought nothing new.
    async fn run(&mut self, mut inputs: Inputs) -> Result<()> {
        let mut datagrams = Vec::new();
        self.process_outputs();

        while !self.should_exit() {
            ensure_threads_are_alive()?;
            self.transports.update_interface(clock::now(), &self.path);

            let event = self.next_event(&mut inputs, &mut datagrams).await;
            self.report_new_fault_if_joining();

            match event {
                Event::Alarm => {
                    // Read pending messages first, so that the next heartbeat acknowledges them.
                    let has_new_frames = self.receive_frames();
                    if !has_new_frames && clock::now() < self.agent.next_deadline() {
                        continue;
                    }

                    let now = self.now();
                    self.agent.handle_timeout(now);
                }
                Event::Frames => {
                    if !self.receive_frames() {
                        continue;
                    }
                }
                Event::Datagrams => self.receive(datagrams.drain(..), &inputs.gossip_in),
                Event::Notice(notice) => {
                    if self.handle_notice(notice)?.is_break() {
                        return Ok(());
                    }
                }
                Event::InstallationEnded => self.finish_installation().await,
                Event::Measured(measurement) => self.record_measurement(measurement?),
                Event::LinksChanged(up) => self.set_links(up?),
                Event::RealServerSyncDue => self.sync_next_host(),
                Event::RealServerUpdate(update) => self.handle_real_server_update(update)?,
                Event::ScanDue => self.connections.scan(&self.context, &self.agent),
                Event::Scanned(Some(result)) => self.handle_scan(result),
                Event::Scanned(None) | Event::HooksEnded => {}
                Event::ConfigDiskResult(result) => {
                    let result = result.map_err(cannot!("access the config file"))?;
                    self.continue_job(*result);
                }
                Event::BinaryChecked(result) => self.handle_binary_check(result),
            }

            self.hand_over_if_restart_is_overdue();
            self.finish_iteration().await;
            self.checks.follow_roles(self.agent.healths());
        }

        // Give the final report time to leave the socket's send queue, since the core does not wait
        // for it.
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }

    async fn next_event(&mut self, inputs: &mut Inputs, datagrams: &mut Vec<Incoming>) -> Event {
        // Sources that belong to the previous configuration are not read while a new one is being
        // installed.
        let is_installed = !self.activation.is_installing();

        // The next host should not wait for a heartbeat, because a gateway's `active` hook may have
        // to restore its connections.
        let is_stepping_down = self.agent.step_down_limit().is_some();
        let awaits_hooks = is_stepping_down || self.agent.awaits_first_hooks();

        let due = self.transports.due(clock::now(), &self.agent);

        tokio::select! {
            () = inputs.alarm.wait(due) => Event::Alarm,
            () = self.transports.beacon.wait() => Event::Frames,
            1.. = inputs.incoming.recv_many(datagrams, MAX_DATAGRAM_BATCH) => Event::Datagrams,
            Some(notice) = inputs.notices.next() => Event::Notice(notice),
            () = self.activation.wait() => Event::InstallationEnded,
            result = self.checks.next_measurement(), if is_installed => Event::Measured(result),
            up = self.links.changed(), if is_installed => Event::LinksChanged(up),
            () = until(self.real_servers.due()) => Event::RealServerSyncDue,
            update = self.real_servers.next_update(), if is_installed => {
                Event::RealServerUpdate(update)
            }
            () = until(self.connections.scanner.due()), if is_installed => Event::ScanDue,
            result = self.connections.scanner.result(&self.agent) => Event::Scanned(result),
            Some(result) = self.requests.config.next(), if is_installed => {
                Event::ConfigDiskResult(result.map(Box::new))
            }
            Some(Ok(result)) = self.requests.restart.checks.join_next() => {
                Event::BinaryChecked(result)
            }
            () = self.roles.hooks_ended(), if awaits_hooks => Event::HooksEnded,
        }
    }

    fn record_measurement(&mut self, measurement: Measurement) {
        if matches!(measurement, Measurement::Sockets(_)) {
            let gossip = &self.transports.anti_entropy;
            self.agent
                .record_traffic(|host, service| gossip.traffic_of(host)?.remove(service));
        }

        let now = self.now();
        measurement.record(now, &mut self.agent, &mut self.housekeeping.counts);
    }

    fn set_links(&mut self, up: BTreeSet<String>) {
        let now = self.now();
        self.agent.set_links(now, up);
    }

    fn handle_real_server_update(&mut self, update: Option<Update>) -> Result<()> {
        let events = self.context.warnings.events();
        self.real_servers.handle_update(update, events)?;

        self.update_forwarding_failures();
        self.notify_directors();
        Ok(())
    }

    fn update_forwarding_failures(&mut self) {
        let now = self.now();
        for (service, failure) in self.real_servers.forwarding_failures() {
            match failure {
                Some(why) if self.real_servers.are_checks_refused(&service) => {
                    self.agent.record_refused_servers(now, service, why);
                }
                failure => self.agent.set_forwarding_failure(now, service, failure),
            }
        }
    }

    fn handle_scan(&mut self, result: (ConntrackScan, Option<(ConfigId, Clients)>)) {
        let (scan, lists) = self.connections.handle_scan(&self.agent, result);
        for (host, list) in &lists {
            self.transports.send(host, list);
        }
        self.handle(Input::Scanned(scan));
    }

    /// Handles a notice. Returns `Break` if the agent must exit immediately.
    fn handle_notice(&mut self, notice: Notice) -> Result<ControlFlow<()>> {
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
            Notice::Terminate => return Ok(self.handle_termination()),
            Notice::Interrupt => return Ok(self.handle_interrupt()),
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
        let peer_count = self.context.config.hosts.len() - 1;
        self.transports
            .receive_frames(now, &mut self.agent, peer_count)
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
                Incoming::Chitchat(datagram) => {
                    let _ = chitchat.try_send(datagram);
                }
            }
        }

        let now = self.now();
        let batch = messages
            .iter()
            .map(|(from, message)| (Via::Datagram(from), &message[..]));
        self.agent.receive(now, batch);
    }
}

fn ensure_threads_are_alive() -> Result<()> {
    match panics::dead_thread() {
        None => Ok(()),
        Some(thread) => Err(failed!(
            "the thread `{thread}` has crashed, and the agent cannot run without it; this is a \
             bug, so please report it with the output of `onemac report`"
        )),
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn until(due: Option<Time>) {
    match due {
        Some(due) => tokio::time::sleep(due.since(clock::now())).await,
        None => std::future::pending().await,
    }
}
