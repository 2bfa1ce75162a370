//! The real server worker thread. It schedules health checks, tracks the servers' MAC addresses,
//! counts their connections, and updates the rules with the servers that should get new clients.
//!
//! It runs at normal priority and no other thread waits for it. The rules keep working with the
//! last state that it installed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::mem::take;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use onemac_checks::{Outcome, Runner};
use onemac_config::{ClusterConfig, Service};
use onemac_core::time::Time;
use onemac_director::pinned::{PinnedConnections, ReportSchedule};
use onemac_director::selector::{Machines, Selection, Selector};
use onemac_rules::{Forward, MacAddr};
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};

use super::connections::ConnectionCounts;
use super::ipvs::{self, Table};
use super::neighbours::{NeighbourMonitor, WatchedServers};
use super::overflow::OverflowReader;
use super::pinned::{self, Slots};
use super::pool::{self, Key, health_check_for};
use super::saved::SavedState;
use super::updates::{HealthChange, Instruction, Update};
use super::virtual_services::{self, VirtualService};
use super::{changes, checks, client_probe, connections, forwards};
use crate::config::setup;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::random;

/// Timer interval for advancing slow start and for retrying unresolved MAC addresses.
const TICK: Duration = Duration::from_millis(200);
/// Pause between two evaluations of the servers, as a multiple of the time that one takes, and the
/// minimum below which the pause is skipped.
const EVALUATION_PAUSE: u32 = 8;
const REST_MIN: Duration = Duration::from_millis(5);
/// Interval between MAC address lookups once all are known, and interval between connection counts.
const NEIGHBOUR_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const COUNT: Duration = Duration::from_secs(2);
/// Pause after counting connections, as a multiple of the CPU time that it took. The second value
/// applies if servers have changed since the last count.
const COUNT_PAUSE: u32 = 20;
const COUNT_PAUSE_URGENT: u32 = 2;
/// How long connections that predate a slot change are assumed to last.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(3600);
/// Capacity of the update channel, which the event loop reads on its next iteration.
const UPDATES: usize = 64;

struct Worker {
    run_dir: PathBuf,
    interface: String,
    vips: Vec<IpAddr>,
    /// Base directory for relative paths in health checks.
    base: PathBuf,
    /// The MAC address of the servers' gateway.
    gateway: Option<MacAddr>,
    selector: Selector,
    /// Result of the last evaluation.
    selection: Selection,
    /// The IPVS entries for that result.
    virtual_services: Vec<VirtualService>,
    /// Health changes that have not been reported yet.
    health_changes: Vec<HealthChange>,
    watch: NeighbourMonitor,
    runner: Runner,
    /// The forwarding state last sent to the rules.
    forwarded: Vec<Forward>,
    seed: u32,
    /// Time of each service's last slot change, if it was recent.
    slots_changed: BTreeMap<String, Time>,
    /// Schedule of the pinned connection reports sent to other directors, and the reports still to
    /// be sent.
    pinned_reports: ReportSchedule,
    outbox: Vec<PinnedConnections>,
    saved: Option<SavedState>,
    update_rules: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
    /// Global IPVS settings from the configuration.
    general: ipvs::GlobalSettings,
    /// The most recently requested state of the IPVS table.
    wanted: ipvs::DesiredState,
}

/// Starts the worker thread. `forwarded` is the initial forwarding state of the rules, and `tell`
/// is called to update it.
pub fn start(
    run_dir: PathBuf,
    saved: SavedState,
    forwarded: Vec<Forward>,
    update_rules: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
) -> Result<(UnboundedSender<Instruction>, Receiver<Update>)> {
    let runtime = crate::util::runtime::runtime()?;
    let seed = u64::from_le_bytes(random::bytes()?);
    let (runner, outcomes) = Runner::start(Vec::new(), seed, clock::now)
        .map_err(cannot!("start the real server health checks"))?;
    let watch = {
        let _inside = runtime.enter();
        NeighbourMonitor::open(saved.neighbours())?
    };
    let worker = Worker {
        run_dir,
        interface: String::new(),
        vips: Vec::new(),
        base: PathBuf::new(),
        gateway: None,
        selector: Selector::new(saved.previous_run(), clock::now()),
        selection: Selection::default(),
        virtual_services: Vec::new(),
        health_changes: Vec::new(),
        watch,
        runner,
        forwarded,
        seed: 0,
        slots_changed: BTreeMap::new(),
        pinned_reports: ReportSchedule::default(),
        outbox: Vec::new(),
        saved: None,
        update_rules,
        table,
        general: ipvs::GlobalSettings::default(),
        wanted: ipvs::DesiredState::default(),
    };
    let (instructions, ordered) = unbounded_channel();
    let (updates, update_receiver) = channel(UPDATES);
    let serve = move || {
        if let Err(error) = onemac_checks::drop_realtime_priority() {
            tracing::warn!(
                "cannot lower the priority of the real server monitoring thread: {error}"
            );
        }
        runtime.block_on(worker.serve(ordered, outcomes, updates));
    };
    crate::util::runtime::thread("director", serve)?;
    Ok((instructions, update_receiver))
}

