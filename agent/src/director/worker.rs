//! The real server worker thread. It schedules health checks, tracks the servers' MAC addresses, counts their
//! connections, and updates the rules with the servers that should get new clients.
//!
//! It runs at normal priority and no other thread waits for it. The rules keep working with the last state that it
//! installed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::mem::take;
use std::path::PathBuf;
use std::time::Duration;

use onemac_checks::{Outcome, Runner};
use onemac_config::{Definition, Service};
use onemac_core::time::Time;
use onemac_rules::{Forward, MacAddr};
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};

use super::astray::{Astray, Reported, Slots};
use super::connections::Counted;
use super::ipvs::{self, Table};
use super::judge::{Judge, Judgement};
use super::neighbours::{Watch, Watched};
use super::pool::{self, Key, check_of};
use super::saved::Saved;
use super::updates::{HealthChange, Instruction, Update};
use super::{as_client, changes, connections, forwards};
use crate::config::setup;
use crate::util::clock;
use crate::util::error::Result;
use crate::util::random;

/// Timer interval for advancing slow start and for retrying unresolved MAC addresses.
const TICK: Duration = Duration::from_millis(200);
/// Pause between two evaluations of the servers, as a multiple of the time that one takes, and the minimum below which
/// the pause is skipped.
const JUDGE_PAUSE: u32 = 8;
const REST_MIN: Duration = Duration::from_millis(5);
/// Interval between MAC address lookups once all are known, and interval between connection counts.
const LOOK: Duration = Duration::from_secs(1);
const COUNT: Duration = Duration::from_secs(2);
/// Pause after counting connections, as a multiple of the CPU time that it took. The second value applies if servers
/// have changed since the last count.
const COUNT_PAUSE: u32 = 20;
const COUNT_PAUSE_URGENT: u32 = 2;
/// How long connections that predate a slot change are assumed to last.
const CONNECTIONS_LAST: Duration = Duration::from_secs(3600);
/// Capacity of the update channel, which the event loop reads on its next iteration.
const UPDATES: usize = 64;

struct Worker {
    run_dir: PathBuf,
    device: String,
    /// The MAC address of the servers' gateway.
    gateway: Option<MacAddr>,
    judge: Judge,
    /// Result of the last evaluation.
    judged: Judgement,
    /// Health changes that have not been reported yet.
    health_changes: Vec<HealthChange>,
    watch: Watch,
    runner: Runner,
    /// The forwarding state last sent to the rules.
    forwarded: Vec<Forward>,
    seed: u32,
    /// Time of each service's last slot change, if it was recent.
    slots_changed: BTreeMap<String, Time>,
    /// Schedule of the pinned connection reports sent to other directors, and the reports still to be sent.
    astray: Reported,
    to_tell: Vec<Astray>,
    saved: Option<Saved>,
    tell: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
    /// Global IPVS settings from the configuration.
    general: ipvs::General,
    /// The most recently requested state of the IPVS table.
    wanted: ipvs::Wanted,
}

/// Starts the worker thread. `forwarded` is the initial forwarding state of the rules, and `tell` is called to update
/// it.
pub fn start(
    run_dir: PathBuf,
    saved: Saved,
    forwarded: Vec<Forward>,
    tell: Box<dyn Fn(Vec<Forward>) + Send>,
    table: Table,
) -> Result<(UnboundedSender<Instruction>, Receiver<Update>)> {
    let runtime = crate::util::runtime::runtime()?;
    let seed = u64::from_le_bytes(random::bytes()?);
    let (runner, outcomes) = Runner::start(Vec::new(), seed, clock::now)
        .map_err(cannot!("start the real server health checks"))?;
    let watch = {
        let _inside = runtime.enter();
        Watch::open(saved.neighbours())?
    };
    let worker = Worker {
        run_dir,
        device: String::new(),
        gateway: None,
        judge: Judge::new(&saved, clock::now()),
        judged: Judgement::default(),
        health_changes: Vec::new(),
        watch,
        runner,
        forwarded,
        seed: 0,
        slots_changed: BTreeMap::new(),
        astray: Reported::default(),
        to_tell: Vec::new(),
        saved: None,
        tell,
        table,
        general: ipvs::General::default(),
        wanted: ipvs::Wanted::default(),
    };
    let (instructions, ordered) = unbounded_channel();
    let (updates, told) = channel(UPDATES);
    let serve = move || {
        if let Err(error) = onemac_checks::take_ordinary_priority() {
            tracing::warn!("cannot lower the priority of the real server monitoring thread: {error}");
        }
        runtime.block_on(worker.serve(ordered, outcomes, updates));
    };
    crate::util::runtime::thread("director", serve)?;
    Ok((instructions, told))
}

