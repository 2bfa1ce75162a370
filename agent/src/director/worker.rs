//! The real server worker thread. It schedules health checks, tracks the servers' MAC addresses,
//! counts their connections, and updates the rules with the servers that should get new clients.
//!
//! It runs at normal priority and no other thread waits for it. The rules keep working with the
//! last state that it installed.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use onemac_checks::{Outcome, Runner};
use onemac_config::ClusterConfig;
use onemac_core::time::Time;
use onemac_director::selector::{Machines, Selection, Selector};
use onemac_rules::{Forward, MacAddr};
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};

use super::connections::ConnectionCounts;
use super::count_job::{CountJob, Counter};
use super::ipvs::{self, Table};
use super::nat_flows::SharedFates;
use super::neighbours::{NeighbourMonitor, WatchedServers};
use super::overflow::OverflowReader;
use super::pool::{self, Key, health_check_for};
use super::replication::{self, Input, Replication};
use super::saved::SavedState;
use super::snat_ports::PortUsage;
use super::updates::{HealthChange, Instruction, ServerUpdate, Servers, Update};
use super::virtual_services::{self, VirtualService};
use super::{changes, checks, client_probe, forwards};
use crate::config::setup;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::paced::Run;
use crate::util::random;

/// Timer interval for advancing slow start and for retrying unresolved MAC addresses.
const TICK: Duration = Duration::from_millis(200);
/// Pause between two evaluations of the servers, as a multiple of the time that one takes, and the
/// minimum below which the pause is skipped.
const EVALUATION_PAUSE: u32 = 8;
const REST_MIN: Duration = Duration::from_millis(5);
/// Interval between MAC address lookups once all are known.
const NEIGHBOUR_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the IPVS table is reconciled even if its desired state has not changed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a round of client probes that has delivered no results is given up.
const PROBE_ROUND_TIMEOUT: Duration = Duration::from_hours(1);
/// Interval at which an unchanged state is reported again. The event loop passes the counts on to
/// the other directors, where they would otherwise expire.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Capacity of the update channel, which the event loop reads on its next iteration.
const UPDATES: usize = 64;

struct Worker {
    run_dir: PathBuf,
    config: Option<Arc<ClusterConfig>>,
    interface: String,
    vips: Vec<IpAddr>,
    /// Base directory for relative paths in health checks.
    config_dir: PathBuf,
    /// The MAC address of the servers' gateway.
    gateway: Option<MacAddr>,

    selector: Selector,
    /// Result of the last evaluation.
    selection: Selection,
    fates: SharedFates,
    /// The IPVS entries for that result.
    virtual_services: Vec<VirtualService>,
    /// Health changes that have not been reported yet.
    health_changes: Vec<HealthChange>,
    /// The state that was last sent to the event loop.
    reported: Option<ReportedState>,
    /// End of the pause after the last evaluation.
    rests_until: Time,

    neighbours: NeighbourMonitor,
    neighbours_refreshed_at: Time,
    runner: Runner,
    probe_round: ProbeRound,

    counter: Counter,
    overflow: OverflowReader,
    /// Utilisation of the kernel's connection maps at the last count.
    full_percent: u64,

    /// The forwarding state last sent to the rules.
    forwarded: Vec<Forward>,
    seed: u32,
    /// Time of each service's last slot change, on the replica's clock.
    slots_changed: BTreeMap<String, Time>,
    replication: Replication,

    saved: Option<SavedState>,
    update_rules: Box<dyn Fn(Vec<Forward>) + Send>,

    table: Table,
    /// Global IPVS settings from the configuration.
    ipvs_settings: ipvs::GlobalSettings,
    /// The most recently requested state of the IPVS table.
    wanted: ipvs::DesiredState,
    reconciled_at: Time,
}

/// What has woken the worker.
enum Event {
    Instruction(Instruction),
    CheckOutcome(Outcome),
    Counted(Run<ConnectionCounts>),
    Probed(Vec<(Key, bool)>),
    Tick,
    DaemonExited,
    CheckThreadExited,
}