impl Worker {
    async fn serve(
        mut self,
        mut instructions: UnboundedReceiver<Instruction>,
        mut outcomes: Receiver<Outcome>,
        updates: Sender<Update>,
    ) {
        let (mut looked, mut followed) = (Time::default(), Time::default());
        // When the last count finished and how much CPU time it took, or `None` while a count is
        // running.
        let mut counted = Some((Time::default(), Duration::ZERO));
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (counts, mut found) = unbounded_channel::<(ConnectionCounts, Time, Duration)>();
        let (mut overflow, mut full_percent) = (OverflowReader::default(), 0);
        let (mut last, mut counts_at_once) = (None, false);
        let (tests, mut tested) = unbounded_channel::<Vec<(Key, bool)>>();
        let (mut last_probed, mut rests_until) = (Time::default(), Time::default());
        loop {
            tokio::select! {
                instruction = instructions.recv() => match instruction {
                    Some(instruction) => {
                        // Changing the servers affects the future slots, even if the current ones
                        // stay the same.
                        counts_at_once |= !matches!(instruction, Instruction::Pinned(_));
                        self.handle_instruction(instruction);
                        looked = Time::default();
                    }
                    None => return,
                },
                outcome = outcomes.recv() => match outcome {
                    Some(outcome) => {
                        // Every evaluation covers all servers, so batch the results that arrive
                        // shortly after one.
                        let rest = rests_until.since(clock::now());
                        if rest >= REST_MIN {
                            tokio::time::sleep(rest).await;
                        }
                        let others = std::iter::from_fn(|| outcomes.try_recv().ok());
                        [outcome].into_iter().chain(others).for_each(|outcome| checks::record(&mut self.selector, outcome));
                    }
                    None => return tracing::error!("the health check thread exited; real servers are no longer being checked"),
                },
                Some((found, at, worked)) = found.recv() => {
                    self.selector.meters.update(at, &found.traffic);
                    full_percent = found.full_percent;
                    self.warn_of_full_maps(full_percent);
                    self.outbox.extend(self.pinned_reports.messages(clock::now(), found.pinned));
                    (self.selector.connections, counted) = (found.live, Some((clock::now(), worked)));
                }
                Some(answers) = tested.recv() => {
                    self.selector.record_probe_results(&answers, clock::now());
                    last_probed = clock::now();
                }
                _ = tick.tick() => {}
            }
            let now = clock::now();
            if let Some(packets) = overflow.poll(now, &self.forwarded).await {
                self.selector.overflow.record(now, packets);
                self.warn_of_full_maps(full_percent);
            }
            let direct = self.selector.on_segment();
            if now >= looked + NEIGHBOUR_REFRESH_INTERVAL
                || !direct.is_subset(&self.watch.reachability.responding)
            {
                let unhealthy = self.selection.unhealthy_servers.iter();
                let unhealthy =
                    unhealthy.filter_map(|(_, server)| pool::ip(changes::parse(server)?.0));
                let all = self.selector.addresses().union(&direct).copied().collect();
                let watched = WatchedServers {
                    direct,
                    all,
                    unhealthy: unhealthy.collect(),
                };
                self.watch.refresh(now, &self.interface, &watched).await;
                looked = now;
            }
            if now >= last_probed + client_probe::INTERVAL {
                // Do not probe again until the results have arrived.
                last_probed = now + Duration::from_secs(3600);
                self.send_client_probes(tests.clone()).await;
            }
            // Count immediately if a server has become unhealthy or slots have changed. Neither the
            // clients connecting to that server nor the directors that would take over from this
            // one should have to wait for the next regular count.
            let began = clock::now();
            counts_at_once |= self.decide(now);
            rests_until = clock::now() + (clock::now().since(began) * EVALUATION_PAUSE).min(TICK);
            let pause = |worked: Duration| match counts_at_once {
                // Skip the pause if counting is cheap, because even a short pause would last until
                // the next tick.
                true if worked * COUNT_PAUSE <= COUNT => Duration::ZERO,
                true => worked * COUNT_PAUSE_URGENT,
                false => COUNT.max(worked * COUNT_PAUSE),
            };
            if counted.is_some_and(|(at, worked)| now >= at + pause(worked))
                && !self.selector.services.is_empty()
            {
                (counts_at_once, counted) = (false, None);
                self.count(counts.clone());
            }
            // Do not touch the table until the first configuration has arrived.
            if !self.interface.is_empty()
                && (self.update_desired_ipvs().await || now >= followed + COUNT)
            {
                self.table.reconcile(&self.wanted);
                followed = now;
            }
            let current = (&self.selection.servers, &self.selection.unhealthy);
            let is_new = last
                .as_ref()
                .is_none_or(|(servers, unhealthy)| current != (servers, unhealthy));
            if is_new || !self.health_changes.is_empty() || !self.outbox.is_empty() {
                let Ok(place) = updates.try_reserve() else {
                    continue;
                };
                let (servers, unhealthy) = (current.0.clone(), current.1.clone());
                last = Some((servers.clone(), unhealthy.clone()));
                let (health_changes, pinned) =
                    (take(&mut self.health_changes), take(&mut self.outbox));
                place.send(Update {
                    servers,
                    unhealthy,
                    health_changes,
                    pinned,
                });
            }
        }
    }