impl Worker {
    async fn serve(
        mut self,
        mut instructions: UnboundedReceiver<Instruction>,
        mut outcomes: Receiver<Outcome>,
        updates: Sender<Update>,
    ) {
        let (mut looked, mut followed) = (Time::default(), Time::default());
        // When the last count finished and how much CPU time it took, or `None` while a count is running.
        let mut counted = Some((Time::default(), Duration::ZERO));
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (counts, mut found) = unbounded_channel::<(Counted, Time, Duration)>();
        let (mut last, mut counts_at_once) = (None, false);
        let (tests, mut tested) = unbounded_channel::<Vec<(Key, bool)>>();
        let (mut asked, mut rests_until) = (Time::default(), Time::default());
        loop {
            tokio::select! {
                instruction = instructions.recv() => match instruction {
                    Some(instruction) => {
                        // Changing the servers affects the future slots, even if the current ones stay the same.
                        counts_at_once |= !matches!(instruction, Instruction::Astray(_));
                        self.follow_instruction(instruction);
                        looked = Time::default();
                    }
                    None => return,
                },
                outcome = outcomes.recv() => match outcome {
                    Some(outcome) => {
                        // Every evaluation covers all servers, so batch the results that arrive shortly after one.
                        let rest = rests_until.since(clock::now());
                        if rest >= REST_MIN {
                            tokio::time::sleep(rest).await;
                        }
                        let others = std::iter::from_fn(|| outcomes.try_recv().ok());
                        [outcome].into_iter().chain(others).for_each(|outcome| self.judge.take(outcome));
                    }
                    None => return tracing::error!("the health check thread exited; real servers are no longer being checked"),
                },
                Some((found, at, worked)) = found.recv() => {
                    self.judge.meters.take(at, &found.traffic);
                    self.table.warn_of_full_maps(found.full_percent);
                    self.to_tell.extend(self.astray.messages(clock::now(), found.astray));
                    (self.judge.connections, counted) = (found.living, Some((clock::now(), worked)));
                }
                Some(answers) = tested.recv() => {
                    self.judge.take_answers(&answers, clock::now());
                    asked = clock::now();
                }
                _ = tick.tick() => {}
            }
            let now = clock::now();
            let direct = self.judge.on_segment();
            if now >= looked + LOOK || !direct.is_subset(&self.watch.heard.answering) {
                let ill = self.judged.ill_servers.iter();
                let ill = ill.filter_map(|(_, server)| pool::ip(changes::parse(server)?.0));
                let all = self.judge.addresses().union(&direct).copied().collect();
                let watched = Watched { direct, all, ill: ill.collect() };
                self.watch.look(now, &self.device, &watched).await;
                looked = now;
            }
            if now >= asked + as_client::INTERVAL {
                // Do not probe again until the results have arrived.
                asked = now + Duration::from_secs(3600);
                self.ask_as_client(tests.clone()).await;
            }
            // Count immediately if a server has become unhealthy or slots have changed. Neither the clients connecting
            // to that server nor the directors that would take over from this one should have to wait for the next
            // regular count.
            let began = clock::now();
            counts_at_once |= self.decide(now);
            rests_until = clock::now() + (clock::now().since(began) * JUDGE_PAUSE).min(TICK);
            let pause = |worked: Duration| match counts_at_once {
                // Skip the pause if counting is cheap, because even a short pause would last until the next tick.
                true if worked * COUNT_PAUSE <= COUNT => Duration::ZERO,
                true => worked * COUNT_PAUSE_URGENT,
                false => COUNT.max(worked * COUNT_PAUSE),
            };
            if counted.is_some_and(|(at, worked)| now >= at + pause(worked))
                && !self.judge.services.is_empty()
            {
                (counts_at_once, counted) = (false, None);
                self.count(counts.clone());
            }
            // Do not touch the table until the first configuration has arrived.
            if !self.device.is_empty() && (self.reach().await || now >= followed + COUNT) {
                self.table.follow(&self.wanted);
                followed = now;
            }
            let told = (&self.judged.servers, &self.judged.ill);
            let is_new = last.as_ref().is_none_or(|(servers, ill)| told != (servers, ill));
            if is_new || !self.health_changes.is_empty() || !self.to_tell.is_empty() {
                let Ok(place) = updates.try_reserve() else { continue };
                let (servers, ill) = (told.0.clone(), told.1.clone());
                last = Some((servers.clone(), ill.clone()));
                let (health_changes, astray) = (take(&mut self.health_changes), take(&mut self.to_tell));
                place.send(Update { servers, ill, health_changes, astray });
            }
        }
    }

