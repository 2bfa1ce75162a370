//! The event loop's interface to the real servers in director mode. It receives updates from the
//! thread that manages them, and handles operators' runtime changes, which every host replicates to
//! the others.

mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use onemac_config::{ClusterConfig, Method, ServerAddress, Service};
use onemac_core::time::Time;
use onemac_decisions::core_config::check_service;
use onemac_director::open_connections::{self, OpenReport, PeerConnections};
use onemac_director::remaining::{self, PeerReports, RemainingReport};
use onemac_director::replication::Peer;
use onemac_director::replication::briefing::Briefing;
use onemac_director::shares::{self, PeerShares, Share};
use onemac_director::status::Backend;
use onemac_rules::Forward;

use crate::control::messages::BackendRequest;
use crate::daemon::context::Context;
use crate::director::change_events;
use crate::director::changes::{self, Changes};
use crate::director::command::BackendCommand;
use crate::director::engine;
use crate::director::forwards::Hosts;
use crate::director::ipvs::Table;
use crate::director::saved::SavedState;
use crate::director::updates::{Instruction, ServerUpdate, Servers, Update, health_event};
use crate::director::worker;
use crate::gossip::peer_message::PeerMessage;
use crate::kernel::Kernel;
use crate::observe::events::Events;
use crate::util::clock;
use crate::util::error::{Failure, Result};
use crate::util::hash::short_hash;

/// Interval at which the changes are offered to one other host, in round-robin order, so that a
/// host that missed a change catches up.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub struct RealServers {
    run_dir: PathBuf,
    /// Initial state, held until the worker thread takes it.
    initial_state: Option<(SavedState, Vec<Forward>)>,
    table: Table,
    changes: Changes,
    /// Channels to the worker thread, or `None` until a configuration defines real servers.
    worker: Option<worker::Handle>,
    /// Most recently reported servers, by service.
    reported: BTreeMap<String, Servers>,
    due: Time,
    /// Number of times the changes have been offered, used to pick the next host.
    turn: usize,
    /// Queued messages for the other directors that run this release.
    outbox: Vec<PeerMessage>,
    /// Queued messages for single directors.
    unicasts: Vec<(String, PeerMessage)>,
    /// The other directors that are alive.
    peers: BTreeMap<String, Peer>,
    /// The servers' connections and traffic through other directors, and when this director last
    /// reported its own counts.
    peer_shares: PeerShares,
    shares_sent_at: Time,
    peer_clients: PeerReports,
    peer_connections: PeerConnections,
    briefing: Briefing,
    /// For each service, the latest reason from the worker thread why this host cannot forward it.
    failures: BTreeMap<String, Option<String>>,
    /// See [`ServerUpdate::refused`].
    refused: BTreeSet<String>,
}

impl RealServers {
    /// Creates the state. `forwarded` holds the servers that the rules were initially installed
    /// with.
    pub fn new(run_dir: PathBuf, saved: SavedState, forwarded: Vec<Forward>, table: Table) -> Self {
        RealServers {
            run_dir,
            table,
            changes: saved.changes.clone(),
            initial_state: Some((saved, forwarded)),
            worker: None,
            reported: BTreeMap::new(),
            due: clock::now(),
            turn: 0,
            outbox: Vec::new(),
            unicasts: Vec::new(),
            peers: BTreeMap::new(),
            peer_shares: PeerShares::default(),
            shares_sent_at: Time::default(),
            peer_clients: PeerReports::default(),
            peer_connections: PeerConnections::default(),
            briefing: Briefing::default(),
            failures: BTreeMap::new(),
            refused: BTreeSet::new(),
        }
    }

    /// Passes the active configuration to the worker thread, which starts when a configuration
    /// first has real servers. Cancels the runtime changes that conflict with it. `continued` is
    /// true if this agent has just resumed the previous agent's incarnation.
    pub fn reconfigure(
        &mut self,
        context: &Context,
        kernel: &Kernel,
        interface: &str,
        continued: bool,
    ) -> Result<()> {
        let config = &context.config;
        self.reported
            .retain(|name, _| config.service(name).is_some_and(is_forwarded));

        let had_conflicts = self
            .changes
            .cancel_conflicting(&context.host.name, &config.services);
        if had_conflicts {
            tracing::info!(
                "the new configuration overrides conflicting runtime changes to real servers"
            );
            self.instruct(Instruction::Changes(self.changes.clone()));
        }

        if !config.services.iter().any(is_forwarded) && self.worker.is_none() {
            return Ok(());
        }
        if let Some((mut saved, forwarded)) = self.initial_state.take() {
            saved.changes = self.changes.clone();
            saved.continued = continued;
            let updater = Box::new(kernel.netfilter.forward_updater());
            self.worker = Some(worker::start(
                self.run_dir.clone(),
                saved,
                forwarded,
                updater,
                self.table.clone(),
            )?);

            for (service, by) in engine::describe_all(config) {
                tracing::info!("{service} is forwarded by {by}");
            }
        }

        self.instruct(Instruction::Reconfigure {
            config: Box::new(config.clone()),
            hosts: Hosts::new(config, &context.host),
            config_dir: context.file.parent().map(PathBuf::from).unwrap_or_default(),
            interface: interface.to_owned(),
            seed: context.secrets.hash_seed(),
        });
        Ok(())
    }