    fn warn_of_full_maps(&self, counted_percent: u64) {
        let is_full = self.selector.overflow.is_full(clock::now());
        self.table
            .warn_of_full_maps(if is_full { 100 } else { counted_percent });
    }

    /// Evaluates the servers and updates the rules. Returns whether a server has become unhealthy
    /// or any slots have changed.
    fn decide(&mut self, now: Time) -> bool {
        let reachability = &self.watch.reachability;
        let machines = Machines {
            responding: &reachability.responding,
            silent: &reachability.silent,
        };
        let selection = self.selector.evaluate(machines, now);
        let Selector {
            services, hosts, ..
        } = &self.selector;
        let targets = || {
            services
                .iter()
                .filter_map(|it| Some((it, selection.targets.get(&it.name)?)))
        };
        let forwards: Vec<Forward> = targets()
            .filter_map(|(service, targets)| {
                forwards::forward(services, service, targets, hosts, &reachability.known)
            })
            .collect();
        self.virtual_services = targets()
            .flat_map(|(service, targets)| {
                virtual_services::for_targets(&self.vips, service, targets)
            })
            .collect();
        let mut is_urgent = selection
            .unhealthy_servers
            .difference(&self.selection.unhealthy_servers)
            .next()
            .is_some();
        self.selection = selection;
        self.health_changes
            .append(&mut self.selection.health_changes);
        self.slots_changed
            .retain(|_, at| now.since(*at) < MAX_CONNECTION_AGE);
        if forwards != self.forwarded {
            (self.update_rules)(forwards.clone());
            let changed = forwards::services_with_changed_slots(&self.forwarded, &forwards);
            is_urgent |= !changed.is_empty();
            self.slots_changed
                .extend(changed.into_iter().map(|service| (service, now)));
            self.forwarded = forwards;
        }
        let Selector {
            changes,
            former,
            services,
            ..
        } = &self.selector;
        let unhealthy = self.selection.unhealthy_servers.clone();
        let saved = SavedState::new(
            changes.clone(),
            unhealthy,
            former.clone(),
            &self.watch.reachability.known,
        );
        if self.saved.as_ref() != Some(&saved) && !services.is_empty() {
            saved.store(&self.run_dir);
            self.saved = Some(saved);
        }
        is_urgent
    }

    /// Updates the desired IPVS state, looking up the interfaces that the virtual services need.
    /// Returns whether the services or settings have changed.
    async fn update_desired_ipvs(&mut self) -> bool {
        if self.virtual_services == self.wanted.services && self.general == self.wanted.general {
            return false;
        }
        match ipvs::DesiredState::new(self.virtual_services.clone(), self.general.clone()).await {
            Ok(wanted) => self.wanted = wanted,
            Err(error) => tracing::warn!("{error}; the existing IPVS table stays in effect"),
        }
        true
    }

    fn handle_instruction(&mut self, instruction: Instruction) {
        let now = clock::now();
        match instruction {
            Instruction::Pinned(report) => return self.import_pinned(report),
            Instruction::Reconfigure {
                config,
                hosts,
                base,
                device,
                seed,
            } => {
                self.gateway = setup::gateway(&config).map(|gateway| gateway.mac);
                self.general = ipvs::GlobalSettings::from(&*config);
                let ClusterConfig { services, vips, .. } = *config;
                let services = services
                    .into_iter()
                    .filter(|service| service.backends.is_some())
                    .collect();
                self.selector.reconfigure(services, now);
                (self.base, self.vips, self.selector.hosts) = (base, vips, hosts);
                (self.interface, self.seed) = (device, seed);
            }
            Instruction::Changes(changes) => self.selector.changes = changes,
        }
        self.runner.replace(checks::jobs(
            &mut self.selector,
            &self.vips,
            &self.base,
            now,
        ));
    }