    /// Evaluates the servers and updates the rules. Returns whether a server has become unhealthy or any slots have
    /// changed.
    fn decide(&mut self, now: Time) -> bool {
        let judged = self.judge.judge(&self.watch.heard, now);
        let mut is_urgent = judged.ill_servers.difference(&self.judged.ill_servers).next().is_some();
        self.judged = judged;
        self.health_changes.append(&mut self.judged.health_changes);
        self.slots_changed.retain(|_, at| now.since(*at) < CONNECTIONS_LAST);
        if self.judged.forwards != self.forwarded {
            (self.tell)(self.judged.forwards.clone());
            let changed = forwards::with_other_slots(&self.forwarded, &self.judged.forwards);
            is_urgent |= !changed.is_empty();
            self.slots_changed.extend(changed.into_iter().map(|service| (service, now)));
            self.forwarded = self.judged.forwards.clone();
        }
        let Judge { changes, former, services, .. } = &self.judge;
        let ill = self.judged.ill_servers.clone();
        let saved = Saved::new(changes.clone(), ill, former.clone(), &self.watch.heard.known);
        if self.saved.as_ref() != Some(&saved) && !services.is_empty() {
            saved.store(&self.run_dir);
            self.saved = Some(saved);
        }
        is_urgent
    }

    /// Updates the desired IPVS state, looking up the interfaces that the virtual services need. Returns whether the
    /// services or settings have changed.
    async fn reach(&mut self) -> bool {
        if self.judged.virtual_services == self.wanted.services && self.general == self.wanted.general {
            return false;
        }
        match ipvs::Wanted::new(self.judged.virtual_services.clone(), self.general.clone()).await {
            Ok(wanted) => self.wanted = wanted,
            Err(error) => tracing::warn!("{error}; the existing IPVS table stays in effect"),
        }
        true
    }

    fn follow_instruction(&mut self, instruction: Instruction) {
        let now = clock::now();
        match instruction {
            Instruction::Astray(astray) => return self.keep(astray),
            Instruction::Follow { definition, hosts, base, device, seed } => {
                self.gateway = setup::gateway(&definition).map(|gateway| gateway.mac);
                self.general = ipvs::General::from(&*definition);
                let Definition { services, vips, .. } = *definition;
                let services = services.into_iter().filter(|service| service.backends.is_some()).collect();
                self.judge.follow(services, now);
                (self.judge.base, self.judge.vips, self.judge.hosts) = (base, vips, hosts);
                (self.device, self.seed) = (device, seed);
            }
            Instruction::Changes(changes) => self.judge.changes = changes,
        }
        self.runner.replace(self.judge.checks(now));
    }