    fn instruct(&self, instruction: Instruction) {
        if let Some(worker) = &self.worker {
            let _ = worker.instructions.send(instruction);
        }
    }

    /// Waits for the next update from the worker thread. Never completes if there are no real
    /// servers.
    pub async fn next_update(&mut self) -> Option<Update> {
        match &mut self.worker {
            Some(worker) => worker.updates.recv().await,
            None => std::future::pending().await,
        }
    }

    /// Processes an update from the worker thread.
    pub fn handle_update(&mut self, update: Option<Update>, events: &Events) -> Result<()> {
        let update = update.ok_or_else(|| {
            Failure::failed("the real server monitoring thread exited unexpectedly")
        })?;

        match update {
            Update::Servers(update) => self.handle_server_update(update, events),
            Update::Replication(actions) => self.handle_replication(actions),
        }
        Ok(())
    }

    fn handle_server_update(&mut self, update: ServerUpdate, events: &Events) {
        for change in update.health_changes {
            events.emit(health_event(change));
        }
        self.reported = update.servers;
        self.failures = update.unhealthy;
        self.refused = update.refused;
        self.changes.set_in_use(update.removed_in_use);

        if clock::now() >= self.shares_sent_at + shares::INTERVAL {
            self.shares_sent_at = clock::now();
            for batch in shares::local_shares(&self.reported) {
                self.outbox.push(PeerMessage::Shares(batch));
            }
            for report in remaining::local_reports(&self.reported) {
                self.outbox.push(PeerMessage::RemainingClients(report));
            }
            for report in open_connections::local_reports(&self.reported) {
                self.outbox.push(PeerMessage::OpenConnections(report));
            }
        }
    }

    /// Returns whether a service is unhealthy only because its servers' checks are refused and have
    /// never run.
    pub fn are_checks_refused(&self, service: &str) -> bool {
        self.refused.contains(service)
    }

    /// Returns the real servers of a service, as seen by this host.
    pub fn for_service(&self, service: &str) -> Servers {
        self.reported.get(service).cloned().unwrap_or_default()
    }

    /// Returns a service's real servers with the counts of the other live `hosts` included, and the
    /// hosts whose counts are missing.
    pub fn cluster_totals(&self, service: &str, hosts: &[&str]) -> (Servers, Vec<String>) {
        let mut servers = self.for_service(service);
        let now = clock::now();
        if servers.listed.is_empty() {
            return (servers, Vec::new());
        }

        for server in &mut servers.listed {
            server.cluster = self.peer_shares.sum(now, service, server, hosts);
            server.remaining_clients = self.peer_clients.total(now, service, server, hosts);
            self.peer_connections.add_to(server, now, service, hosts);
            if server.weight == 0 {
                server.drain_unconfirmed_by = self.hosts_without_drain(now, service, server);
            }
        }
        let uncounted = self.peer_shares.missing_hosts(now, hosts.iter().copied());
        (servers, uncounted)
    }