/// The parts of an [`Update`] that describe a state rather than a change.
struct ReportedState {
    at: Time,
    servers: BTreeMap<String, Servers>,
    unhealthy: BTreeMap<String, Option<String>>,
}

/// The event loop's ends of the channels.
pub struct Handle {
    pub instructions: UnboundedSender<Instruction>,
    pub updates: Receiver<Update>,
    pub replication: Replication,
}

/// Starts the worker thread. `forwarded` is the initial forwarding state of the rules, and
/// `update_rules` is called to update it.
/// The worker has no services until it gets [`Instruction::Reconfigure`].
pub fn start(
    run_dir: PathBuf,
    saved: SavedState,
    forwarded: Vec<Forward>,
    update_rules: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
) -> Result<Handle> {
    let runtime = crate::util::runtime::runtime()?;
    let seed = u64::from_le_bytes(random::bytes()?);
    let (runner, outcomes) = Runner::start(Vec::new(), seed, clock::now)
        .map_err(cannot!("start the real server health checks"))?;
    let neighbours = {
        let _inside = runtime.enter();
        NeighbourMonitor::open(saved.neighbours())?
    };

    let (updates, update_receiver) = channel(UPDATES);
    let replication = Replication::start(
        forwarded.clone(),
        updates.downgrade(),
        table.warnings.clone(),
    )?;

    let worker = Worker {
        run_dir,
        config: None,
        interface: String::new(),
        vips: Vec::new(),
        config_dir: PathBuf::new(),
        gateway: None,
        selector: Selector::new(saved.previous_run(), clock::now()),
        selection: Selection::default(),
        fates: SharedFates::default(),
        virtual_services: Vec::new(),
        health_changes: Vec::new(),
        reported: None,
        rests_until: Time::default(),
        neighbours,
        neighbours_refreshed_at: Time::default(),
        runner,
        probe_round: ProbeRound::Finished {
            at: Time::default(),
        },
        counter: Counter::new(),
        overflow: OverflowReader::new(),
        full_percent: 0,
        forwarded,
        seed: 0,
        slots_changed: BTreeMap::new(),
        replication: replication.clone(),
        saved: None,
        update_rules,
        table,
        ipvs_settings: ipvs::GlobalSettings::default(),
        wanted: ipvs::DesiredState::default(),
        reconciled_at: Time::default(),
    };

    let (instructions, instruction_receiver) = unbounded_channel();
    crate::util::runtime::thread("director", move || {
        runtime.block_on(worker.serve(instruction_receiver, outcomes, updates));
    })?;
    Ok(Handle {
        instructions,
        updates: update_receiver,
        replication,
    })
}

impl Worker {
    /// Runs until the daemon or the health check thread exits. After every event, it re-evaluates
    /// the servers, updates the kernel and sends the changes to `updates`.
    async fn serve(
        mut self,
        mut instructions: UnboundedReceiver<Instruction>,
        mut outcomes: Receiver<Outcome>,
        updates: Sender<Update>,
    ) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (probe_sender, mut probe_results) = unbounded_channel();