    /// Sends client probes to the servers from background threads.
    async fn ask_as_client(&self, done: UnboundedSender<Vec<(Key, bool)>>) {
        let (mut questions, mut answers) = (Vec::new(), Vec::new());
        let mut patience = Duration::ZERO;
        let judge = &self.judge;
        for service in &judge.services {
            for server in judge.servers(service) {
                let key = server.key(service);
                let check = check_of(service, (server.address, server.port));
                patience = patience.max(check.map_or(Duration::ZERO, |check| check.timeout));
                let mac = pool::ip(server.address).and_then(|ip| self.watch.heard.known.get(&ip));
                let asked = judge.is_asked_as_client(&key);
                match as_client::question(service, &judge.vips, &server, mac, &judge.hosts).filter(|_| asked)
                {
                    Some(question) => questions.push(question),
                    // A server that cannot be probed is treated as responding.
                    None => answers.push((key, true)),
                }
            }
        }
        let devices = self.watch.devices(questions.iter().map(|question| question.server)).await;
        let mut by_device: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for question in questions {
            match devices.get(&question.server) {
                Some(device) => by_device.entry(*device).or_default().push(question),
                None => answers.push((question.key, true)),
            }
        }
        let gateway = self.gateway;
        tokio::task::spawn_blocking(move || {
            answers.extend(as_client::ask(by_device, gateway, patience));
            let _ = done.send(answers);
        });
    }

    /// Adds another director's pinned connections to the rules, because this director may take over their slices. Runs
    /// on another thread.
    fn keep(&self, astray: Astray) {
        let service = self.judge.services.iter().find(|service| service.name == astray.service);
        let persistence = service.and_then(|service| service.backends.as_ref()?.persistence);
        let forward = self.forwarded.iter().find(|forward| forward.service == astray.service);
        let Some(forward) = forward.cloned() else { return };
        let (connections, clients) = astray.kept(persistence);
        tokio::task::spawn_blocking(move || {
            let keep = || {
                let mut rules = crate::config::instance::rules()?;
                rules.keep_connections(&forward, &connections)?;
                rules.keep_clients(&forward, &clients)
            };
            if let Err(error) = keep() {
                tracing::debug!("cannot import another director's connections: {error}");
            }
        });
    }

    /// Counts each server's connections on another thread. The result includes the start time and the CPU time used.
    fn count(&self, done: UnboundedSender<(Counted, Time, Duration)>) {
        let vips = self.judge.vips.clone();
        let with_servers = |service: &Service| (service.clone(), self.judge.servers(service));
        let services: Vec<_> = self.judge.services.iter().map(with_servers).collect();
        let (ill, gone) = (self.judged.ill_servers.clone(), self.judged.gone.clone());
        let (table, virtual_services) = (self.table.clone(), self.judged.virtual_services.clone());
        let (forwarded, seed) = (self.forwarded.clone(), self.seed);
        let changed = self.slots_changed.keys().cloned().collect::<BTreeSet<String>>();
        // Servers whose connections cannot be counted keep their previous counts.
        let before = self.judge.connections.clone();
        tokio::task::spawn_blocking(move || {
            let (began, worked) = (clock::now(), clock::worked());
            if let Err(error) = connections::leave_ill_servers(&services, &vips, (&ill, &gone)) {
                tracing::debug!("cannot move clients off unhealthy real servers: {error}");
            }
            let failed = |error: &dyn Display| {
                tracing::debug!("cannot count the connections to real servers: {error}");
            };
            let coming = services.iter().filter_map(|(service, servers)| forwards::coming(service, servers));
            let slots =
                Slots { seed, forwards: &forwarded, coming: &coming.collect::<Vec<_>>(), changed: &changed };
            let counted = connections::count(&services, &vips, &slots).inspect_err(|error| failed(error));
            let traffic = connections::sent(&services, &forwarded).inspect_err(|error| failed(error));
            let mut counted =
                counted.unwrap_or_else(|_| Counted { living: before.clone(), ..Counted::default() });
            counted.traffic = traffic.unwrap_or_default();
            match table.connections(&virtual_services) {
                Ok(carried) => connections::add_carried(&mut counted, &services, &carried),
                Err(error) => {
                    failed(&error);
                    for (server, count) in before {
                        let known = counted.living.entry(server).or_default();
                        *known = count.max(*known);
                    }
                }
            }
            let _ = done.send((counted, began, clock::worked().saturating_sub(worked)));
        });
    }
}