    /// Sends client probes to the servers from background threads.
    async fn send_client_probes(&self, done: UnboundedSender<Vec<(Key, bool)>>) {
        let (mut probes, mut answers) = (Vec::new(), Vec::new());
        let mut timeout = Duration::ZERO;
        let selector = &self.selector;
        for service in &selector.services {
            for server in selector.servers(service) {
                let key = server.key(service);
                let check = health_check_for(service, (server.address, server.port));
                timeout = timeout.max(check.map_or(Duration::ZERO, |check| check.timeout));
                let mac =
                    pool::ip(server.address).and_then(|ip| self.watch.reachability.known.get(&ip));
                let has_probe = selector.has_client_probe(&key);
                match client_probe::build_probe(service, &self.vips, &server, mac, &selector.hosts)
                    .filter(|_| has_probe)
                {
                    Some(probe) => probes.push(probe),
                    // A server that cannot be probed is treated as responding.
                    None => answers.push((key, true)),
                }
            }
        }
        let devices = self
            .watch
            .egress_interfaces(probes.iter().map(|probe| probe.server))
            .await;
        let mut by_device: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for probe in probes {
            match devices.get(&probe.server) {
                Some(device) => by_device.entry(*device).or_default().push(probe),
                None => answers.push((probe.key, true)),
            }
        }
        let gateway = self.gateway;
        tokio::task::spawn_blocking(move || {
            answers.extend(client_probe::send_probes(by_device, gateway, timeout));
            let _ = done.send(answers);
        });
    }

    /// Adds another director's pinned connections to the rules, because this director may take over
    /// their slices. Runs on another thread.
    fn import_pinned(&self, report: PinnedConnections) {
        let service = self
            .selector
            .services
            .iter()
            .find(|service| service.name == report.service);
        let persistence = service.and_then(|service| service.backends.as_ref()?.persistence);
        let forward = self
            .forwarded
            .iter()
            .find(|forward| forward.service == report.service);
        let Some(forward) = forward.cloned() else {
            return;
        };
        let (connections, clients) = pinned::split_entries(&report, persistence);
        tokio::task::spawn_blocking(move || {
            let keep = || {
                let mut rules = crate::config::instance::open_netfilter()?;
                rules.import_connections(&forward, &connections)?;
                rules.import_clients(&forward, &clients)
            };
            if let Err(error) = keep() {
                tracing::debug!("cannot import another director's connections: {error}");
            }
        });
    }

    /// Counts each server's connections on another thread. The result includes the start time and
    /// the CPU time used.
    fn count(&self, done: UnboundedSender<(ConnectionCounts, Time, Duration)>) {
        let vips = self.vips.clone();
        let all = self.selector.services.clone();
        let with_servers = |service: &Service| (service.clone(), self.selector.servers(service));
        let services: Vec<_> = self.selector.services.iter().map(with_servers).collect();
        let (unhealthy, down) = (
            self.selection.unhealthy_servers.clone(),
            self.selection.down.clone(),
        );
        let (table, virtual_services) = (self.table.clone(), self.virtual_services.clone());
        let (forwarded, seed) = (self.forwarded.clone(), self.seed);
        let changed = self
            .slots_changed
            .keys()
            .cloned()
            .collect::<BTreeSet<String>>();
        // Servers whose connections cannot be counted keep their previous counts.
        let before = self.selector.connections.clone();
        tokio::task::spawn_blocking(move || {
            let (began, worked) = (clock::now(), clock::thread_cpu_time());
            if let Err(error) =
                connections::flush_unhealthy_servers(&services, &vips, (&unhealthy, &down))
            {
                tracing::debug!("cannot move clients off unhealthy real servers: {error}");
            }
            let failed = |error: &dyn Display| {
                tracing::debug!("cannot count the connections to real servers: {error}");
            };
            let coming = services
                .iter()
                .filter_map(|(service, servers)| forwards::projected(&all, service, servers));
            let slots = Slots {
                seed,
                forwards: &forwarded,
                coming: &coming.collect::<Vec<_>>(),
                changed: &changed,
            };
            let counted =
                connections::count(&services, &vips, &slots).inspect_err(|error| failed(error));
            let traffic = connections::forwarded_traffic(&services, &forwarded)
                .inspect_err(|error| failed(error));
            let mut counted = counted.unwrap_or_else(|_| ConnectionCounts {
                live: before.clone(),
                ..ConnectionCounts::default()
            });
            counted.traffic = traffic.unwrap_or_default();
            match table.connections(&virtual_services) {
                Ok(carried) => connections::add_ipvs_usage(&mut counted, &services, &carried),
                Err(error) => {
                    failed(&error);
                    for (server, count) in before {
                        let known = counted.live.entry(server).or_default();
                        *known = count.max(*known);
                    }
                }
            }
            let _ = done.send((
                counted,
                began,
                clock::thread_cpu_time().saturating_sub(worked),
            ));
        });
    }
}