        loop {
            let event = tokio::select! {
                instruction = instructions.recv() => {
                    instruction.map_or(Event::DaemonExited, Event::Instruction)
                }
                outcome = outcomes.recv() => {
                    outcome.map_or(Event::CheckThreadExited, Event::CheckOutcome)
                }
                run = self.counter.finished() => Event::Counted(run),
                Some(results) = probe_results.recv() => Event::Probed(results),
                _ = tick.tick() => Event::Tick,
            };

            match event {
                Event::Instruction(instruction) => self.handle_instruction(instruction),
                Event::CheckOutcome(first) => self.record_checks(first, &mut outcomes).await,
                Event::Counted(run) => self.record_count(run),
                Event::Probed(results) => self.record_probes(&results),
                Event::Tick => {}
                Event::DaemonExited => return,
                Event::CheckThreadExited => {
                    tracing::error!(
                        "the health check thread exited; real servers are no longer being checked"
                    );
                    return;
                }
            }

            let now = clock::now();
            self.poll_overflow(now);
            self.refresh_neighbours_if_due(now).await;
            if self.probe_round.is_next_due(now) {
                self.probe_round = ProbeRound::InFlight { since: now };
                self.send_client_probes(now, probe_sender.clone()).await;
            }

            self.evaluate_servers(now);

            self.counter.is_urgent |= self.replication.take_reading_request();
            if self.selector.services.is_empty() {
                // No further count will run, so clear any warning about exhausted SNAT ports.
                PortUsage::default().report(&self.table.warnings);
            } else if self.counter.is_due(now) {
                self.start_count();
            }
            self.reconcile_ipvs_if_due(now).await;
            self.report_changes(&updates);
        }
    }

    /// Records a health check result and those that are queued behind it.
    async fn record_checks(&mut self, first: Outcome, queued: &mut Receiver<Outcome>) {
        // Every evaluation covers all servers, so batch the results that arrive shortly after one.
        let rest = self.rests_until.since(clock::now());
        if rest >= REST_MIN {
            tokio::time::sleep(rest).await;
        }

        checks::record(&mut self.selector, first);
        while let Ok(outcome) = queued.try_recv() {
            checks::record(&mut self.selector, outcome);
        }
    }

    fn record_count(&mut self, run: Run<ConnectionCounts>) {
        let Some(counts) = run.output else { return };
        self.selector.meters.update(run.started_at, &counts.traffic);

        self.full_percent = counts.full_percent;
        self.warn_of_full_maps();
        counts.snat_ports.report(&self.table.warnings);

        self.selector.connections = counts.live;
        self.selector.remaining = counts.remaining;
        self.selector.open_connections = counts.open;

        if let Some(reading) = counts.reading {
            self.replication.send(Input::Reading(reading));
            self.selector
                .record_usage(run.started_at, &self.replication.servers_in_use());
        }
    }

    fn record_probes(&mut self, results: &[(Key, bool)]) {
        self.selector.record_probe_results(results, clock::now());
        self.probe_round = ProbeRound::Finished { at: clock::now() };
    }

    fn poll_overflow(&mut self, now: Time) {
        if let Some(packets) = self.overflow.poll(now, &self.forwarded) {
            self.selector.overflow.record(now, packets);
            self.warn_of_full_maps();
        }
    }

    fn warn_of_full_maps(&self) {
        let is_full = self.selector.overflow.is_full(clock::now());
        let percent = if is_full { 100 } else { self.full_percent };
        self.table.warn_of_full_maps(percent);
    }

    /// Reads the neighbour table periodically, and on every call while a server is unresolved.
    async fn refresh_neighbours_if_due(&mut self, now: Time) {
        let direct = self.selector.on_segment();
        let is_recent = now < self.neighbours_refreshed_at + NEIGHBOUR_REFRESH_INTERVAL;
        if is_recent && direct.is_subset(&self.neighbours.reachability.responding) {
            return;
        }

        let all = self.selector.addresses().union(&direct).copied().collect();
        let unhealthy = self
            .selection
            .unhealthy_servers
            .iter()
            .filter_map(|(_, server)| pool::ip(changes::parse(server)?.0))
            .collect();
        let watched = WatchedServers {
            direct,
            all,
            unhealthy,
        };

        self.neighbours
            .refresh(now, &self.interface, &watched)
            .await;
        self.neighbours_refreshed_at = now;
    }

    /// Sends an update to the event loop if there is anything new. If the channel is full, a later
    /// call sends it.
    fn report_changes(&mut self, updates: &Sender<Update>) {
        let Selection {
            servers, unhealthy, ..
        } = &self.selection;
        let is_reported = self
            .reported
            .as_ref()
            .filter(|last| clock::now() < last.at + REPORT_INTERVAL)
            .is_some_and(|last| last.servers == *servers && last.unhealthy == *unhealthy);
        if is_reported && self.health_changes.is_empty() {
            return;
        }
        let Ok(permit) = updates.try_reserve() else {
            return;
        };

        self.reported = Some(ReportedState {
            at: clock::now(),
            servers: servers.clone(),
            unhealthy: unhealthy.clone(),
        });
        permit.send(Update::Servers(ServerUpdate {
            servers: servers.clone(),
            unhealthy: unhealthy.clone(),
            refused: self.selection.refused.clone(),
            health_changes: take(&mut self.health_changes),
            removed_in_use: self.selector.removed_in_use().clone(),
        }));
    }

    /// Decides which servers get new clients, and updates the rules.
    fn evaluate_servers(&mut self, now: Time) {
        let started_at = clock::now();
        let reachability = &self.neighbours.reachability;
        let machines = Machines {
            responding: &reachability.responding,
            silent: &reachability.silent,
        };
        let selection = self.selector.evaluate(machines, now);
        let has_new_failure = !selection
            .unhealthy_servers
            .is_subset(&self.selection.unhealthy_servers);
        self.selection = selection;
        self.health_changes
            .append(&mut self.selection.health_changes);
        self.fates.lock().clone_from(&self.selector.fates);

        let (forwards, virtual_services) = self.forwarding_for_selection();
        self.virtual_services = virtual_services;
        let have_slots_changed = self.install_forwards(forwards);
        self.save_state();

        // Neither the clients connecting to a failed server nor the directors that would take over
        // from this one should have to wait for the next regular count.
        if has_new_failure || have_slots_changed {
            self.counter.is_urgent = true;
        }

        let elapsed = clock::now().since(started_at);
        self.rests_until = clock::now() + (elapsed * EVALUATION_PAUSE).min(TICK);
    }

    /// Converts the selected servers into nftables rules and IPVS entries.
    fn forwarding_for_selection(&self) -> (Vec<Forward>, Vec<VirtualService>) {
        let services = &self.selector.services;
        let hosts = &self.selector.hosts;
        let macs = &self.neighbours.reachability.known;

        let mut rules = Vec::new();
        let mut entries = Vec::new();
        for service in services {
            if let Some(targets) = self.selection.targets.get(&service.name) {
                rules.extend(forwards::forward(services, service, targets, hosts, macs));
                entries.extend(virtual_services::for_targets(&self.vips, service, targets));
            }
        }

        for entry in &mut entries {
            if let Some(fates) = self.selector.fates.get(&entry.service) {
                entry.set_fates(fates);
            }
        }
        (rules, entries)
    }

    /// Updates the rules if they differ from `forwards`. Returns whether any slots have changed.
    fn install_forwards(&mut self, forwards: Vec<Forward>) -> bool {
        if forwards == self.forwarded {
            return false;
        }

        (self.update_rules)(forwards.clone());
        self.replication.send(Input::Forwards(forwards.clone()));

        let changed = forwards::services_with_changed_slots(&self.forwarded, &forwards);
        let have_slots_changed = !changed.is_empty();
        for service in changed {
            self.slots_changed.insert(service, replication::now());
        }
        self.forwarded = forwards;
        have_slots_changed
    }

    /// Stores the state that the next agent needs, if it has changed.
    fn save_state(&mut self) {
        let state = SavedState::new(
            self.selector.changes.clone(),
            &self.selection,
            self.selector.former.clone(),
            &self.neighbours.reachability.known,
        );

        if self.saved.as_ref() != Some(&state) && !self.selector.services.is_empty() {
            state.store(&self.run_dir);
            self.saved = Some(state);
        }
    }

    async fn reconcile_ipvs_if_due(&mut self, now: Time) {
        // Do not touch the table until the first configuration has arrived.
        if self.interface.is_empty() {
            return;
        }

        let has_changed = self.update_desired_ipvs().await;
        if has_changed || now >= self.reconciled_at + RECONCILE_INTERVAL {
            self.table.reconcile(&self.wanted);
            self.reconciled_at = now;
        }
    }

    /// Updates the desired IPVS state, looking up the interfaces that the virtual services need.
    /// Returns whether the services or settings have changed.
    async fn update_desired_ipvs(&mut self) -> bool {
        if self.virtual_services == self.wanted.services
            && self.ipvs_settings == self.wanted.settings
        {
            return false;
        }

        match ipvs::DesiredState::new(self.virtual_services.clone(), self.ipvs_settings.clone())
            .await
        {
            Ok(wanted) => self.wanted = wanted,
            Err(error) => tracing::warn!("{error}; the existing IPVS table stays in effect"),
        }
        true
    }

    /// Applies an instruction. It can change the set of servers, so this also replaces the health
    /// check jobs and brings the next connection count forward.
    fn handle_instruction(&mut self, instruction: Instruction) {
        let now = clock::now();
        // Make a refresh of the neighbour table due.
        self.neighbours_refreshed_at = Time::default();

        match instruction {
            Instruction::Reconfigure {
                config,
                hosts,
                config_dir,
                interface,
                seed,
            } => {
                self.gateway = setup::gateway(&config).map(|gateway| gateway.mac);
                self.ipvs_settings = ipvs::GlobalSettings::from(&*config);
                self.config = Some(config.clone().into());

                let ClusterConfig { services, vips, .. } = *config;
                let services = services
                    .into_iter()
                    .filter(|service| service.backends.is_some())
                    .collect();
                self.selector.reconfigure(services, now);
                self.selector.hosts = hosts;

                self.config_dir = config_dir;
                self.vips = vips;
                self.interface = interface;
                self.seed = seed;
            }
            Instruction::Changes(changes) => self.selector.changes = changes,
        }

        // Changing the servers affects the future slots, even if the current ones stay the same.
        self.counter.is_urgent = true;
        let jobs = checks::jobs(&mut self.selector, &self.vips, &self.config_dir, now);
        self.runner.replace(jobs);
    }

    /// Sends the client probes that are due from background threads.
    ///
    /// `done` receives each server's key and whether the server has replied.
    async fn send_client_probes(&mut self, now: Time, done: UnboundedSender<Vec<(Key, bool)>>) {
        let mut probes = Vec::new();
        let mut unsent = Vec::new();
        let mut timeout = Duration::ZERO;
        let selector = &self.selector;
        for service in &selector.services {
            for server in selector.servers(service) {
                let key = server.key(service);
                if let Some(check) = health_check_for(service, (server.address, server.port)) {
                    timeout = timeout.max(check.timeout);
                }

                if !selector.is_probe_due(&key, now) {
                    continue;
                }

                let macs = &self.neighbours.reachability.known;
                let mac = pool::ip(server.address).and_then(|ip| macs.get(&ip));
                let probe =
                    client_probe::build_probe(service, &self.vips, &server, mac, &selector.hosts);
                match probe {
                    Some(probe) => probes.push(probe),
                    None => unsent.push(key),
                }
            }
        }

        let devices = self
            .neighbours
            .egress_interfaces(probes.iter().map(|probe| probe.server))
            .await;
        let mut by_device: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for probe in probes {
            match devices.get(&probe.server) {
                Some(device) => by_device.entry(*device).or_default().push(probe),
                None => unsent.push(probe.key),
            }
        }
        for key in &unsent {
            self.selector.record_unsent_probe(key, now);
        }

        let gateway = self.gateway;
        tokio::task::spawn_blocking(move || {
            let _ = done.send(client_probe::send_probes(by_device, gateway, timeout));
        });
    }

    /// Counts each server's connections on another thread.
    fn start_count(&mut self) {
        let Some(config) = self.config.clone() else {
            return;
        };

        let services = &self.selector.services;
        let job = CountJob {
            config,
            services: services.clone(),
            servers: services
                .iter()
                .map(|service| (service.clone(), self.selector.servers(service)))
                .collect(),
            fates: self.fates.clone(),
            table: self.table.clone(),
            virtual_services: self.virtual_services.clone(),
            forwarded: self.forwarded.clone(),
            seed: self.seed,
            slots_changed: self.slots_changed.clone(),
            previous_counts: self.selector.connections.clone(),
        };
        self.counter.start(job);
    }
}

/// State of the latest round of client probes. The next one waits for its results.
enum ProbeRound {
    InFlight { since: Time },
    Finished { at: Time },
}

impl ProbeRound {
    fn is_next_due(&self, now: Time) -> bool {
        let end = match *self {
            ProbeRound::InFlight { since } => since + PROBE_ROUND_TIMEOUT,
            ProbeRound::Finished { at } => at,
        };
        now >= end + client_probe::INTERVAL
    }
}