    /// Returns the serving directors that have not confirmed the drain of a server.
    fn hosts_without_drain(&self, now: Time, service: &str, server: &Backend) -> Vec<String> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.state.is_serving())
            .filter(|(host, _)| !self.peer_clients.confirms_drain(now, host, service, server))
            .map(|(host, _)| host.clone())
            .collect()
    }

    /// Records the counts reported by another director.
    pub fn record_shares(&mut self, from: &str, shares: Vec<Share>) {
        self.peer_shares.record(clock::now(), from, shares);
    }

    /// Records the clients that a drained server still has through another director.
    pub fn record_remaining(&mut self, from: &str, report: RemainingReport) {
        self.peer_clients.record(clock::now(), from, report);
    }

    /// Records the connections that a drained server still has through another director.
    pub fn record_open(&mut self, from: &str, report: OpenReport) {
        self.peer_connections.record(clock::now(), from, report);
    }

    /// Applies an operator command on this host. The change is then sent to the other hosts
    /// immediately.
    pub fn apply_command(&mut self, context: &Context, request: BackendRequest) -> Result<String> {
        let before = self.changes.clone();
        let is_name =
            request.command != BackendCommand::Reset && changes::parse(&request.server).is_none();
        let reply = if is_name {
            self.apply_by_name(context, &request)?
        } else {
            self.apply_to_service(context, &request)?
        };
        for line in reply.lines() {
            tracing::info!("operator command: {line}");
        }

        self.publish_changes(context, &before);
        Ok(reply)
    }

    /// Passes the changes to the worker thread, and reports how they differ from `before`.
    fn publish_changes(&self, context: &Context, before: &Changes) {
        self.instruct(Instruction::Changes(self.changes.clone()));

        let events = context.warnings.events();
        change_events::emit(events, &context.config.services, before, &self.changes);
    }

    fn apply_by_name(&mut self, context: &Context, request: &BackendRequest) -> Result<String> {
        let config = &context.config;
        let services = match &request.service {
            Some(name) => vec![with_vips(config, select_service(config, Some(name))?)],
            None => config
                .services
                .iter()
                .map(|service| with_vips(config, service))
                .collect(),
        };

        let me = &context.host.name;
        Ok(self.changes.apply_by_name(
            me,
            &services,
            &self.reported,
            &request.server,
            request.command,
        )?)
    }

    fn apply_to_service(&mut self, context: &Context, request: &BackendRequest) -> Result<String> {
        let config = &context.config;
        let service = with_vips(config, select_service(config, request.service.as_deref())?);
        if let BackendCommand::Add(_) = request.command
            && let Some((ServerAddress::Ip(ip), _)) = changes::parse(&request.server)
        {
            validate_new_server(config, &service, ip)?;
        }

        let reported = self.for_service(&service.name);
        let me = &context.host.name;
        Ok(self
            .changes
            .apply_command(me, &service, &reported, &request.server, request.command)?)
    }

    /// Merges the runtime changes received from another host.
    pub fn merge_changes(&mut self, context: &Context, changes: Changes) {
        let before = self.changes.clone();
        if self.changes.merge(changes) {
            self.publish_changes(context, &before);
        }
    }

    /// Takes the queued messages, to be sent to the directors whose protocol version supports them.
    pub fn take_messages(&mut self) -> Vec<PeerMessage> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns the messages that contain all runtime changes, for the other hosts.
    pub fn change_messages(&self) -> [PeerMessage; 2] {
        [
            PeerMessage::Drains(self.changes.drains()),
            PeerMessage::RealServers(self.changes.clone()),
        ]
    }

    /// Returns a hash that two hosts share if they have the same runtime changes.
    pub fn changes_hash(&self) -> [u8; 8] {
        let encoded = self.change_messages().map(|message| message.encode());
        short_hash(&encoded.concat())
    }

    /// Returns when the changes are next due to be offered to a host, or `None` if there are no
    /// changes.
    pub fn due(&self) -> Option<Time> {
        (!self.changes.is_empty()).then_some(self.due)
    }

    /// Returns the next host among `peers` to offer the changes to.
    pub fn next_peer(&mut self, mut peers: Vec<String>) -> Option<String> {
        self.due = clock::now() + SYNC_INTERVAL;
        self.turn += 1;
        if peers.is_empty() {
            return None;
        }

        peers.sort();
        Some(peers.swap_remove(self.turn % peers.len()))
    }
}

fn is_forwarded(service: &Service) -> bool {
    service.backends.is_some()
}

/// Returns the service with its VIPs spelled out, so that a command knows its IP versions.
fn with_vips(config: &ClusterConfig, service: &Service) -> Service {
    Service {
        vips: config.vips_of(service).to_vec(),
        ..service.clone()
    }
}

/// Returns the service that the operator has named, or else the only one with real servers.
fn select_service<'a>(config: &'a ClusterConfig, name: Option<&str>) -> Result<&'a Service> {
    let forwarded: Vec<&Service> = config
        .services
        .iter()
        .filter(|service| is_forwarded(service))
        .collect();

    let service = if let Some(name) = name {
        check_service(config, name).map_err(Failure::usage)?;
        config.service(name)
    } else if forwarded.len() > 1 {
        let names: Vec<&str> = forwarded
            .iter()
            .map(|service| service.name.as_str())
            .collect();
        return Err(usage!(
            "several services have real servers; select one with --service ({})",
            names.join(", ")
        ));
    } else {
        forwarded.first().copied()
    };

    service.ok_or_else(|| Failure::usage("no service in this cluster has real servers"))
}

/// Rejects an address that cannot be added as a real server at runtime.
fn validate_new_server(config: &ClusterConfig, service: &Service, ip: IpAddr) -> Result<()> {
    if config.vips.contains(&ip) {
        return Err(usage!(
            "{ip} is a VIP; specify the real server's own address, or `local` for the directors \
             themselves"
        ));
    }
    if !config.is_host(ip) {
        return Ok(());
    }

    let why = match service.backends.as_ref().map(|backends| backends.method) {
        Some(Method::Direct) => "so it can only be added as a real server in the config file",
        Some(Method::Tunnel) => "which cannot be a tunnel endpoint; use another server, or `local`",
        Some(Method::Nat) | None => return Ok(()),
    };
    Err(usage!("{ip} is a host of this cluster, {why}"))
}
